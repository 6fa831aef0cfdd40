"""While a replica has a snapshot, a discard skips the pieces that are holes at both replicas."""

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, PropertyMock, patch

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairState, PairVerb
from storage_model.protocol import forward_frames
from storage_model.protocol.link_frames import Frame
from storage_model.standards.scsi_pages import unmap_parameter_list
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import MediumFailure
from target.replication.control.control import PairControl
from target.replication.data_path import holes
from target.replication.data_path.paired_volume import PairedVolume
from target.scsi.commands import provisioning
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.task_set import abort
from target.snapshots.snapshot_volume import SnapshotVolume
from tests.support.two_sites.array import BLOCK, REGIONS, Site
from tests.support.two_sites.pairs import Pair, active_active_pair
from tests.support.two_sites.reserving_hosts import host

pytestmark = pytest.mark.sample("one case")

REGION_BLOCKS = REGION_BYTES // BLOCK
BLOCKS = REGIONS * REGION_BLOCKS
ALL = list(range(REGIONS))
UNMAP = build_command("UNMAP", parameter_list_length=24).cdb, unmap_parameter_list([(0, BLOCKS)])
SCATTERED = unmap_parameter_list([(BLOCKS - 1 - 2 * number, 1) for number in reversed(range(20))])
SCATTERED_UNMAP = build_command("UNMAP", parameter_list_length=len(SCATTERED)).cdb, SCATTERED
WRITE_SAME = build_command("WRITE SAME(16)", blocks=BLOCKS, unmap=True).cdb, bytes(BLOCK)


@pytest.fixture(autouse=True)
def unmapped(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The regions that discards have not skipped. A piece is one region."""
    regions: list[int] = []
    unmap = PairedVolume.unmap

    async def record(volume: PairedVolume, offset_bytes: int, length_bytes: int) -> None:
        regions.extend(range(offset_bytes // REGION_BYTES, (offset_bytes + length_bytes) // REGION_BYTES))
        await unmap(volume, offset_bytes, length_bytes)

    monkeypatch.setattr(PairedVolume, "unmap", record)
    for module in (provisioning, forward_frames):
        monkeypatch.setattr(module, "UNMAP_PIECE_BYTES", REGION_BYTES)
    return regions


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    async with Pair(quorum=False) as pair:
        await pair.mirror()
        yield pair


async def take_snapshot(site: Site) -> int:
    name = site.identity.volume_name
    return await site.array.snapshots.create([name], name, "nightly")


async def discard(site: Site, command: tuple[bytes, bytes] = UNMAP) -> int:
    return (await site.server.execute(host(site, "trim", 0).task(*command))).status


def is_empty(pair: Pair) -> bool:
    return not any(pair.a.disk.volume.contents() + pair.b.disk.volume.contents())


@pytest.mark.parametrize("command", [UNMAP, WRITE_SAME], ids=["UNMAP", "WRITE SAME"])
@pytest.mark.parametrize("site", "ab")
async def test_only_data_is_unmapped(unmapped: list[int], site: str, command: tuple[bytes, bytes]) -> None:
    async with active_active_pair() as pair:
        await pair.a.write(3 * REGION_BLOCKS + 1, "island")
        await take_snapshot(pair.a)
        assert await discard(getattr(pair, site), command) == ScsiStatus.GOOD
        assert unmapped == [3] and is_empty(pair)


@pytest.mark.parametrize("site", "ab")
async def test_hole_at_one_replica_only_is_unmapped(pair: Pair, unmapped: list[int], site: str) -> None:
    await getattr(pair, site).disk.volume.write(3 * REGION_BYTES, b"x" * BLOCK)
    await take_snapshot(pair.a)
    await discard(pair.a)
    assert unmapped == [3] and is_empty(pair)


async def test_unpaired_volume_skips_holes(unmapped: list[int]) -> None:
    async with Pair(quorum=False) as pair:
        await pair.a.write(3 * REGION_BLOCKS, "island")
        await take_snapshot(pair.a)
        await discard(pair.a)
        assert unmapped == [3] and is_empty(pair)


async def test_unpaired_volume_skips_a_hole_only_once_it_is_durable() -> None:
    async with Pair(quorum=False) as pair:
        disk = pair.a.disk.volume
        await pair.a.write(0, "old")
        await disk.unmap(0, REGION_BYTES)  # of a command that still waits for its flush
        pieces = [(0, REGION_BYTES)]
        assert await pair.a.volume.skip_holes(pieces) == pieces
        disk.power_cut()
        assert is_empty(pair)


async def test_volume_without_a_pair_reports_the_pieces_without_data(pair: Pair) -> None:
    await pair.a.write(REGION_BLOCKS + 1, "island")
    await take_snapshot(pair.a)
    volume = pair.a.array.snapshots.volumes[pair.a.identity.volume_name]
    pieces = [(region * REGION_BYTES, (region + 1) * REGION_BYTES) for region in range(3)]
    assert await volume.skip_holes(pieces) == pieces[::2]


async def test_holes_are_skipped_only_while_the_peer_has_its_snapshot(pair: Pair, unmapped: list[int]) -> None:
    number = await take_snapshot(pair.b)
    await discard(pair.a)
    await discard(pair.a)
    assert unmapped == [0]  # its reply has shown the snapshot

    await pair.b.array.snapshots.delete(number)
    await discard(pair.a)
    assert unmapped == [0, *ALL]


async def test_peer_with_a_snapshot_that_its_holes_did_not_report_still_gets_short_unmaps(pair: Pair) -> None:
    await take_snapshot(pair.b)
    volume = pair.b.replica.volume
    with (
        # as if the snapshot were taken after that reply
        patch.object(holes, "Frame", lambda kind, **fields: Frame(kind, **fields | {"offset_bytes": 0})),
        patch.object(volume, "unmap", wraps=volume.unmap) as unmap,
    ):
        await discard(pair.a)
    assert [call.args for call in unmap.await_args_list] == [(region * REGION_BYTES, REGION_BYTES) for region in ALL]


async def test_resync_applies_a_discard_that_a_suspended_pair_has_skipped(pair: Pair, unmapped: list[int]) -> None:
    await take_snapshot(pair.a)
    await pair.split()
    await pair.b.disk.volume.write(3 * REGION_BYTES, b"x" * BLOCK)
    assert await discard(pair.a) == ScsiStatus.GOOD
    assert not unmapped and pair.a.identity.serial in pair.a.replica.record.ahead

    await pair.a.do(PairVerb.RESYNC)
    await pair.until(PairState.PAIR)
    assert is_empty(pair)


async def test_discard_waits_for_a_write_in_flight(pair: Pair) -> None:
    await take_snapshot(pair.a)
    pair.a.disk.volume.hold("write")
    writing = asyncio.create_task(pair.a.write(0, "earlier"))
    await pair.a.disk.volume.until_held("write")
    discarding = asyncio.create_task(discard(pair.a))
    await pair.quiet()
    pair.a.disk.volume.release()
    await asyncio.gather(writing, discarding)
    assert is_empty(pair)


async def test_piece_that_was_zeroed_after_the_snapshot_is_unmapped(pair: Pair, unmapped: list[int]) -> None:
    await take_snapshot(pair.a)
    await pair.a.volume.write_zeros(0, REGION_BYTES)
    for site in (pair.a, pair.b):
        await site.disk.volume.unmap(0, REGION_BYTES)  # a file reports an unwritten extent as a hole
    await discard(pair.a)
    assert unmapped == [0]


async def test_nothing_is_skipped_after_lost_writes(pair: Pair, unmapped: list[int]) -> None:
    await take_snapshot(pair.a)
    with patch.object(SnapshotVolume, "has_lost_writes", True):
        await discard(pair.a)
    assert unmapped == ALL


async def test_failed_query_at_the_peer_does_not_suspend_the_pair(pair: Pair, unmapped: list[int]) -> None:
    await take_snapshot(pair.a)
    with patch.object(pair.b.replica.volume, "block_status", AsyncMock(side_effect=MediumFailure("EIO"))):
        assert await discard(pair.a) == ScsiStatus.GOOD
    assert unmapped == ALL and pair.a.replica.state is PairState.PAIR


@pytest.mark.parametrize("command", [UNMAP, SCATTERED_UNMAP], ids=["one range", "many ranges"])
async def test_retry_does_not_overtake_an_original_that_skips_nothing(pair: Pair, command: tuple[bytes, bytes]) -> None:
    await take_snapshot(pair.a)
    pair.b.disk.volume.hold("unmap")
    with patch.object(PairedVolume, "skip_holes", AsyncMock(return_value=())):
        original = asyncio.create_task(discard(pair.a, command))
        await pair.b.disk.volume.until_held("unmap")
    pair.b.disk.volume.release()

    await discard(pair.a, command)
    await pair.a.write(BLOCKS - 1, "later")
    await original
    assert pair.a.stored(BLOCKS - 1) == "later"


async def test_abort_ends_all_waiting_ranges_of_a_retry(pair: Pair) -> None:
    pair.b.disk.volume.hold("unmap")
    original = asyncio.create_task(discard(pair.a, SCATTERED_UNMAP))
    await pair.quiet()
    task = host(pair.a, "trim", 1).task(*SCATTERED_UNMAP)
    retry = asyncio.create_task(pair.a.server.execute(task))
    await pair.quiet()
    assert not retry.done()

    abort([task])
    await pair.quiet()
    assert retry.done()
    pair.b.disk.volume.release()
    assert await original == ScsiStatus.GOOD


async def test_ranges_do_not_start_if_the_pair_has_changed_since_their_admission(pair: Pair) -> None:
    epoch = PropertyMock(return_value=pair.a.replica.record.committed.epoch)
    gather_all = provisioning.gather_all

    async def change_and_gather(ranges):
        epoch.return_value += 1
        await gather_all(ranges)

    with (
        patch.object(LogicalUnit, "pair_epoch", epoch),
        patch.object(PairControl, "is_write_still_valid", return_value=False),
        patch.object(provisioning, "gather_all", change_and_gather),
    ):
        assert await discard(pair.a, SCATTERED_UNMAP) == ScsiStatus.CHECK_CONDITION
    assert not pair.a.disk.volume.calls_of("unmap")
