"""A state directory is copied while its array runs, and again after a clean stop, without deleting anything."""

import asyncio
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing
from pathlib import Path

import pytest

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from target.api.health_report import Level
from target.array.upkeep import store_stamps
from target.replication.witness.key_file import KeyDatabase
from target.store_identity import closed_volumes
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import write_cdb
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSite
from tests.support.operated_array import BLOCK
from tests.support.snapshot_array import NEW, OLD, running

pytestmark = pytest.mark.sample("none")


def copy_like_rsync(source: Path, copy: Path) -> None:
    """Copy the files that differ in their size, or in the seconds of their mtime."""
    for path in filter(Path.is_file, source.rglob("*")):
        target = copy / path.relative_to(source)
        target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        versions = {(each.stat().st_size, int(each.stat().st_mtime)) for each in (path, target) if each.exists()}
        if len(versions) > 1 or not target.exists():
            shutil.copyfile(path, target)
        shutil.copystat(path, target)


def pretend_same_second(source: Path, copy: Path) -> None:
    """Make it look as if all changes since the first pass had happened in the second of the preceding change."""
    for path in filter(Path.is_file, copy.rglob("*")):
        if (original := source / path.relative_to(copy)).exists():
            os.utime(path, ns=(0, original.stat().st_mtime_ns))


def list_files(directory: Path) -> set[Path]:
    return {each.relative_to(directory) for each in directory.rglob("*")}


async def write(site: ManagedSite, byte: bytes, lba: int = 0) -> None:
    with closing(await site.admin_session()) as session:
        assert not (await execute_with_ua_retry(session, 0, write_cdb(lba, 1), byte * BLOCK, 0, TIMEOUT_SECONDS)).status


@pytest.fixture
async def machines(tmp_path: Path) -> AsyncIterator[tuple[ManagedSite, ManagedSite]]:
    """A running vault with the volume db, and the place of its copy."""
    old = ManagedSite(tmp_path, "oslo")
    new = ManagedSite(tmp_path, "oslo", machine="new")
    old.init_vault(None)
    async with AsyncExitStack() as cleanup:
        cleanup.push_async_callback((await old.start()).stop)
        cleanup.push_async_callback(new.stop)
        await old.manage("volume add", name="db", size="1MiB", mode="local")
        yield old, new


async def finish_move(old: ManagedSite, new: ManagedSite) -> None:
    pretend_same_second(old.state, new.state)
    await old.stop()
    copy_like_rsync(old.state, new.state)
    await new.start()
    health = await new.fetch_health()
    assert health.level is Level.HEALTHY, health.findings


async def test_copy_has_the_latest_data_and_snapshots(machines: tuple[ManagedSite, ManagedSite]) -> None:
    old, new = machines
    await write(old, b"0", lba=1024)
    for name, lba in (("kept", 0), ("deleted", 1024)):
        await old.manage("snapshot create", name="db", snapshot=name)
        await write(old, b"1", lba)
    copy_like_rsync(old.state, new.state)

    await old.manage("snapshot delete", name="db", snapshot="deleted", force=True)
    await old.manage("snapshot create", name="db", snapshot="late")
    await write(old, b"2")
    await finish_move(old, new)

    snapshots = (await new.manage("snapshot list"))["snapshots"]
    assert {each["snapshot"]: each["state"] for each in snapshots} == {"kept": "valid", "late": "valid"}
    for name in ("db.img", *(f"db.img.snapshots/{each}" for each in list_files(new.state / "db.img.snapshots"))):
        assert (new.state / name).read_bytes() == (old.state / name).read_bytes(), name


async def test_deleted_recovery_point_does_not_return(machines: tuple[ManagedSite, ManagedSite]) -> None:
    old, new = machines
    await old.manage("backup add", name="db", token=old.settings["vault_token"], every="1d", accept=["redundancy:db"])
    for byte in (b"1", b"2"):
        await write(old, byte)
        await old.manage("backup run", name="db")
    *_, deleted, _ = before = sorted(each["point"] for each in (await old.manage("backup list", name="db"))["points"])
    await asyncio.to_thread(copy_like_rsync, old.state / "vault", new.state / "vault")

    result = await old.cli("backup", "delete", "db", deleted, "--force")
    assert result.status == 0, result
    await wait_until(lambda: not list(old.state.rglob("*.deleted")), what="the end of the deletion")
    await finish_move(old, new)

    assert {each["point"] for each in (await new.manage("backup list", name="db"))["points"]} == {*before} - {deleted}
    assert list_files(new.state / "vault") == list_files(old.state / "vault")


async def test_copy_has_a_write_from_long_before_the_stop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_stamps, "STAMP_INTERVAL_SECONDS", 0.02)
    monkeypatch.setattr(closed_volumes, "RECENT_SECONDS", -10)  # the stop finds no write recent
    old, new = tmp_path / "old", tmp_path / "new"
    old.mkdir()
    file = old / "v.img"
    async with running(old) as array:
        await array.units[0].volume.write(0, OLD)
        await array.snapshots.create(["v"], "v", "s")
        copy_like_rsync(old, new)
        await array.units[0].volume.write(0, NEW)
        pretend_same_second(old, new)

        files = [file, *old.glob("v.img.snapshots/*")]
        await wait_until(lambda: not any(each.stat().st_mtime % 1 for each in files), what="the settled mtimes")
        settled = file.stat().st_mtime_ns

    copy_like_rsync(old, new)
    assert all((new / each.relative_to(old)).read_bytes() == each.read_bytes() for each in files)
    assert file.stat().st_mtime_ns == settled  # a first pass from now on needs no second one
    async with running(old) as array:
        assert not array.snapshots.table.list_records()[0].is_suspect


def test_second_pass_empties_the_log_of_a_witness(tmp_path: Path) -> None:
    with closing(KeyDatabase(tmp_path / "old")) as database:
        database.save({b"key": b"old"})
        copy_like_rsync(tmp_path / "old", tmp_path / "new")
        database.save({b"key": b"new"})
    copy_like_rsync(tmp_path / "old", tmp_path / "new")
    assert not (tmp_path / "new" / "keys.sqlite-wal").read_bytes()
