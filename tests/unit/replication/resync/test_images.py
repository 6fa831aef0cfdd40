"""The resync image of a consistency group (I12), and the forced takeover that restores it."""

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import replace
from unittest.mock import Mock

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.record import PairRecord, commit_epoch
from storage_model.pair.replacement import with_empty_peer
from storage_model.pair.resync_image import carry_image
from storage_model.pair.states import PairRole, PairState, PairVerb, Refusal, Side
from storage_model.pair.timeouts import COMMIT_TIMEOUT_SECONDS, RESYNC_IMAGE_TIMEOUT_SECONDS
from storage_model.protocol.link_frames import Frame, FrameType, WriteFlag
from storage_model.protocol.pair_status import ImageState, ImageStatus, PairStatus, StatusFlag
from storage_model.snapshot import SnapshotKind, SnapshotRecord
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import NotReady
from target.api.progress import Progress
from target.command_framework.progress_view import format_progress
from target.management.pair_control import steps
from target.management.pair_control.access import Reporter
from target.management.pair_control.display import PairUnit
from target.management.pair_control.exit_codes import EX_VOLCUR, OK
from target.replication.replica import record_changes
from target.replication.replica.replica import Replica
from target.replication.replica.throttle import CopyControl
from target.replication.resync.copy_task import CopyTask
from target.replication.resync.images import describe_inconsistency
from target.scsi.commands import provisioning
from target.scsi.unit.task import ScsiTask
from target.testing.harness.waiting import wait_until
from tests.support.health import health_text, suggested_commands
from tests.support.two_sites.array import BLOCK, Array, no_delay
from tests.support.two_sites.pairs import GROUP, Group, refusal
from tests.support.two_sites.reserving_hosts import host

pytestmark = pytest.mark.sample("one case")

PAIRS = ("data", "log")
LBAS = [region * REGION_BYTES // BLOCK for region in range(0, 12, 2)]


async def fill(array: Array, text: str) -> None:
    for member in array.members.values():
        for lba in LBAS:
            await member.write(lba, text)


def contents(array: Array) -> set[str]:
    return {member.stored(lba) for member in array.members.values() for lba in LBAS}


def image_states(array: Array) -> dict[str, ImageState | None]:
    found = {pair: member.control.status().image for pair, member in array.members.items()}
    return {pair: None if image is None else image.state for pair, image in found.items()}


def snapshot_numbers(array: Array) -> set[int]:
    return {number for number, _ in array.catalog.records}


class Sites(Group):
    def __init__(self, pairs: Mapping[str, bool]) -> None:
        super().__init__(pairs)
        for member in self.members:
            member.identity = replace(member.identity, volume_id=f"{member.identity.name} at {member.name}")

    async def interrupt(self, site: Array, verb: PairVerb, copied: int = 5, **fields: object) -> None:
        """Start a resync of the group, and cut the link after ``copied`` regions have been transferred."""
        self.wire.cut_at(after_transfers(copied), delivered=False)
        await site.do(verb, **fields)  # type: ignore[arg-type]  # the fields of a request
        await self.until(PairState.PSUE)

    async def take_over(self, site: Array, *, force: bool = False) -> None:
        await site.do(PairVerb.TAKEOVER, force=force)
        await self.quiet()


def after_transfers(count: int) -> Callable[[Frame], bool]:
    left = iter(range(count))
    return lambda frame: frame.type in (FrameType.WRITE, FrameType.READ) and next(left, None) is None


def both(state: ImageState | None) -> dict[str, ImageState | None]:
    return dict.fromkeys(PAIRS, state)


@pytest.fixture
async def sites() -> AsyncIterator[Sites]:
    """A split group, with "old" at B and "new" at A."""
    sites = Sites(dict.fromkeys(PAIRS, False))
    await sites.start()
    await sites.mirror()
    await fill(sites.a, "old")
    await sites.a.do(PairVerb.SPLIT)
    await fill(sites.a, "new")
    yield sites
    await sites.stop()


@pytest.fixture
async def interrupted(sites: Sites) -> Sites:
    """The group after the loss of the link during its resync to B."""
    await sites.interrupt(sites.a, PairVerb.RESYNC)
    assert contents(sites.b) == {"old", "new"}
    return sites


async def test_first_copy_takes_no_image_and_pair_releases_that_of_a_resync(sites: Sites) -> None:
    assert not any(each.image for member in sites.b.members.values() for each in member.disk.records)
    await sites.a.do(PairVerb.RESYNC)
    assert (image_states(sites.a), image_states(sites.b)) == (both(None), both(ImageState.RESTORABLE))
    assert {(each.number, each.kind) for each in sites.b.catalog.records.values()} == {(1, SnapshotKind.RESYNC)}
    await sites.until(PairState.PAIR)
    assert (image_states(sites.b), snapshot_numbers(sites.b)) == (both(None), set())
    assert not any(each.disk.side_files.files for each in sites.b.members.values())


async def test_target_that_grows_during_the_creation_of_its_image_keeps_the_image(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the resync would run without an image."""
    chain = sites.b.snapshots.get_snapshots("data")
    volume = sites.b.members["data"].disk.volume
    prepare = chain.prepare

    async def grow_and_prepare(record: SnapshotRecord, *, is_replacement: bool) -> None:
        await volume.grow(volume.size_bytes + REGION_BYTES)
        await prepare(record)

    monkeypatch.setattr(chain, "prepare", grow_and_prepare)
    await sites.interrupt(sites.a, PairVerb.RESYNC)
    await sites.take_over(sites.b)
    assert contents(sites.b) == {"old"}


@pytest.mark.parametrize("is_for_group", [True, False])
async def test_takeover_restores_the_whole_group_under_new_wwids(interrupted: Sites, is_for_group: bool) -> None:
    b = interrupted.b
    wwids = {member.replica.wwid for member in b.members.values()}
    await (b if is_for_group else b.members["log"]).do(PairVerb.TAKEOVER)
    await interrupted.quiet()
    assert contents(b) == {"old"}
    assert wwids.isdisjoint(member.replica.wwid for member in b.members.values())
    assert (image_states(b), snapshot_numbers(b)) == (both(None), set())
    await fill(b, "later")


async def test_incomplete_takeover_keeps_the_mixed_data(interrupted: Sites) -> None:
    await interrupted.take_over(interrupted.b, force=True)
    assert contents(interrupted.b) == {"old", "new"}
    assert (image_states(interrupted.b), snapshot_numbers(interrupted.b)) == (both(None), set())


@pytest.mark.parametrize(("good", "expected"), [(Side.P_VOL, "old"), (Side.S_VOL, "new")])
async def test_returning_source_is_a_split_brain_although_its_bitmap_is_clean(
    sites: Sites, good: Side, expected: str
) -> None:
    is_last = iter((False, True))  # B gets PAIR for one of the pairs
    sites.wire.cut_at(
        lambda frame: frame.type is FrameType.STATE and frame.pair_state == PairState.PAIR and next(is_last),
        delivered=False,
    )
    await sites.a.do(PairVerb.RESYNC)
    await sites.until(PairState.PSUE)
    assert not any(member.replica.dirty.bitmap for member in sites.a.members.values())
    await sites.take_over(sites.b)
    sites.b.enable_auto_resync(no_delay)
    await sites.connect()
    statuses = [member.control.status() for site in (sites.a, sites.b) for member in site.members.values()]
    assert all(StatusFlag.SPLIT_BRAIN in each.flags and each.state is PairState.PSUE for each in statuses)
    await sites.b.do(PairVerb.RECOVER, good_side=good)
    assert image_states(sites.a if good is Side.P_VOL else sites.b) == both(ImageState.RESTORABLE)
    await sites.until(PairState.PAIR)
    assert contents(sites.a) == contents(sites.b) == {expected}


async def test_restarted_resync_keeps_the_first_image(interrupted: Sites) -> None:
    first_images = snapshot_numbers(interrupted.b)
    await interrupted.b.restart()
    await fill(interrupted.a, "newer")
    await interrupted.connect()
    await interrupted.interrupt(interrupted.a, PairVerb.RECOVER, good_side=Side.P_VOL)
    assert "newer" in contents(interrupted.b)
    assert snapshot_numbers(interrupted.b) == first_images
    await interrupted.take_over(interrupted.b)
    assert contents(interrupted.b) == {"old"}


async def test_p_vol_that_fetches_is_restored(sites: Sites) -> None:
    await sites.interrupt(sites.b, PairVerb.SWAP_RESYNC)
    assert contents(sites.b) == {"old", "new"}
    assert sites.b.states == {(PairRole.P_VOL, PairState.PSUE)}
    await sites.take_over(sites.b)
    assert contents(sites.b) == {"old"}
    await sites.connect()
    await sites.b.do(PairVerb.RECOVER, good_side=Side.P_VOL)
    await sites.until(PairState.PAIR)
    assert contents(sites.a) == {"old"}


async def test_pairs_that_are_resynced_one_by_one_share_one_image(sites: Sites) -> None:
    await sites.a.members["data"].do(PairVerb.RESYNC)
    await sites.quiet()
    assert image_states(sites.b) == both(ImageState.KEPT)
    sites.wire.cut_at(after_transfers(2), delivered=False)
    await sites.a.members["log"].do(PairVerb.RESYNC)
    await sites.until(PairState.PSUE)
    await sites.take_over(sites.b)
    assert contents(sites.b) == {"old"}


async def test_kept_image_is_replaced_if_its_replica_has_reached_pair_since(sites: Sites) -> None:
    data = sites.a.members["data"]
    await data.do(PairVerb.RESYNC)
    await sites.quiet()
    await data.do(PairVerb.SPLIT)
    await data.write(0, "newer")
    sites.wire.cut_at(after_transfers(0), delivered=False)
    await data.do(PairVerb.RESYNC)
    await sites.quiet()
    assert image_states(sites.b) == {"data": ImageState.RESTORABLE, "log": None}
    await sites.b.members["data"].do(PairVerb.TAKEOVER)
    await sites.quiet()
    assert await sites.b.members["data"].read(0) == "new"


async def test_replica_that_is_taken_over_to_serve_hosts_leaves_the_image(sites: Sites) -> None:
    await sites.a.members["data"].do(PairVerb.RESYNC)
    await sites.quiet()
    sites.wire.cut()
    await sites.quiet()
    await sites.b.members["data"].do(PairVerb.TAKEOVER)
    await sites.quiet()
    assert await sites.b.members["data"].read(0) == "new"
    assert image_states(sites.b) == {"data": None, "log": ImageState.KEPT}
    assert list(sites.b.catalog.records) == [(1, "log")]


@pytest.mark.parametrize("is_whole_group", [True, False])
async def test_unfinished_copy_of_quorum_volume_rolls_back_all_data_volumes_or_none(
    monkeypatch: pytest.MonkeyPatch, is_whole_group: bool
) -> None:
    """A takeover that restores "log" must also restore "data", which the claim does not have to swap."""
    run = CopyTask.run

    async def stall_quorum(task: CopyTask) -> bool:
        if task._replica.identity.is_quorum:
            await asyncio.Event().wait()
        return await run(task)

    async with Sites({"data": False, "log": False, "quorum": True}) as sites:
        data, log, quorum = sites.b.members.values()
        await sites.mirror()
        for pair in PAIRS:
            await sites.a.members[pair].write(0, "old")
        if not is_whole_group:
            await data.do(PairVerb.SPLIT)
            await data.do(PairVerb.SWAP_RESYNC)
            await sites.until(PairState.PAIR)
        for member in (quorum, log, data) if is_whole_group else (quorum, log):
            await member.do(PairVerb.SPLIT)  # a win copies only the pairs that are not mirroring
        monkeypatch.setattr(CopyTask, "run", stall_quorum)
        await quorum.claim()
        await sites.quiet()
        assert [each.replica.state for each in (data, log, quorum)] == [PairState.PAIR, PairState.PAIR, PairState.COPY]
        for member in (log, data):
            await member.write(0, "new")
        await sites.disconnect()
        await quorum.do(PairVerb.TAKEOVER)
        await sites.quiet()
        assert quorum.replica.record.has_restored(sites.b.serial)
        assert {data.stored(0), log.stored(0)} == {"old" if is_whole_group else "new"}


async def test_snapshot_from_a_crash_before_the_commit_is_deleted(sites: Sites) -> None:
    request = asyncio.create_task(refusal(sites.a.do(PairVerb.RESYNC)))
    await wait_until(lambda: sites.b.catalog.records, what="the snapshot", interval=0)
    sites.b.state_dir.running.clear()
    await sites.quiet()
    assert snapshot_numbers(sites.b) == {1} and not any(each.disk.record.image for each in sites.b.members.values())
    await sites.b.crash()
    sites.b.state_dir.running.set()
    await sites.b.start()
    assert await request is Refusal.NO_VOTE
    await sites.quiet()
    assert snapshot_numbers(sites.b) == set()


@pytest.mark.parametrize("is_full_at_first", [True, False])
async def test_resync_continues_without_space_and_takes_no_second_image(sites: Sites, is_full_at_first: bool) -> None:
    files = sites.b.members["log"].disk.side_files
    files.is_full = is_full_at_first
    sites.wire.cut_at(after_transfers(9), delivered=False)
    await sites.a.do(PairVerb.RESYNC)
    files.is_full = True
    await sites.until(PairState.PSUE)
    files.is_full = False
    await sites.b.restart()
    image = sites.b.members["data"].control.status().image
    assert image is not None and image.state is ImageState.DROPPED and "the disk is full" in image.problem
    assert await refusal(sites.b.do(PairVerb.TAKEOVER)) is Refusal.STALE
    await sites.connect()
    await sites.a.do(PairVerb.RECOVER, good_side=Side.P_VOL)
    assert (image_states(sites.b), snapshot_numbers(sites.b)) == (both(ImageState.DROPPED), set())
    await sites.until(PairState.PAIR)
    assert (image_states(sites.b), contents(sites.b)) == (both(None), {"new"})


async def test_commit_does_not_wait_for_a_stalled_side_file(sites: Sites, monkeypatch: pytest.MonkeyPatch) -> None:
    resumed = asyncio.Event()
    monkeypatch.setattr(sites.b.members["log"].disk.side_files, "check_space", lambda _: resumed.wait())
    sites.b.times_out.set()
    await sites.a.do(PairVerb.RESYNC)
    assert image_states(sites.b) == both(ImageState.DROPPED)
    await sites.until(PairState.PAIR)
    resumed.set()
    await sites.quiet()
    assert snapshot_numbers(sites.b) == set()


async def test_image_of_a_disk_that_has_lost_writes_is_dropped(interrupted: Sites) -> None:
    b = interrupted.b
    await record_changes.save_lost_writes(b.members["log"].replica, [b.serial])
    assert await refusal(b.do(PairVerb.TAKEOVER)) is Refusal.STALE
    await interrupted.quiet()
    assert (image_states(b), snapshot_numbers(b)) == (both(ImageState.DROPPED), set())


async def test_restore_keeps_hosts_and_resyncs_out_and_resumes_after_a_crash(interrupted: Sites) -> None:
    b = interrupted.b
    data = interrupted.b.members["data"]
    data.disk.volume.hold("write")
    await interrupted.take_over(b)
    assert data.disk.volume.held("write") and any(map(any, data.disk.pages.values()))
    await b.restart()
    await interrupted.connect()
    assert image_states(b) == both(ImageState.RESTORING)
    assert all(each.chain.is_pinned for each in b.snapshots.volumes.values())
    for member in b.members.values():
        assert not member.control.allows_all_access and describe_inconsistency(member.replica)
        with pytest.raises(NotReady):
            await member.read(0)
    assert await refusal(b.do(PairVerb.RECOVER, good_side=Side.S_VOL, force=True)) is Refusal.RESTORING
    data.disk.volume.release("write")
    await interrupted.quiet()
    assert contents(b) == {"old"}
    assert await data.read(0) == "old"
    assert not any(each.chain.is_pinned for each in b.snapshots.volumes.values())


async def test_failed_restore_is_repeated_by_another_takeover(interrupted: Sites) -> None:
    b = interrupted.b
    data = interrupted.b.members["data"]
    data.disk.volume.fail("write")
    await interrupted.take_over(b)
    assert image_states(b) == both(ImageState.RESTORE_FAILED)
    assert await refusal(b.do(PairVerb.DELETE)) is Refusal.RESTORING
    data.disk.volume.repair()
    await interrupted.take_over(b)
    assert (contents(b), await data.read(0)) == ({"old"}, "old")


async def test_damaged_image_changes_no_volume_and_needs_incomplete(interrupted: Sites) -> None:
    b = interrupted.b
    file = interrupted.b.members["log"].disk.side_files.files[1]
    await file.write(2 * REGION_BYTES, b"damage".ljust(BLOCK))
    await interrupted.take_over(b)
    assert (image_states(b), contents(b)) == (both(ImageState.LOST), {"old", "new"})
    assert b.members["data"].stored(0) == "new"
    assert await refusal(b.do(PairVerb.TAKEOVER)) is Refusal.STALE
    await interrupted.take_over(b, force=True)
    assert await b.members["data"].read(0) == "new"


async def test_health_suggests_incomplete_only_without_an_image(interrupted: Sites) -> None:
    data = interrupted.b.members["data"]
    assert f"pairvol pair takeover {GROUP}" in suggested_commands(data.control.status())
    text = health_text(data.control.status())
    assert "a forced takeover would restore it" in text and "--incomplete" not in text
    await interrupted.b.snapshots.invalidate("log", "no space")
    assert f"pairvol pair takeover {GROUP} --incomplete" in suggested_commands(data.control.status())
    assert "was dropped; volume log: no space" in health_text(data.control.status())


@pytest.mark.parametrize("is_broken", [False, True])
async def test_cli_waits_for_the_restore_and_reports_its_result(
    interrupted: Sites, monkeypatch: pytest.MonkeyPatch, is_broken: bool
) -> None:
    b = interrupted.b
    volume = interrupted.b.members["log"].disk.volume
    lines: list[str] = []

    async def find_pairs(*_: object) -> list[PairUnit]:
        return [PairUnit(0, member.control.status()) for member in b.members.values()]

    def report(progress: Progress) -> None:
        lines.append(format_progress(progress))
        volume.release("write")

    monkeypatch.setattr(steps, "POLL_SECONDS", 0)
    before = await find_pairs()
    if is_broken:
        volume.fail("write")
    volume.hold("write")
    await interrupted.take_over(b)
    exit_code = await steps.wait_for_restore(Mock(find=find_pairs), before[:1], Reporter("takeover", report))
    assert re.match(r"restoring the resync image of [\w, ]+: [1-9]\d%, ", lines[0])
    assert exit_code == (EX_VOLCUR if is_broken else OK)
    assert ("cannot restore the resync image: EIO" if is_broken else "reattach the hosts") in lines[-1]


async def test_user_snapshot_is_refused_only_for_the_target_of_the_copy(interrupted: Sites) -> None:
    assert not describe_inconsistency(interrupted.a.members["data"].replica)
    assert "target of a copy" in describe_inconsistency(interrupted.b.members["data"].replica)


async def test_image_survives_the_encoding_of_the_status(interrupted: Sites) -> None:
    status = interrupted.b.members["data"].control.status()
    assert status.image is not None and status.image.created_at == 1000 and status.image.used_bytes >= REGION_BYTES
    assert PairStatus.decode(status.encode()) == status
    failed = replace(status, site="paris", image=ImageStatus(ImageState.RESTORE_FAILED, 1, 2, 3, 4, "EIO"))
    assert PairStatus.decode(failed.encode()) == failed


def time_out_images(site: Array, monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Stall the side files of ``site``. Return the list that receives the seconds for which a commit waits for them."""
    waits: list[float] = []

    async def time_out(task: object, seconds: float) -> None:
        waits.append(seconds)
        raise TimeoutError

    for files in (member.disk.side_files for member in site.members.values()):
        monkeypatch.setattr(files, "check_space", lambda _: asyncio.Event().wait())
    monkeypatch.setattr(site.group.replicas.images, "_wait_for", time_out)
    return waits


async def test_images_of_joining_pairs_share_one_timeout(sites: Sites, monkeypatch: pytest.MonkeyPatch) -> None:
    waits = time_out_images(sites.b, monkeypatch)
    monkeypatch.setattr(Replica, "is_member", property(lambda replica: replica.identity.serial == sites.a.serial))
    await sites.a.do(PairVerb.RESYNC)
    assert (waits, image_states(sites.b)) == ([RESYNC_IMAGE_TIMEOUT_SECONDS], both(ImageState.DROPPED))


async def test_slow_image_leaves_time_for_the_reserve_of_a_quorum_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    sites = Sites({"quorum": True})
    await sites.start()
    await sites.suspend()
    waits = time_out_images(sites.b, monkeypatch)
    await sites.a.members["quorum"].claim()
    await sites.stop()
    assert 0 < sum(waits) < COMMIT_TIMEOUT_SECONDS / 2


def list_unmaps(sites: Sites) -> list[int]:
    """Return the lengths in regions of the unmaps that have crossed the link, except for those of one region."""
    unmaps = [each for each in sites.wire.delivered if each.type is FrameType.WRITE and each.flags & WriteFlag.ZEROS]
    return [each.length_bytes // REGION_BYTES for each in unmaps if each.length_bytes > REGION_BYTES]


def make_unmap(sites: Sites) -> ScsiTask:
    """Return a host's UNMAP of the first 12 regions of the P-VOL "data"."""
    request = build_command("UNMAP", lba=0, blocks=12 * REGION_BYTES // BLOCK)
    return host(sites.a.members["data"], "trim", 0).task(request.cdb, request.data_out)


async def unmap_all(sites: Sites) -> list[int]:
    sites.wire.delivered.clear()
    outcome = await sites.a.members["data"].server.execute(make_unmap(sites))
    assert outcome.status == ScsiStatus.GOOD
    return list_unmaps(sites)


@pytest.fixture
def short_unmaps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(provisioning, "UNMAP_PIECE_BYTES", 5 * REGION_BYTES)


async def test_large_unmap_during_a_resync_is_mirrored_in_pieces(
    short_unmaps: None, sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    resumed = asyncio.Event()
    monkeypatch.setattr(CopyControl, "wait_for_throttle", lambda *_: resumed.wait())
    await sites.a.do(PairVerb.RESYNC)
    assert await unmap_all(sites) == [5, 5, 2]
    resumed.set()
    await sites.until(PairState.PAIR)
    await sites.quiet()
    assert await unmap_all(sites) == [5, 7]


@pytest.mark.parametrize("site", ["a", "b"])
async def test_large_unmap_is_mirrored_in_pieces_while_either_replica_has_a_snapshot(
    short_unmaps: None, sites: Sites, site: str
) -> None:
    await sites.a.do(PairVerb.RESYNC)
    await sites.until(PairState.PAIR)
    snapshots = {"a": sites.a, "b": sites.b}[site].snapshots
    number = await snapshots.create(["data"], "data", "nightly")
    assert await unmap_all(sites) == [5, 5, 2]
    await snapshots.delete(number)
    assert await unmap_all(sites) == [5, 7]


async def test_aborted_unmap_does_not_erase_a_later_write(short_unmaps: None, sites: Sites) -> None:
    await sites.a.do(PairVerb.RESYNC)
    await sites.until(PairState.PAIR)
    data = sites.a.members["data"]
    task = make_unmap(sites)
    with sites.wire.delay_frames_from(sites.b.name):
        unmapping = asyncio.create_task(data.server.execute(task))
        await sites.quiet()
        task.is_aborted = True
        writing = asyncio.create_task(data.write(LBAS[-1], "later"))
        await sites.quiet()
    await asyncio.gather(unmapping, writing)
    assert [site.members["data"].stored(LBAS[-1]) for site in (sites.a, sites.b)] == ["later", "later"]


async def test_unmap_that_a_resync_interrupts_continues_in_pieces(short_unmaps: None, sites: Sites) -> None:
    data = sites.a.members["data"]
    assert not data.volume.is_unmap_slow(is_first_piece=False)
    async with sites.a.group.replicas.quiesce(["data"]):  # as the commit of a resync does
        assert data.volume.is_unmap_slow(is_first_piece=False)


async def test_empty_replacement_of_the_array_that_restored_is_rebuilt(interrupted: Sites) -> None:
    await interrupted.take_over(interrupted.b)
    await interrupted.connect()
    serials = interrupted.a.serial, interrupted.b.serial
    survivor = with_empty_peer(interrupted.a.members["data"].replica.record, serials, rebuild=False)
    adopted = commit_epoch(PairRecord(), survivor.committed)
    assert not carry_image(PairRecord(), adopted, serials[1], is_resynced_with_holder=False).is_restoring
