"""If the interpreter cannot run the event-loop handoff, the array warns once and writes in worker threads."""

import asyncio
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from storage_model.pair.timeouts import DISK_IO_TIMEOUT_TICKS
from storage_model.site_names import SiteNames
from storage_model.standards.iscsi_pdu import DataInPdu
from target.replication.replica.disk_health import DiskStalled, DiskWatchdog
from target.runtime import handoff_check, lean_loop, loop_handoff
from target.runtime.event_loop import new_event_loop
from target.runtime.handoff_check import find_handoff_obstacle
from target.runtime.loop_handoff import HandoffLoop
from target.testing.harness.waiting import wait_until
from target.volumes import file_volume
from target.volumes.file_volume import FileVolume
from tests.support.fast_path_session import PAGE, Disk, run_on_array_loop, session

Patch = pytest.MonkeyPatch


def _raise(*_arguments: object) -> None:
    raise TypeError("changed")


def _deadlock(patch: Patch) -> None:
    patch.setattr(loop_handoff.Handoff, "hand_off", lambda handoff, call: None)
    patch.setattr(handoff_check, "_SELF_CHECK_TIMEOUT_SECONDS", 0.05)


OBSTACLES: dict[str, Callable[[Patch], None]] = {
    "has not been tested with cpython 3.": lambda patch: patch.setattr(handoff_check, "TESTED_VERSIONS", ()),
    "free-threaded": lambda patch: patch.setattr(sys, "abiflags", "t"),
    "debug mode": lambda patch: patch.setenv("PYTHONASYNCIODEBUG", "1"),
    "asyncio has no _set_running_loop": lambda patch: patch.delattr(asyncio.events, "_set_running_loop"),
    "self-check failed (TypeError": lambda patch: patch.setattr(HandoffLoop, "prepare_handoff", _raise),
    "cannot enter context": lambda patch: patch.setattr(lean_loop, "_copy_context_if_entered", id),
    "self-check failed (timeout)": _deadlock,
}


@pytest.mark.parametrize("cause", OBSTACLES)
def test_obstacle_gives_a_plain_loop_and_one_warning(
    cause: str, monkeypatch: Patch, caplog: pytest.LogCaptureFixture
) -> None:
    OBSTACLES[cause](monkeypatch)
    with closing(new_event_loop()) as loop:
        assert not isinstance(loop, HandoffLoop)
    (record,) = caplog.records
    assert record.levelname == "WARNING" and cause in record.message and "worker threads" in record.message


def test_self_check_passes_on_this_interpreter_and_leaves_no_thread(caplog: pytest.LogCaptureFixture) -> None:
    before = set(threading.enumerate())
    assert {find_handoff_obstacle() for _ in range(50)} == {""}
    for thread in set(threading.enumerate()) - before:
        thread.join(30)
        assert not thread.is_alive()
    with closing(new_event_loop()) as loop:
        assert isinstance(loop, HandoffLoop)
    assert not caplog.records


@pytest.mark.sample("none")
def test_array_can_be_imported_without_private_asyncio_names() -> None:
    removal = "del asyncio.events._set_running_loop"
    subprocess.run(
        [sys.executable, "-c", f"import asyncio; {removal}; import target.cli.array"], check=True, timeout=60
    )


@pytest.fixture
def disk(cached_disk: None, monkeypatch: Patch) -> Iterator[Disk]:
    """A disk that can hang, with the interpreter marked as untested so that the handoff is disabled."""
    monkeypatch.setattr(handoff_check, "TESTED_VERSIONS", ())
    disk = Disk(monkeypatch)
    yield disk
    disk.thaw()


def test_hung_disk_does_not_stall_another_volume_without_handoff(disk: Disk, tmp_path: Path) -> None:
    async def test() -> None:
        async with session(tmp_path / "v") as host:
            disk.freeze(host.units[0])
            batch = [host.writes(number * 8, bytes((number,)) * PAGE, lun=number % 2) for number in range(16)]
            host.send(*batch)
            assert {pdu.itt for pdu in await host.receive_many(8)} == {pdu.itt for pdu in batch[1::2]}
            host.send(host.reads(8, lun=1))
            (answer,) = await host.receive_many(1)
            assert isinstance(answer, DataInPdu) and answer.data == b"\1" * PAGE
            disk.thaw()
            assert {pdu.itt for pdu in await host.receive_many(8)} == {pdu.itt for pdu in batch[::2]}
            assert (tmp_path / "v" / "0").read_bytes()[: 16 * PAGE : 2 * PAGE] == bytes(range(0, 16, 2))

    run_on_array_loop(test)


async def test_no_write_blocks_a_plain_loop(cached_disk: None, tmp_path: Path, monkeypatch: Patch) -> None:
    """The pytest fixtures run their arrays on a plain loop."""
    threads = []
    pwrite = os.pwrite

    def recording_pwrite(*arguments):
        threads.append(threading.current_thread())
        return pwrite(*arguments)

    volume = FileVolume.open(tmp_path / "v.img", 1 << 20, create=True)
    monkeypatch.setattr(os, "pwrite", recording_pwrite)
    assert not volume.write_now([(0, bytes(PAGE))])
    await volume.write(0, bytes(PAGE))
    await volume.close()
    assert len(threads) == 1 and threading.current_thread() not in threads


def test_disk_watchdog_fails_a_hung_write_without_handoff(disk: Disk, tmp_path: Path, monkeypatch: Patch) -> None:
    monkeypatch.setattr(file_volume, "_HUNG_SECONDS", 0.0)

    async def test() -> None:
        failed = asyncio.Event()
        recovered = asyncio.Event()

        async def fail(error: DiskStalled) -> None:
            failed.set()

        async with session(tmp_path / "v") as host:
            volume = host.units[0].volume.backing
            assert isinstance(volume, FileVolume)
            watchdog = DiskWatchdog("data", SiteNames(), volume, lambda: True, fail, watched=True)
            watchdog.on_recovered = recovered.set
            disk.freeze(host.units[0])
            write = watchdog.write([(0, bytes(PAGE))])
            await wait_until(lambda: volume.is_stalled, what="the report that a reload and a shutdown rely on")
            for _ in range(DISK_IO_TIMEOUT_TICKS + 1):
                watchdog.tick()
            with pytest.raises(DiskStalled):
                await write
            await failed.wait()
            disk.thaw()
            await recovered.wait()
            assert not watchdog.is_stalled and not volume.is_stalled

    run_on_array_loop(test)
