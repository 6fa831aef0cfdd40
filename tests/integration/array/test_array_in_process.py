"""Invariants between the components of an array that hosts cannot observe, tested in process."""

import asyncio
import errno
import os
import threading
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from initiator_shim.named_commands import build_command
from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.pair.record import PairEpoch, PairRecord, Restart
from storage_model.pair.states import PairState
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_sanitize import Overwrite
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import MediumFailure
from target.array.array import Array
from target.array.serving import served_volume
from target.array.upkeep import store_stamps
from target.configuration.config import ArrayConfig
from target.health.monitor import HealthMonitor
from target.replication.replica.replica import is_busy
from target.scsi.unit.task import ScsiTask
from target.state.metadata_store import MetadataStore
from target.testing.harness.processes import free_port
from target.testing.harness.waiting import wait_until
from target.volumes.file_volume import FileVolume
from target.volumes.linux.file_system import PageCache
from tests.support.array_reload import reload_array, started_array
from tests.support.cdbs import pr_out_cdb
from tests.support.configuration import parse_config

pytestmark = pytest.mark.sample("none")

ARRAY = """
[array]
serial = "30095"
portals = ["127.0.0.1:0"]
background_rate = "1MiB"
state_dir = "{0}"
"""
VOLUME = '[[volumes]]\nname = "v{0}"\nlun = {0}\nldev = 1{0}\nfile = "v{0}.img"\nsize = "64MiB"\n'
PAIR = """
[remote_copy]
listen = "127.0.0.1:0"
peer = "127.0.0.1:9"
peer_serial = "30096"
[[pairs]]
name = "p"
volume = "v0"
"""
WITNESS = '[witness]\nendpoints = ["http://127.0.0.1:9"]\n'
NEXUS = ITNexus("iqn.2026-11.org.example:a", b"\x80\0\0\0\0\x01")


def config(directory: Path, *sections: str) -> ArrayConfig:
    return parse_config(ARRAY.format(directory) + "".join(sections), "array.toml")


@pytest.mark.sample("all")
async def test_without_a_state_directory_files_are_beside_the_configuration(tmp_path: Path) -> None:
    """The working directory may differ at the next start, and the array would then serve new, empty volumes."""
    text = '[array]\nportals = ["127.0.0.1:0"]\n' + VOLUME.format(0)
    async with started_array(parse_config(text, str(tmp_path / "array.toml"))):
        pass
    assert (tmp_path / "v0.img").exists()


async def test_unnamed_arrays_derive_their_iqn_from_the_portals_of_any_group(tmp_path: Path) -> None:
    names = set()
    for _ in range(2):
        text = f'[array]\nportals = []\n[[portal_groups]]\ntag = 2\nportals = ["127.0.0.1:{free_port()}"]\n'
        async with started_array(parse_config(text + VOLUME.format(0), str(tmp_path / "array.toml"))) as array:
            names.add(array.config.iqn)
    assert len(names) == 2


async def test_encrypted_volume_is_rejected_without_the_encrypted_option(tmp_path: Path) -> None:
    """Hosts would read ciphertext, treat the disk as blank and overwrite it."""
    encrypted = config(tmp_path, VOLUME.format(0), "encrypted = true\n")
    async with started_array(encrypted):
        pass
    with pytest.raises(UserError, match=r"v0\.img: its key .*v0\.img\.key exists, .* the option encrypted"):
        await Array.open(config(tmp_path, VOLUME.format(0)), HealthMonitor).start()
    async with started_array(config(tmp_path, VOLUME.format(1))) as array:
        with pytest.raises(UserError, match=r"v0\.img\.key exists"):
            await reload_array(array, config(tmp_path, VOLUME.format(0), VOLUME.format(1)))
    async with started_array(encrypted):
        pass


async def test_lost_writes_are_remembered_when_a_reload_removes_and_adds_a_volume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("target.volumes.file_volume.is_on_memory_fs", lambda descriptor: False)
    both = config(tmp_path, VOLUME.format(0), VOLUME.format(1))
    async with started_array(both) as array:
        await array.volumes["v1"].store.write(4096, bytes(4096))
        with monkeypatch.context() as patch:
            patch.setattr(os, "fdatasync", _raise_eio)
            with pytest.raises(MediumFailure):
                await array.volumes["v1"].store.flush()
        await reload_array(array, config(tmp_path, VOLUME.format(0)))
        await reload_array(array, both)
        with pytest.raises(MediumFailure):
            await array.volumes["v1"].store.flush()
        await array.volumes["v1"].store.write(4096, bytes(4096))
        await array.volumes["v1"].store.flush()


async def after_a_crash_in_pair(directory: Path, monkeypatch: pytest.MonkeyPatch) -> Array:
    """Return an array, not yet started, whose P-VOL is in PAIR and has dirty pages in the page cache."""
    monkeypatch.setattr("target.volumes.file_volume.is_on_memory_fs", lambda descriptor: False)
    pair = config(directory, VOLUME.format(0), PAIR)
    async with started_array(pair) as array:
        epoch = PairEpoch(1, "30095", PairState.PAIR)
        await array.metadata.save_pairs({"p": PairRecord(epoch, PairState.PAIR, was_in_sync=True)})
    monkeypatch.setattr(PageCache, "is_clean", lambda cache, size_bytes: False)
    return Array.open(pair, HealthMonitor)


async def test_writes_lost_in_a_crash_mark_the_disk_failed_at_startup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    array = await after_a_crash_in_pair(tmp_path, monkeypatch)
    flush_file = os.fdatasync

    def flush(descriptor: int) -> None:
        if os.readlink(f"/proc/self/fd/{descriptor}").endswith("v0.img"):
            _raise_eio(descriptor)
        flush_file(descriptor)

    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", flush)
        await array.start()
    try:
        assert array.metadata.load_pair("p").disk_failed == ("30095",)
        with pytest.raises(MediumFailure):
            await array.volumes["v0"].store.flush()
    finally:
        await array.stop()


async def test_replica_is_busy_until_the_first_flush_after_a_crash_completes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A failing disk can take long to flush, and must not delay the start of the array."""
    array = await after_a_crash_in_pair(tmp_path, monkeypatch)
    release_flush = threading.Event()
    flush_file = os.fdatasync

    def flush(descriptor: int) -> None:
        if os.readlink(f"/proc/self/fd/{descriptor}").endswith("v0.img"):
            release_flush.wait()
        flush_file(descriptor)

    monkeypatch.setattr(store_stamps, "START_FLUSH_TIMEOUT_SECONDS", 0.01)
    monkeypatch.setattr(os, "fdatasync", flush)
    await array.start()
    try:
        (replica,) = [each.replica for each in array.volumes.list_controls(array.volumes)]
        assert is_busy(replica)
        release_flush.set()
        await wait_until(lambda: not is_busy(replica), what="the end of the first flush")
        assert not replica.record.disk_failed
    finally:
        release_flush.set()
        await array.stop()


def _raise_eio(descriptor: int) -> None:
    raise OSError(errno.EIO, os.strerror(errno.EIO))


async def sanitize(array: Array, lun: int) -> None:
    """Start a SANITIZE overwrite, which takes a minute at the configured background rate."""
    data = Overwrite(b"\xaa").encode()
    cdb = build_command("SANITIZE/OVERWRITE", immed=True, parameter_list_length=len(data)).cdb
    outcome = await array.server.execute(ScsiTask(NEXUS, lun, 1, cdb.ljust(16, b"\0"), data))
    assert outcome.status is ScsiStatus.GOOD


@pytest.mark.parametrize("stopped_in", ["drain", "abort_all", "detach"])
async def test_stop_during_volume_removal_closes_every_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stopped_in: str
) -> None:
    """At each stage of the removal, the volume's background operation must stop before its file is closed."""
    opened: list[FileVolume] = []
    open_file = FileVolume.open

    def remember(*args: object, **options: object) -> FileVolume:
        opened.append(open_file(*args, **options))  # type: ignore[arg-type]
        return opened[-1]

    monkeypatch.setattr(FileVolume, "open", remember)
    async with started_array(config(tmp_path, VOLUME.format(0), VOLUME.format(1))) as array:
        await sanitize(array, 0)
        operation = array.units[0].operation
        assert operation is not None
        reached = asyncio.Event()

        async def hang(_: object) -> None:
            reached.set()
            await asyncio.get_running_loop().create_future()

        with monkeypatch.context() as patch:
            if stopped_in == "abort_all":
                patch.setattr(served_volume, "DRAIN_TIMEOUT_SECONDS", 0.0)
                patch.setattr(array.server.task_management, "drain", hang)
            owner = array.storage.sanitize if stopped_in == "detach" else array.server.task_management
            patch.setattr(owner, stopped_in, hang)
            reloading = asyncio.create_task(reload_array(array, config(tmp_path, VOLUME.format(1), VOLUME.format(2))))
            waiting = asyncio.create_task(reached.wait())
            await asyncio.wait({reloading, waiting}, timeout=10, return_when=asyncio.FIRST_COMPLETED)
            waiting.cancel()
            reloading.cancel()
            ends = await asyncio.gather(reloading, return_exceptions=True)
    assert reached.is_set() and isinstance(ends[0], asyncio.CancelledError), ends
    assert not operation.is_running
    assert len(opened) == 3
    for volume in opened:
        with pytest.raises(MediumFailure, match="is closed"):
            await volume.read(0, 512)


async def test_replica_is_busy_during_a_running_or_failed_sanitize(tmp_path: Path) -> None:
    async with started_array(config(tmp_path, VOLUME.format(0))) as array:
        await reload_array(array, config(tmp_path, VOLUME.format(0), PAIR))  # it stays served without the peer
        (replica,) = [each.replica for each in array.volumes.list_controls(array.volumes)]
        assert not is_busy(replica)
        await sanitize(array, 0)
        assert is_busy(replica)
        operation = array.units[0].operation
        assert operation is not None
        await operation.stop()
        operation.operation = operation.operation.as_failed()
        assert is_busy(replica), "a failed sanitize is still incomplete"
        array.units[0].operation = None
        assert not is_busy(replica)


async def test_aptpl_registrations_follow_the_backing_store(tmp_path: Path) -> None:
    """SPC-4 5.13.5: APTPL state belongs to the logical unit, regardless of its name and path."""
    register = pr_out_cdb(PrOutAction.REGISTER).ljust(16, b"\0")
    data = bytes(8) + bytes(7) + b"\x0a" + bytes(4) + b"\x01\0\0\0"

    async def registrations(volume: str, *, make: bool = False) -> int:
        async with started_array(config(tmp_path, volume)) as array:
            if make:
                outcome = await array.server.execute(ScsiTask(NEXUS, 0, 1, register, data))
                assert outcome.status is ScsiStatus.GOOD
            return len(array.units[0].reservation.persistent.registrations)

    assert await registrations(VOLUME.format(0), make=True) == 1
    assert await registrations(VOLUME.format(0).replace("v0.img", "other.img")) == 0
    (tmp_path / "link.img").symlink_to("v0.img")
    renamed = VOLUME.format(0).replace("v0.img", "link.img").replace('"v0"', '"renamed"')
    assert await registrations(renamed) == 1


@pytest.mark.parametrize(
    "failing_step",
    ["target.array.volumes.ServedVolumes.record_files", "target.array.peering.peer.fence_after_restart"],
)
async def test_power_loss_is_remembered_after_a_failed_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing_step: str
) -> None:
    """The array would otherwise take part in a tiebreak without the writes that were in its page cache."""
    active_active = config(tmp_path, VOLUME.format(0), PAIR, "active_active = true\n", WITNESS)
    with MetadataStore(tmp_path / "metadata.sqlite", "30095") as store:
        store.record_startup("an earlier boot")
    with monkeypatch.context() as patch:
        patch.setattr(failing_step, Mock(side_effect=UserError("a failed start")))
        with pytest.raises(UserError, match="a failed start"):
            await Array.open(active_active, HealthMonitor).start()
    monkeypatch.setattr("target.array.peering.peer.fence_after_restart", fence := AsyncMock())
    for _ in range(2):
        async with started_array(active_active):
            pass
    assert [call.args[1] for call in fence.await_args_list] == [Restart.LOST_POWER, Restart.RESTARTED]
