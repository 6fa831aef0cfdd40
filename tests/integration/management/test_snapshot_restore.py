"""The restore of an operator's snapshot in each state of a pair, on arrays that run in the test's process."""

import asyncio
import os
import shutil
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from pairvol.testing import IscsiArray, start_array
from storage_model.errors import UserError
from storage_model.formats import to_json_value
from storage_model.pair.record import PairRefused
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairRole, PairState, PairVerb, Refusal
from storage_model.protocol.pair_status import StatusFlag
from storage_model.snapshot import RestoreSize, SnapshotRecord, SnapshotState
from storage_model.volume import Buffer, MediumFailure, SpaceExhausted
from target.api.commands.volumes import VOLUME_ADD, VolumeAddRequest
from target.api.health_report import Level
from target.api.plan import LossKind
from target.array.array import Array
from target.array.restores.restore import Restore
from target.array.restores.restore_pairs import RestoredPairs
from target.array.snapshot_operations import create_snapshot, delete_snapshot, find_snapshot
from target.catalog.settings import Mode
from target.management.commands.restore import _find_peer_effects
from target.management.commands.snapshots import list_abort_losses
from target.management.commands.volume.move import check_source
from target.replication.replica import record_changes
from target.snapshots import write_back
from target.snapshots.chain import SnapshotChain
from target.snapshots.file_store import SideFileDirectory
from target.snapshots.rollback import SnapshotRollback
from target.testing.harness.waiting import wait_until
from target.testing.site import Site
from target.testing.sites import ActiveActivePair, ArrayPair
from target.volume import Volume
from target.volumes.store_access import StoreUnresponsive
from tests.support.health import mask_advice_id
from tests.support.snapshot_array import FILE, NEW, OLD, OTHER, make_config, running, snapshot_and_overwrite

pytestmark = pytest.mark.sample("none")

LBAS = (0, 4096)
REGION_BYTES = 65536


class Pause:
    """Holds each restore after its writes, until ``is_held`` is cleared. ``error`` makes them fail instead."""

    def __init__(self) -> None:
        self.is_held = True
        self.reached = threading.Event()
        self.error: Exception | None = None


class SeparateVolumes(ArrayPair):
    """Two sites whose data volume is not in the group of the quorum disk, so that it can be split and swapped alone."""

    def _add_volumes(self, size: str | None) -> None:
        for name in "quorum", "data":
            self.a.submit(
                VOLUME_ADD, VolumeAddRequest(name, "16M", Mode.ACTIVE_PASSIVE, quorum=name == "quorum")
            ).result()
        self.wait_until_armed()

    def _add_hosts(self, site: Site) -> None:
        """Add none, because the tests log in directly."""


@pytest.fixture
def array_pair(tmp_path: Path) -> Iterator[ArrayPair]:
    with closing(SeparateVolumes(tmp_path)) as pair:
        yield pair


@pytest.fixture
def iscsi_array() -> Iterator[IscsiArray]:
    with start_array() as array:
        yield array


@pytest.fixture
def pause(monkeypatch: pytest.MonkeyPatch) -> Iterator[Pause]:
    pause = Pause()
    write = write_back._write_sparse

    async def write_and_pause(base: Volume, offset_bytes: int, data: Buffer) -> None:
        await write(base, offset_bytes, data)
        pause.reached.set()
        if pause.error is not None:
            raise pause.error
        await wait_until(lambda: not pause.is_held, within=120, what="the end of the pause")

    monkeypatch.setattr(write_back, "_write_sparse", write_and_pause)
    yield pause
    pause.is_held = False


def fill(array: IscsiArray, byte: bytes, lun: int = 0) -> None:
    with array.device(lun) as device:
        for lba in LBAS:
            device.write(lba, byte * 512)


def read(array: IscsiArray) -> bytes | None:
    """Return the first byte at each of ``LBAS``, or None if the LU is not ready."""
    with array.device() as device:
        replies = [device.send("READ(10)", lba=lba) for lba in LBAS]
    return bytes(each.data[0] for each in replies) if all(each.is_good for each in replies) else None


def read_file(directory: Path, site: str) -> bytes:
    (path,) = directory.glob(f"state-{site}/data.img")
    with path.open("rb") as file:
        data = file.read(512 * LBAS[-1] + 1)
    return bytes(data[512 * lba] for lba in LBAS)


def take_snapshot(array: IscsiArray, name: str = "data", lun: int = 0) -> None:
    """Take the snapshot one of the data "a", and overwrite that with "b"."""
    fill(array, b"a", lun)
    array.thread.run(create_snapshot(array.array, name, "one"))
    fill(array, b"b", lun)


def start_restore(
    array: Array, records: Sequence[SnapshotRecord], *check_hosts: Callable[[], Awaitable[None]]
) -> Restore:
    return array.restores.start(array.restores.open_snapshot(records), *check_hosts)


def start(array: IscsiArray, name: str = "data") -> Restore:
    return array.thread.call(lambda: start_restore(array.array, find_snapshot(array.array, name, "one")))


def restore(array: IscsiArray, name: str = "data") -> None:
    array.thread.run(start(array, name).wait())


def request(site: Site, verb: PairVerb, *, force: bool = False) -> None:
    pair = site.pairs[-1]
    site.thread.run(pair.request(PairRequest(verb, pair.serial, force=force)))


def test_unpaired_volume_is_not_ready_until_a_failed_restore_is_repeated(iscsi_array: IscsiArray, pause: Pause) -> None:
    name = iscsi_array.array.config.volumes[0].name
    take_snapshot(iscsi_array, name)
    pause.error = SpaceExhausted("disk full")
    pause.is_held = False
    with pytest.raises(UserError, match=f"disk full; the volumes stay not ready.*snapshot restore {name} one"):
        restore(iscsi_array, name)
    assert read(iscsi_array) is None
    for operation in (create_snapshot(iscsi_array.array, name, "two"), delete_snapshot(iscsi_array.array, name, "one")):
        with pytest.raises(UserError, match="is being restored"):
            iscsi_array.thread.run(operation)
    pause.error = None
    restore(iscsi_array, name)
    assert read(iscsi_array) == b"aa"


def test_sanitize_excludes_a_snapshot_and_a_restore(iscsi_array: IscsiArray, monkeypatch: pytest.MonkeyPatch) -> None:
    name = iscsi_array.array.config.volumes[0].name
    take_snapshot(iscsi_array, name)
    with monkeypatch.context() as patch:
        patch.setattr(iscsi_array.array.units[0], "operation", object())
        with pytest.raises(UserError, match="is being sanitized"):
            iscsi_array.thread.run(create_snapshot(iscsi_array.array, name, "two"))
        with pytest.raises(UserError, match="is being sanitized"):
            restore(iscsi_array, name)


def test_restore_without_the_peer_is_resynced_only_after_its_end(
    active_active_pair: ActiveActivePair, pause: Pause, tmp_path: Path
) -> None:
    a = active_active_pair.a
    b = active_active_pair.b
    take_snapshot(a)
    b.kill()
    active_active_pair.wait_for_failover()
    running = start(a)
    assert pause.reached.wait(30)
    b.restart()
    active_active_pair.wait_until(lambda: StatusFlag.STALE in b.status().flags, what="the peer to be stale")
    with pytest.raises(PairRefused) as refused:
        request(b, PairVerb.SWAP_RECOVER)
    assert refused.value.refusal is Refusal.BUSY
    assert (read(a), read(b), read_file(tmp_path, "a"), read_file(tmp_path, "b")) == (None, None, b"ab", b"bb")
    pause.is_held = False
    a.thread.run(running.wait())
    active_active_pair.wait_until_mirrored(60)
    assert read_file(tmp_path, "b") == b"aa"


def test_forced_takeover_during_a_crashed_restore_needs_an_operator(
    active_active_pair: ActiveActivePair, pause: Pause, tmp_path: Path
) -> None:
    a = active_active_pair.a
    b = active_active_pair.b
    take_snapshot(a)
    start(a)
    assert pause.reached.wait(30)
    assert a.status().differing_bytes == len(LBAS) * REGION_BYTES
    a.kill()
    active_active_pair.wait_until(lambda: not b.thread.call(lambda: b.peer.link.is_up), what="the link loss")
    with pytest.raises(PairRefused, match="stale"):
        request(b, PairVerb.TAKEOVER)
    request(b, PairVerb.TAKEOVER, force=True)
    pause.is_held = False
    a.restart()
    active_active_pair.wait_until(lambda: StatusFlag.SPLIT_BRAIN in b.status().flags, what="the split brain")
    active_active_pair.wait_until(lambda: not a.array.restores.running, what="the restore")
    assert (read_file(tmp_path, "a"), read_file(tmp_path, "b"), a.status().state) == (b"aa", b"bb", PairState.PSUE)


def test_host_that_logs_in_late_cancels_the_restore_and_the_pair_resyncs(array_pair: ArrayPair, tmp_path: Path) -> None:
    a = array_pair.a

    async def check_hosts() -> None:
        raise UserError("hosts are logged in; log them out")

    take_snapshot(a, lun=1)
    running = a.thread.call(lambda: start_restore(a.array, find_snapshot(a.array, "data", "one"), check_hosts))
    with pytest.raises(UserError, match="was not restored: hosts are logged in"):
        a.thread.run(running.wait())
    array_pair.wait_until(lambda: a.status(1).state is PairState.PAIR, what="the resync")
    assert read_file(tmp_path, "a") == b"bb"
    fill(a, b"c", lun=1)


def test_split_pair_is_restored_at_its_p_vol_and_resyncs_when_the_link_returns(
    array_pair: ArrayPair, tmp_path: Path
) -> None:
    a = array_pair.a
    b = array_pair.b
    b.thread.run(create_snapshot(b.array, "data", "one"))
    take_snapshot(a, lun=1)
    request(a, PairVerb.SPLIT)
    with pytest.raises(UserError, match="is suspended, and this site has its secondary; first resync it"):
        restore(b)
    array_pair.link.cut()
    restore(a)
    array_pair.link.restore()
    array_pair.wait_until(lambda: b.status(1).state is PairState.PAIR, what="the resync")
    assert read_file(tmp_path, "b") == b"aa"


def test_target_of_a_resync_has_no_snapshot_and_keeps_its_image(array_pair: ArrayPair) -> None:
    a = array_pair.a
    b = array_pair.b
    request(a, PairVerb.SPLIT)
    with a.device(1) as device:
        for lba in range(0, 32768, 2048):
            device.write(lba, b"b" * (1 << 20))
    a.thread.call(lambda: a.pairs[1].set_copy_rate(1))
    request(a, PairVerb.RESYNC)
    with pytest.raises(UserError, match="inconsistent: it is the target of a copy"):
        b.thread.run(create_snapshot(b.array, "data", "one"))
    with pytest.raises(UserError, match="only consistent copy"):
        b.thread.run(delete_snapshot(b.array, "data", "resync-image"))


def test_full_disk_refuses_a_snapshot(array_pair: ArrayPair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SideFileDirectory, "_measure", lambda self: (0, 1 << 20))
    with pytest.raises(SpaceExhausted, match="free some space, or delete a snapshot"):
        array_pair.a.thread.run(create_snapshot(array_pair.a.array, "data", "one"))
    fill(array_pair.a, b"a", lun=1)


def test_damaged_snapshot_is_not_restored_and_the_volume_is_unaffected(array_pair: ArrayPair, tmp_path: Path) -> None:
    a = array_pair.a
    take_snapshot(a, lun=1)
    (path,) = tmp_path.glob("state-a/data.img.snapshots/*")
    path.write_bytes(path.read_bytes().replace(b"aaaa", b"cccc"))
    with pytest.raises(UserError, match=r"was not restored: snapshot one has turned out to be damaged.*; "):
        restore(a)
    (record,) = a.thread.call(lambda: find_snapshot(a.array, "data", "one"))
    assert record.state is SnapshotState.VALID
    assert record.lost[0] == (0, REGION_BYTES)
    array_pair.wait_until(lambda: a.status(1).state is PairState.PAIR, what="the resync")
    assert (read_file(tmp_path, "a"), read_file(tmp_path, "b")) == (b"bb", b"bb")
    fill(a, b"c", lun=1)


@pytest.fixture
def check_pause(monkeypatch: pytest.MonkeyPatch) -> Iterator[Pause]:
    """Holds each restore while it checks its snapshot, which takes as long as reading the side files."""
    pause = Pause()
    check = SnapshotChain.check_restore

    async def pause_and_check(chain: SnapshotChain, number: int) -> None:
        pause.reached.set()
        await wait_until(lambda: not pause.is_held, within=120, what="the end of the pause")
        await check(chain, number)

    monkeypatch.setattr(SnapshotChain, "check_restore", pause_and_check)
    yield pause
    pause.is_held = False


def test_takeover_by_the_peer_during_the_check_cancels_the_restore(
    active_active_pair: ActiveActivePair, check_pause: Pause, tmp_path: Path
) -> None:
    a = active_active_pair.a
    b = active_active_pair.b
    take_snapshot(a)
    running = start(a)
    assert check_pause.reached.wait(30)
    active_active_pair.link.cut()
    request(b, PairVerb.TAKEOVER, force=True)
    active_active_pair.link.restore()
    active_active_pair.wait_until(lambda: a.status().role is PairRole.S_VOL, what="the takeover to be adopted")
    check_pause.is_held = False
    with pytest.raises(UserError, match="was not restored: pair data is changing"):
        a.thread.run(running.wait())
    assert (read_file(tmp_path, "a"), read_file(tmp_path, "b")) == (b"bb", b"bb")


def test_pair_grows_only_after_the_restore(array_pair: ArrayPair, pause: Pause) -> None:
    a = array_pair.a
    take_snapshot(a, lun=1)
    running = start(a)
    assert pause.reached.wait(30)
    assert not a.thread.call(lambda: a.pairs[1].growth.is_possible)
    pause.is_held = False
    a.thread.run(running.wait())
    array_pair.wait_until(lambda: a.thread.call(lambda: a.pairs[1].growth.is_possible), what="a pair that can grow")


def test_replica_that_is_being_restored_is_no_source_for_a_new_store(array_pair: ArrayPair, pause: Pause) -> None:
    a = array_pair.a
    take_snapshot(a, lun=1)
    start(a)
    assert pause.reached.wait(30)
    with pytest.raises(UserError, match="the only other replica is being restored"):
        a.thread.run(check_source.execute(Mock(array=a.array), {"pair": "data"}))


def test_hung_disk_at_the_peer_does_not_refuse_a_restore(
    array_pair: ArrayPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    b = array_pair.b
    monkeypatch.setattr(
        b.array.volumes["data"].stalls, "check_responds", AsyncMock(side_effect=StoreUnresponsive("stalled"))
    )
    context = Mock(array=b.array, site="b")
    with b.device(1, host="app") as device:
        device.vpd_device_identification()
        effects = b.thread.run(_find_peer_effects.execute(context, {"sizes": {"data": to_json_value(RestoreSize())}}))
    assert "app at b" in str(effects)


def test_health_suggests_no_resync_during_a_restore(array_pair: ArrayPair, pause: Pause) -> None:
    a = array_pair.a
    take_snapshot(a, lun=1)
    start(a)
    assert pause.reached.wait(30)
    findings = a.thread.call(a.array.health).findings
    command = "pairvol snapshot restore data one"
    assert [mask_advice_id(fix.command) for each in findings for fix in each.fixes] == [
        command,
        f"{command} --abort --accept data:data --advice ID",
    ]


def test_refused_restore_resyncs_only_the_pairs_that_it_has_split(array_pair: ArrayPair) -> None:
    a = array_pair.a
    quorum, data = a.pairs
    split_epoch = a.thread.run(data.request(PairRequest(PairVerb.SPLIT, data.serial)))
    pairs = RestoredPairs(a.pairs, [])
    pairs._is_whole_group = False  # these two pairs are in different groups

    a.thread.run(pairs.suspend(asyncio.sleep, time.monotonic))
    assert quorum.replica.state is PairState.PSUS

    a.thread.run(pairs.resync(pairs.to_resync, asyncio.sleep))
    array_pair.wait_until(lambda: quorum.replica.state is PairState.PAIR, what="the resync")
    array_pair.wait_until(lambda: a.status(0).state is PairState.PSUS, what="the arming")  # it mirrors, but shows PSUS
    assert (a.status(1).state, a.status(1).epoch) == (PairState.PSUS, split_epoch)


async def test_lu_stays_not_ready_while_the_state_restoring_may_be_on_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path) as array:
        number = await snapshot_and_overwrite(array)
        save = array.metadata.save_snapshots
        errors = [MediumFailure("flush failed"), MediumFailure("write failed")]

        async def save_badly(changed: list[SnapshotRecord], removed: list[SnapshotRecord]) -> None:
            if len(errors) != 1:
                await save(changed, removed)
            if errors:
                raise errors.pop(0)

        monkeypatch.setattr(array.metadata, "save_snapshots", save_badly)
        with pytest.raises(UserError, match="flush failed; the volumes stay not ready"):
            await start_restore(array, array.snapshots.table.list_records(number=number)).wait()
        assert array.metadata.load_snapshots()[0].state is SnapshotState.RESTORING and array.units[0].is_restoring
        await start_restore(array, array.snapshots.table.list_records(number=number)).wait()
        assert not array.units[0].is_restoring and await array.units[0].volume.read(0, len(OLD)) == OLD


async def test_half_restored_volume_is_busy_before_a_reload_starts_its_pair(tmp_path: Path) -> None:
    async with running(tmp_path, FILE + OTHER) as array:
        await SnapshotRollback(array.snapshots).begin(await snapshot_and_overwrite(array))
    async with running(tmp_path, OTHER) as array:
        config = make_config(tmp_path, FILE + OTHER)
        async with array.volumes.staging(config, config.volumes[:1], {}, array.volumes.offline):
            assert array.volumes["v"].unit.is_restoring


async def test_encrypted_volume_is_restored_with_its_holes(tmp_path: Path) -> None:
    async with running(tmp_path, f"{FILE}encrypted = true\n") as array:
        number = await snapshot_and_overwrite(array)
        volume = array.units[0].volume
        await volume.write(REGION_BYTES, OLD)
        await start_restore(array, array.snapshots.table.list_records(number=number)).wait()
        assert await volume.read(0, 2 * REGION_BYTES) == OLD.ljust(2 * REGION_BYTES, b"\0")


def get_wwid(array: IscsiArray, lun: int = 0) -> str:
    return array.array.units[lun].identity.linux_wwid


def test_host_at_the_unreachable_peer_never_continues_on_restored_data(
    active_active_pair: ActiveActivePair, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = active_active_pair.a
    b = active_active_pair.b
    old = get_wwid(active_active_pair.a)
    take_snapshot(a)
    host = b.device(host="unseen")
    host.write(0, b"b" * 512)
    request(a, PairVerb.SPLIT)
    active_active_pair.link.cut()
    with monkeypatch.context() as patch:
        patch.setattr(RestoredPairs, "resync", AsyncMock())
        restore(a)
        a.restart()
        assert get_wwid(a) != old == get_wwid(b)
        active_active_pair.link.restore()
        active_active_pair.wait_until(
            lambda: all(each.pairs[0].replica.is_connected for each in (a, b)), what="the link"
        )
        assert not any(host.send("WRITE(10)", write=b"x" * 512).is_good for _ in range(4))
    a.thread.call(a.array.restores.resume)
    active_active_pair.wait_until_mirrored(60)
    assert get_wwid(a) == get_wwid(b) != old
    assert [host.send("WRITE(10)", write=b"x" * 512).sense for _ in range(4)][-1] == "5/25/00"
    assert read_file(tmp_path, "a") == read_file(tmp_path, "b") == b"aa"


def test_deleted_pair_that_is_created_again_has_the_wwid_of_the_restored_data(array_pair: ArrayPair) -> None:
    a = array_pair.a
    b = array_pair.b
    request(b, PairVerb.SPLIT)
    request(b, PairVerb.SWAP_RESYNC)  # so that the other array, as the leader in SMPL, must learn the WWID
    array_pair.wait_until(lambda: a.status(1).state is PairState.PAIR, what="the swap")
    request(b, PairVerb.DELETE)
    old = get_wwid(b, 1)
    take_snapshot(b, lun=1)
    restore(b)
    new = get_wwid(b, 1)
    replica = a.pairs[1].replica
    array_pair.wait_until(
        lambda: replica.peer.pair is not None and replica.peer.pair.volume_id == b.pairs[1].replica.wwid,
        what="the peer",
    )
    array_pair.wait_until(lambda: replica.record.committed == b.pairs[1].replica.record.committed, what="the epoch")
    request(b, PairVerb.CREATE)
    assert old != new == get_wwid(a, 1) == get_wwid(b, 1)


def test_restore_that_is_stuck_on_a_full_disk_is_aborted_in_favour_of_the_peer(
    active_active_pair: ActiveActivePair, pause: Pause, tmp_path: Path
) -> None:
    a = active_active_pair.a
    b = active_active_pair.b
    old = get_wwid(active_active_pair.a)
    take_snapshot(a)
    pause.error = SpaceExhausted("disk full")
    pause.is_held = False
    with pytest.raises(UserError, match="the volumes stay not ready"):
        restore(a)
    a.thread.run(a.array.restores.abort(1))
    assert b.status().role is PairRole.P_VOL
    active_active_pair.wait_until_mirrored(60)
    assert (tmp_path / "state-a/data.img").read_bytes() == (tmp_path / "state-b/data.img").read_bytes()
    assert (read(a), get_wwid(a), get_wwid(b)) == (b"bb", old, old)
    pause.error = None
    restore(a)
    assert read_file(tmp_path, "a") == b"aa"


def test_abort_repeats_its_resync_if_the_pair_is_busy(
    active_active_pair: ActiveActivePair, pause: Pause, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = active_active_pair.a
    take_snapshot(a)
    pause.error = SpaceExhausted("disk full")
    pause.is_held = False
    with pytest.raises(UserError, match="the volumes stay not ready"):
        restore(a)

    control = a.pairs[0]
    execute = control.request
    refusals = [PairRefused(Refusal.BUSY)]

    async def refuse_once(request: PairRequest) -> object:
        if refusals:
            raise refusals.pop()
        return await execute(request)

    monkeypatch.setattr(control, "request", refuse_once)
    a.thread.run(a.array.restores.abort(1))

    assert not refusals and active_active_pair.b.status().role is PairRole.P_VOL


@pytest.mark.parametrize("change", ["write", "restore"])
def test_abort_in_favour_of_a_stale_peer_gives_a_new_wwid(
    array_pair: ArrayPair, pause: Pause, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    a = array_pair.a
    b = array_pair.b
    pause.is_held = False
    take_snapshot(a, lun=1)
    known = {get_wwid(a, 1)}
    request(a, PairVerb.SPLIT)
    monkeypatch.setattr(RestoredPairs, "resync", AsyncMock())
    if change == "restore":
        restore(a)
        known.add(get_wwid(a, 1))
    else:
        fill(a, b"c", lun=1)
    pause.error = SpaceExhausted("disk full")
    with pytest.raises(UserError, match="the volumes stay not ready"):
        restore(a)
    losses = a.thread.call(lambda: list_abort_losses(a.array, ["data"]))
    assert [each.kind for each in losses] == [LossKind.DATA, LossKind.HOST_DISK]
    a.thread.run(a.array.restores.abort(1))
    array_pair.wait_until(lambda: a.status(1).state is b.status(1).state is PairState.PAIR, what="the resync")
    assert read_file(tmp_path, "a") == b"bb" and get_wwid(a, 1) == get_wwid(b, 1) not in known


def test_running_restore_stops_for_an_abort(array_pair: ArrayPair, pause: Pause, tmp_path: Path) -> None:
    a = array_pair.a
    take_snapshot(a, lun=1)
    running = start(a)
    assert pause.reached.wait(30)

    async def abort() -> None:
        asyncio.get_running_loop().call_soon(setattr, pause, "is_held", False)
        await a.array.restores.abort(running.subject.key)

    a.thread.run(abort())
    with pytest.raises(UserError, match="an operator has aborted it"):
        a.thread.run(running.wait())
    array_pair.wait_until(lambda: a.status(1).state is PairState.PAIR, what="the resync")
    assert (read_file(tmp_path, "a"), a.status(1).role) == (b"bb", PairRole.P_VOL)


@pytest.mark.parametrize("is_backup", [False, True], ids=["crash", "backup"])
async def test_unfinished_restore_continues_after_a_crash_but_not_from_a_backup_of_the_state(
    tmp_path: Path, pause: Pause, is_backup: bool
) -> None:
    pause.error = SpaceExhausted("disk full")
    pause.is_held = False
    async with running(tmp_path) as array:
        old = array.units[0].identity
        records = array.snapshots.table.list_records(number=await snapshot_and_overwrite(array))
        with pytest.raises(UserError, match="disk full"):
            await start_restore(array, records).wait()
        shutil.copytree(tmp_path / "state", tmp_path / "backup", ignore=shutil.ignore_patterns("*.sock"))
    pause.error = None
    async with running(tmp_path) as array:
        await wait_until(lambda: not array.restores.running, what="the restore")
        assert await array.units[0].volume.read(0, REGION_BYTES) == OLD.ljust(REGION_BYTES, b"\0")
        new = array.units[0].identity
        await array.units[0].volume.write(0, NEW)
    async with running(tmp_path, state="backup" if is_backup else "state") as array:
        await wait_until(lambda: not array.restores.running, what="the restore")
        assert not array.units[0].is_restoring and await array.units[0].volume.read(0, len(NEW)) == NEW
        assert array.units[0].identity == new != old


async def test_backup_in_place_of_a_file_that_a_crash_left_truncated_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "v.img"
    async with running(tmp_path, FILE + OTHER) as array:
        await array.units[0].volume.write(0, b"e" * len(OLD))  # an empty file would keep the volume offline
        backup = path.read_bytes()
        await snapshot_and_overwrite(array)
        await array.crash()
    os.truncate(path, len(backup) // 2)
    async with running(tmp_path, FILE + OTHER) as array:
        assert "v" not in array.volumes
    path.write_bytes(backup)
    async with running(tmp_path, FILE + OTHER) as array:
        assert "v" not in array.volumes  # its snapshot would return wrong data
        assert "changed store" in str(array.health().findings)


@pytest.mark.parametrize("was_stopped", [False, True], ids=["running", "stopped"])
def test_rollback_invalidates_the_snapshots_unless_the_backup_was_of_a_stopped_array(
    array_pair: ArrayPair, was_stopped: bool
) -> None:
    b = array_pair.b
    b.thread.run(create_snapshot(b.array, "data", "one"))
    if was_stopped:
        b.thread.run(b._stop())
    b.restart()
    b.thread.run(record_changes.save_state_rollback(b.pairs[1].replica))
    (record,) = (each for each in b.array.snapshots.table.list_records() if each.name == "one")
    assert record.state is (SnapshotState.VALID if was_stopped else SnapshotState.INVALID)


def test_health_reports_no_service_at_the_s_vol_during_the_restore_of_an_active_active_pair(
    active_active_pair: ActiveActivePair, pause: Pause
) -> None:
    take_snapshot(active_active_pair.a)
    running_restore = start(active_active_pair.a)
    peer = active_active_pair.b
    assert pause.reached.wait(60) and read(peer) is None
    peer.thread.run(wait_until(lambda: peer.array.health().level is Level.NO_SERVICE))
    pause.is_held = False
    active_active_pair.a.thread.run(running_restore.wait())
