"""Two paths with one WWID never return different data with GOOD: after a split, a mismatch or a link loss."""

import asyncio
from dataclasses import replace

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import FenceLevel, PairState, PairVerb, Refusal
from storage_model.protocol.link_frames import FrameType
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut
from storage_model.standards.scsi_copy import THIS_UNIT_CSCD_ID, CopyRequest, Segment
from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import NotReady
from target.scsi.unit.task import CopyManagerTask
from tests.support.cdbs import TEST_UNIT_READY, read_cdb
from tests.support.scsi_codecs import encode_copy_request
from tests.support.two_sites.array import BLOCK, block
from tests.support.two_sites.hosts import execute, read, write
from tests.support.two_sites.pairs import Group, Pair, active_active_pair, refusal

pytestmark = pytest.mark.sample("one case")

GOOD = ScsiStatus.GOOD
NO_DATA = (2, 0x0400)
STANDBY = (2, 0x040B)
UNAVAILABLE = (2, 0x040C)
BAD_LBA = 2 * REGION_BYTES // BLOCK


async def send(site, cdb, data=b""):
    """Return the status of a command, or its sense key and code."""
    outcome = await execute(site, cdb, data)
    if outcome.status is not ScsiStatus.CHECK_CONDITION:
        return outcome.status
    sense = decode_sense(outcome.sense)
    return sense.sense_key, sense.asc_ascq


def compare_cdb(lba):
    return build_command("VERIFY(10)", lba=lba, blocks=1, bytchk=1).cdb


def read_fast(site, *lbas):
    """Return a future for a batch of reads on the fast path, or None if that path declines them."""
    assert all(site.volume.read_now(lba * BLOCK, BLOCK) is None for lba in lbas)
    result = asyncio.get_running_loop().create_future()
    return result if site.volume.submit_reads([(lba * BLOCK, BLOCK) for lba in lbas], result.set_result) else None


def fast_pair(fence=FenceLevel.NEVER):
    pair = Pair(fence, quorum=False)
    pair.enable_fast_path()
    return pair


async def find_mismatch(pair):
    assert await write(pair.a, 0, "equal")
    assert await write(pair.a, BAD_LBA, "good")
    await pair.b.disk.volume.write(BAD_LBA * BLOCK, block("rot"))
    pair.a.control.verify()
    await pair.quiet()
    assert pair.a.replica.record.mismatches


async def test_split_s_vol_rejects_reads_until_the_resync_also_after_a_restart():
    async with fast_pair() as pair:
        await pair.arm()
        assert await write(pair.a, 0, "new")

        for _ in range(2):
            assert await send(pair.b, read_cdb(0)) == NO_DATA
            assert await send(pair.b, compare_cdb(0), bytes(BLOCK)) == NO_DATA
            assert await send(pair.b, TEST_UNIT_READY) == UNAVAILABLE
            with pytest.raises(NotReady):  # a command that was admitted before the split
                await pair.b.volume.read(0, BLOCK)
            await pair.lose_power("b")

        await pair.a.do(PairVerb.RESYNC)
        await pair.until(PairState.PAIR)
        assert await read(pair.b, 0) == "new"


async def test_split_of_a_group_leaves_only_the_quorum_disk_readable():
    async with Group({"data": False, "quorum": True}) as group:
        await group.suspend()
        s_vols = [site for site in group.members if site.array is group.b]
        results = {site.replica.identity.name: await send(site, read_cdb(0)) for site in s_vols}
        assert results == {"data": NO_DATA, "quorum": GOOD}


@pytest.mark.parametrize(("options", "result"), [(PairOption.NONE, GOOD), (PairOption.S_VOL_UNREADABLE, NO_DATA)])
async def test_split_cdb_has_the_meaning_of_cci_by_default(options, result):
    async with fast_pair() as pair:
        await pair.mirror()
        assert await send(pair.b, PairControlOut(PairOut.SPLIT, options).encode()) is GOOD
        assert await send(pair.b, read_cdb(0)) == result


async def test_split_pair_changes_its_readability_without_losing_its_differences():
    async with fast_pair() as pair:
        await pair.mirror()
        assert await write(pair.a, 0, "old")
        await pair.split()
        assert await write(pair.a, 0, "new")
        assert await refusal(pair.b.do(PairVerb.SPLIT, s_vol_readable=True)) is Refusal.ALREADY_SUSPENDED

        await pair.b.do(PairVerb.SPLIT, s_vol_readable=True, force=True)
        assert await read(pair.b, 0) == "old"
        assert pair.b.replica.record.is_stale(pair.b.replica.identity.serial)
        await pair.a.do(PairVerb.SPLIT, force=True)
        assert await read(pair.b, 0) is None

        await pair.a.do(PairVerb.RESYNC)
        await pair.until(PairState.PAIR)
        assert await read(pair.b, 0) == "new"


async def test_s_vol_rejects_only_the_mismatch_until_the_repair():
    async with fast_pair() as pair:
        await pair.mirror()
        await find_mismatch(pair)

        assert await send(pair.b, read_cdb(BAD_LBA)) == STANDBY
        assert await send(pair.b, read_cdb(BAD_LBA - 1, 2)) == STANDBY
        assert await send(pair.b, compare_cdb(BAD_LBA), block("rot")) == STANDBY
        assert read_fast(pair.b, 0, BAD_LBA) is None
        extents = await pair.b.volume.block_status(0, pair.b.volume.size_bytes)
        assert sum(each.length_bytes for each in extents) == BAD_LBA * BLOCK

        assert list(map(bytes, await read_fast(pair.b, 0))) == [block("equal")]
        assert await read(pair.b, BAD_LBA - 1) == ""
        assert await send(pair.b, TEST_UNIT_READY) is GOOD
        assert await read(pair.a, BAD_LBA) == "good"

        await pair.split()
        await pair.a.do(PairVerb.RESYNC, is_repair=True)
        await pair.until(PairState.PAIR)
        assert await read(pair.b, BAD_LBA) == "good"


async def test_mismatch_is_rejected_before_the_s_vol_has_saved_it_and_after_its_restart():
    async with fast_pair() as pair:
        await pair.mirror()
        pair.b.state_dir.running.clear()
        await find_mismatch(pair)
        assert not pair.b.replica.record.mismatches
        assert await send(pair.b, read_cdb(BAD_LBA)) == STANDBY

        pair.b.state_dir.running.set()
        await pair.quiet()
        await pair.b.crash()
        await pair.b.start()
        await pair.connect()
        await pair.recover()
        assert await send(pair.b, read_cdb(BAD_LBA)) == STANDBY


async def test_survivor_serves_its_version_of_a_mismatch():
    async with fast_pair() as pair:
        await pair.mirror()
        await find_mismatch(pair)
        await pair.disconnect()
        await pair.b.do(PairVerb.TAKEOVER)

        assert await read(pair.b, BAD_LBA) == "rot"
        assert pair.b.control.status().mismatches


async def test_active_active_s_vol_reads_a_mismatch_from_the_p_vol():
    async with active_active_pair() as pair:
        await find_mismatch(pair)
        assert await read(pair.b, BAD_LBA) == "good"
        assert await send(pair.b, compare_cdb(BAD_LBA), block("good")) is GOOD
        assert read_fast(pair.b, BAD_LBA) is None


async def test_extended_copy_at_an_active_active_s_vol_copies_the_p_vols_version_of_a_mismatch():
    async with active_active_pair() as pair:
        await find_mismatch(pair)
        segment = Segment(THIS_UNIT_CSCD_ID, THIS_UNIT_CSCD_ID, 1, BAD_LBA, 0)
        parameters = encode_copy_request(CopyRequest([], [segment]))
        assert await send(pair.b, b"\x83" + bytes(9) + len(parameters).to_bytes(4) + bytes(2), parameters) is GOOD
        assert [await read(site, 0) for site in (pair.a, pair.b)] == ["good", "good"]


async def test_mismatch_of_an_active_passive_s_vol_is_no_source_for_the_copy_manager():
    async with fast_pair() as pair:
        await pair.mirror()
        await find_mismatch(pair)
        site = pair.b
        equal, differing = [
            await site.server.execute(CopyManagerTask(site.nexus(), site.lu.lun, -1, read_cdb(lba), b"", BLOCK))
            for lba in (0, BAD_LBA)
        ]
        assert (equal.status, bytes(equal.data_in)) == (GOOD, block("equal"))
        sense = decode_sense(differing.sense)
        assert (sense.sense_key, sense.asc_ascq) == STANDBY


@pytest.mark.parametrize("is_fast", [False, True])
async def test_s_vol_returns_no_stale_data_before_it_notices_the_suspension(is_fast):
    async with fast_pair() as pair:
        await pair.mirror()
        await pair.a.replica.group.suspend(pair.a.replica, "the link went down at this array first")
        await pair.a.replica.save(lambda record: replace(record, ahead=(pair.a.replica.identity.serial,)))
        assert await write(pair.a, 0, "new")
        assert pair.b.replica.state is PairState.PAIR

        if is_fast:
            assert isinstance(await read_fast(pair.b, 0), NotReady)
        else:
            assert await send(pair.b, read_cdb(0)) == NO_DATA


@pytest.mark.parametrize("fence", FenceLevel)
async def test_confirmation_at_a_fence_level_neither_waits_for_writes_nor_makes_them_yield(fence):
    async with fast_pair(fence) as pair:
        await pair.mirror()
        held = await pair.a.replica.range_lock.acquire(0, BLOCK)
        assert await read(pair.b, 0) == ""
        pair.a.replica.range_lock.release(held)
        assert await read(pair.a, 0) == ""

        (confirm,) = (frame for frame in pair.wire.delivered if frame.type is FrameType.CONFIRM)
        assert (confirm.length_bytes, len(confirm.payload)) == (0, 0)
        assert pair.b.replica.state is PairState.PAIR
