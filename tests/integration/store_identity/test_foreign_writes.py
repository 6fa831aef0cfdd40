"""Another program's write to a served store is noticed at once, and its harmless look-alikes cost nothing."""

import asyncio
import os
import subprocess
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from storage_model.snapshot import SnapshotExport
from storage_model.volume import MediumFailure
from target.api.health_report import Kind
from target.api.site_facts import ReadFailure, SiteFacts, VolumeFacts
from target.array.array import Array
from target.array.upkeep import store_stamps
from target.health.evaluate import evaluate_health
from target.store_identity import foreign_writes
from target.testing.harness.waiting import wait_until
from target.volumes import file_volume, store_access
from target.volumes.opening.file_opening import extend_file, probe_file
from tests.support import handoff_loop
from tests.support.array_process import running_array
from tests.support.loop_device import AttachLoop
from tests.support.management import local_cli, manage
from tests.support.snapshot_array import FILE, NEW, OLD, SIZE_BYTES, running

pytestmark = pytest.mark.sample("none")

DD = "dd if=/dev/urandom of=$0 bs=512 seek=1033 count=1 conv=notrunc status=none"
"""It writes a block that is not sampled."""
MTIME_TICK_SECONDS = 0.02


async def shell(script: str, path: Path) -> None:
    await asyncio.to_thread(subprocess.run, ["sh", "-ec", script, path], check=True)


async def settle(array: Array) -> None:
    """Let the array examine all that has happened, and the kernel's clock for mtimes advance."""
    watch = array.volumes["v"].foreign_writes
    await wait_until(lambda: watch._watch_number is not None, what="the watch")
    await watch.check()
    await asyncio.sleep(MTIME_TICK_SECONDS)


@asynccontextmanager
async def with_snapshot(tmp_path: Path, volume: str = FILE) -> AsyncIterator[Array]:
    async with running(tmp_path, volume) as array:
        await array.units[0].volume.write(0, OLD)
        await array.volumes["v"].flush_and_stamp(should_flush=True)
        await array.snapshots.create(["v"], "v", "s")
        await array.units[0].volume.write(len(OLD), NEW)
        await settle(array)
        yield array


def is_suspect(array: Array) -> bool:
    return array.snapshots.table.list_records()[0].is_suspect


@pytest.mark.parametrize(
    "script",
    [DD, "truncate -s 512K $0", "head -c 1M /dev/urandom >$0.new; cp -p $0.new $0", "fallocate -p -o 512K -l 4K $0"],
)
async def test_foreign_write_makes_the_snapshots_suspect_and_ends_the_backup_history(
    tmp_path: Path, script: str
) -> None:
    async with with_snapshot(tmp_path) as array:
        await shell(script, tmp_path / "v.img")
        await wait_until(lambda: is_suspect(array), what="the suspicion")
        assert array.volumes["v"].content.record.was_emptied


@pytest.mark.parametrize("quota_bytes", [0, SIZE_BYTES], ids=["read-only", "writable"])
@pytest.mark.parametrize("script", [DD, "touch -m $0"])
async def test_existing_export_fails_its_reads_until_the_snapshot_is_accepted(
    tmp_path: Path, script: str, quota_bytes: int
) -> None:
    async with with_snapshot(tmp_path) as array:
        number = array.snapshots.table.list_records()[0].number
        await array.snapshots.export(
            number, {"v": SnapshotExport("iqn.2026-11.org.example:b", 1, "0" * 32, quota_bytes)}
        )
        export = array.server.logical_units[1].volume

        await shell("cat $0 >/dev/null; : <>$0; touch $0", tmp_path / "v.img")
        await settle(array)
        assert bytes(await export.read(0, len(OLD))) == OLD

        await shell(script, tmp_path / "v.img")
        await wait_until(lambda: is_suspect(array), what="the suspicion")
        for operation in (export.read, export.block_status):
            with pytest.raises(MediumFailure, match="volume accept --same-data"):
                await operation(0, len(OLD))
        assert bytes(await array.units[0].volume.read(0, len(OLD))) == OLD

        await array.snapshots.table.update([(number, "v")], partial(replace, is_suspect=False))
        assert bytes(await export.read(0, len(OLD))) == OLD


async def is_reported(state: Path) -> bool:
    return any("has changed the store" in each["text"] for each in (await manage(state, "health"))["findings"])


@asynccontextmanager
async def serving(tmp_path: Path) -> AsyncIterator[Path]:
    """Run an array process, and yield its state directory."""
    state = tmp_path / "state"
    async with running_array(tmp_path, "--portal", "127.0.0.1:0", "--state-dir", str(state), "--volume", "1MiB"):
        yield state


async def add_volume_and_run(script: str, state: Path, *, has_snapshot: bool) -> None:
    """Add the volume v, whose samples have data, and wait until health reports the change that ``script`` makes."""
    (file := state.parent / "v.img").write_bytes(OLD * 256)
    await manage(state, "volume add", name="v", size="1MiB", file=str(file), mode="local", force=True)
    if has_snapshot:
        await manage(state, "snapshot create", name="v", snapshot="s")
    await asyncio.sleep(MTIME_TICK_SECONDS)
    assert not await is_reported(state)
    await shell(script, file)
    await wait_until(lambda: is_reported(state), what="the finding")


@pytest.mark.slow
async def test_finding_outlasts_a_restart_and_accept_names_the_suspect_snapshots(tmp_path: Path) -> None:
    async with serving(tmp_path) as state:
        await add_volume_and_run(DD, state, has_snapshot=True)
    async with serving(tmp_path):
        health = await local_cli(state, "health")
        assert health.status == 1 and "pairvol volume accept v" in health.output
        accepted = await local_cli(state, "volume", "accept", "v")
        assert "cannot be exported: s" in accepted.output and "volume accept v --same-data" in accepted.output
        assert not await is_reported(state)
        assert not (await manage(state, "volume accept", name="v", same_data=True))["suspect_snapshots"]


@pytest.mark.slow
async def test_truncated_file_is_accepted_once_it_has_its_size_and_then_survives_a_restart(tmp_path: Path) -> None:
    async with serving(tmp_path) as state:
        await add_volume_and_run("dd if=/dev/urandom of=$0 bs=64k count=1 status=none", state, has_snapshot=True)
        refused = await local_cli(state, "volume", "accept", "v")
        assert refused.status and f"truncate -s 1048576 {tmp_path}/v.img" in refused.error
        os.truncate(tmp_path / "v.img", 1 << 20)
        accepted = await manage(state, "volume accept", name="v", same_data=True)
        assert not accepted["suspect_snapshots"] and not await is_reported(state)
    async with serving(tmp_path):
        assert (await manage(state, "health"))["level"] == "healthy"
        assert (await manage(state, "volume accept", name="v"))["wwid"] == accepted["wwid"]


@pytest.mark.slow
async def test_finding_outlasts_the_repair_of_a_truncated_file_after_a_restart(tmp_path: Path) -> None:
    async with serving(tmp_path) as state:
        await add_volume_and_run("truncate -s 64K $0", state, has_snapshot=False)
    async with serving(tmp_path):
        health = (await local_cli(state, "health")).output
        assert "truncate -s 1048576" in health and "omit the size" not in health
        os.truncate(tmp_path / "v.img", 1 << 20)
        await manage(state, "config reload")
        assert await is_reported(state)


def test_failed_read_of_a_changed_store_is_no_bad_block() -> None:
    failure = ReadFailure(offset_bytes=8192, since=2.0, is_whole_disk=False)
    volume = VolumeFacts("v", 0, SIZE_BYTES, read_failure=failure, foreign_write_at=1.0)
    (finding,) = evaluate_health(SiteFacts("berlin", "1", (volume,)), None, {}, 3.0).findings
    assert finding.kind is Kind.MISMATCH and "reads fail at byte 8192" in finding.detail


async def test_foreign_write_to_a_device_is_noticed(tmp_path: Path, attach_loop: AttachLoop) -> None:
    device = attach_loop()
    async with with_snapshot(tmp_path, f'[[volumes]]\nname = "v"\nfile="{device}"\n') as array:
        await shell(": <>$0", device)
        await settle(array)
        assert not is_suspect(array)
        await shell(DD, device)
        await wait_until(lambda: is_suspect(array), what="the suspicion")


async def test_writer_that_keeps_the_file_open_is_noticed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with with_snapshot(tmp_path) as array:
        with (tmp_path / "v.img").open("r+b") as file:
            os.pwrite(file.fileno(), b"edit", SIZE_BYTES // 2 + 4096)
            monkeypatch.setattr(store_stamps, "STAMP_INTERVAL_SECONDS", 0.02)
            array.volumes.stamps.start()
            await wait_until(lambda: is_suspect(array), what="the suspicion")


async def test_writer_that_keeps_the_file_open_is_noticed_at_the_stop(tmp_path: Path) -> None:
    async with with_snapshot(tmp_path):
        descriptor = os.open(tmp_path / "v.img", os.O_WRONLY)
        os.pwrite(descriptor, b"edit", SIZE_BYTES // 2 + 4096)
    os.close(descriptor)
    async with running(tmp_path) as array:
        assert is_suspect(array)


@pytest.mark.parametrize("is_busy", [False, True], ids=["idle", "busy"])
async def test_harmless_programs_raise_no_suspicion(
    tmp_path: Path, is_busy: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def change_in_every_way() -> None:
        volume = array.units[0].volume
        while is_busy:
            await volume.write(0, NEW)
            await volume.write(0, NEW, fua=True)
            await volume.write(0, bytes(SIZE_BYTES))
            await volume.write_atomic(0, OLD)
            await volume.write_zeros(0, 4096)
            await volume.unmap(0, 8192)

    reopen = ": <>$0"  # as a defragmenter does, and qemu-img before it finds the lock
    async with with_snapshot(tmp_path) as array:
        host = asyncio.create_task(change_in_every_way())
        for script in ("touch $0", "touch -d tomorrow $0", "chmod 640 $0", "cat $0 >/dev/null", "cp -a $0 $0.copy"):
            await shell(f"{script}; {reopen}", tmp_path / "v.img")
            await settle(array)
            await shell(reopen, tmp_path / "v.img")
            await settle(array)
        host.cancel()
        await asyncio.gather(host, return_exceptions=True)
    async with running(tmp_path) as array:
        assert not is_suspect(array) and "has changed its store" not in caplog.text
        assert array.volumes["v"].foreign_write_at is None


@pytest.mark.parametrize("change", ["write", "write_now", "fua", "atomic", "unmap", "grow"])
def test_last_change_of_the_array_is_not_foreign(tmp_path: Path, change: str) -> None:
    handoff_loop.run(lambda _: change_and_check(tmp_path, change))


async def change_and_check(tmp_path: Path, change: str) -> None:
    async with with_snapshot(tmp_path) as array:
        store = array.volumes["v"].store
        match change:
            case "write":
                await store.write(SIZE_BYTES // 2, bytes(SIZE_BYTES // 2))
            case "write_now":
                assert store.write_now([(SIZE_BYTES // 2, bytes(4096))])
            case "fua":
                await store.write_through(SIZE_BYTES // 2, NEW)
            case "atomic":
                await store.write_atomic(SIZE_BYTES // 2, NEW)
            case "unmap":
                await store.unmap(SIZE_BYTES // 2, 4096)
            case "grow":
                await store.grow(2 * SIZE_BYTES)
        await settle(array)
        assert not is_suspect(array)


async def test_extension_before_a_growth_is_not_foreign_but_a_later_write_is(tmp_path: Path) -> None:
    async with with_snapshot(tmp_path) as array:
        await shell("truncate -s 2M $0", tmp_path / "v.img")
        await settle(array)
        assert array.volumes["v"].foreign_write_at is None
        await shell(DD, tmp_path / "v.img")
        await wait_until(lambda: is_suspect(array), what="the suspicion")


async def test_long_growth_is_not_foreign(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    may_end = threading.Event()

    def extend_slowly(*arguments, **options) -> None:
        extend_file(*arguments, **options)
        may_end.wait(30)

    monkeypatch.setattr(file_volume, "extend_file", extend_slowly)
    async with with_snapshot(tmp_path) as array:
        growth = asyncio.create_task(array.volumes["v"].store.grow(2 * SIZE_BYTES))
        await wait_until(lambda: (tmp_path / "v.img").stat().st_size > SIZE_BYTES, what="the growth")
        await settle(array)
        may_end.set()
        await growth
        assert not is_suspect(array)


async def test_failed_check_does_not_forget_a_touch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(descriptor: int) -> bool:
        raise OSError

    async with with_snapshot(tmp_path) as array:
        await shell("touch $0", tmp_path / "v.img")
        await settle(array)
        await settle(array)
        with monkeypatch.context() as patch:
            patch.setattr(foreign_writes, "is_on_local_fs", fail)
            await settle(array)
        await settle(array)
        assert not is_suspect(array)


async def test_events_of_many_files_leave_threads_for_other_calls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    thread_counts = []
    may_answer = threading.Event()

    def answer_slowly(descriptor: int) -> bool:
        thread_counts.append(len(store_access._calls))
        return may_answer.wait(30)

    names = [f"v{lun}" for lun in range(48)]
    volumes = "".join(f'[[volumes]]\nname = "{name}"\nfile = "{name}.img"\nsize = "1MiB"\n' for name in names)
    async with running(tmp_path, volumes) as array:
        with monkeypatch.context() as patch:
            patch.setattr(foreign_writes, "is_on_local_fs", answer_slowly)
            checks = asyncio.gather(*(array.volumes[name].foreign_writes.check() for name in names))
            await wait_until(lambda: len(thread_counts) >= 32, what="the calls")
            may_answer.set()
            await checks
        assert len(thread_counts) >= len(names) and max(thread_counts) < 40


async def test_config_check_is_not_taken_for_a_writer(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    async with with_snapshot(tmp_path) as array:
        probe_file(tmp_path / "v.img", None, 512, read_only=False, is_thin=True, is_served=True)
        await settle(array)
        assert "opened its store for writing" not in caplog.text
        await shell(": <>$0", tmp_path / "v.img")
        await settle(array)
        assert "opened its store for writing" in caplog.text
