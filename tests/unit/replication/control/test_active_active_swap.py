"""A planned takeover of an active/active pair is one epoch in PAIR, so any fault leaves one array serving."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.states import PairRole, PairState, PairVerb, Refusal
from storage_model.protocol.link_frames import FrameType
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import MediumFailure
from target.management.pair_control.takeover import TakeoverMethod, plan_takeover
from target.replication.replica import failover_state, local_disk, record_changes
from target.scsi.unit.task import ScsiTask
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import SYNCHRONIZE_CACHE, TEST_UNIT_READY, read_cdb, write_cdb
from tests.support.plain_write import execute_batched
from tests.support.two_sites.array import BLOCK, Site, block
from tests.support.two_sites.hosts import execute, read, write_with_retry
from tests.support.two_sites.link import answers_proposal, is_type
from tests.support.two_sites.pairs import ActiveActive, Group, active_active_pair, refusal
from tests.support.virtual_time import until_idle

pytestmark = pytest.mark.sample("one case")


@pytest.fixture
async def pair() -> AsyncIterator[ActiveActive]:
    async with active_active_pair() as pair:
        await write_with_retry(pair, pair.a, 1, "old")
        yield pair


async def test_swap_stays_in_pair_and_keeps_the_arbiter(pair: ActiveActive) -> None:
    before = pair.a.replica.record.committed
    saves = len(pair.a.disk.records)
    assert plan_takeover(pair.b.control.status(), force=False).method is TakeoverMethod.SWAP
    writes = asyncio.gather(write_with_retry(pair, pair.a, 2, "at a"), write_with_retry(pair, pair.b, 3, "at b"))
    assert await pair.b.do(PairVerb.SWAP_RESYNC) == before.epoch + 1
    await writes
    assert (pair.a.replica.role, pair.b.replica.role) == (PairRole.S_VOL, PairRole.P_VOL)
    assert {(each.state, each.committed.arbiter) for each in pair.a.disk.records[saves:]} == {
        (PairState.PAIR, before.arbiter)
    }
    for site in (pair.a, pair.b):
        assert [await read(site, lba) for lba in (1, 2, 3)] == ["old", "at a", "at b"]


def _list_commands(lba: int) -> list[tuple[bytes, bytes]]:
    """Return one command of each kind for the block ``lba``, with its Data-Out."""
    return [
        (write_cdb(lba), block("x")),
        (read_cdb(lba), b""),
        (SYNCHRONIZE_CACHE, b""),
        (build_command("COMPARE AND WRITE", lba=lba, blocks=1).cdb, block("x") + block("y")),
        (build_command("WRITE SAME(10)", lba=lba, blocks=1).cdb, block("z")),
        (TEST_UNIT_READY, b""),
    ]


@pytest.mark.parametrize("has_fast_path", [False, True])
async def test_swaps_of_a_group_fail_no_command_at_either_site(has_fast_path: bool) -> None:
    sites = Group({"data": False, "log": False}, active_active=True)
    if has_fast_path:
        sites.enable_fast_path()
    failures: list[tuple[str, str, ScsiStatus, str]] = []
    swapped = asyncio.Event()

    async def use(site: Site, lba: int) -> None:
        while not swapped.is_set():
            for cdb, data in _list_commands(lba):
                task = ScsiTask(site.nexus(), site.lu.lun, lba, cdb, data, BLOCK)
                outcome = await asyncio.create_task(
                    execute_batched(site.server, task) if lba == 0 else site.server.execute(task)
                )
                if outcome.status is not ScsiStatus.GOOD:
                    failures.append((site.name, cdb.hex(), outcome.status, outcome.sense.hex()))

    async with sites:
        await sites.mirror()
        hosts = [
            asyncio.create_task(use(site, lba))
            for site in sites.members
            for lba in (range(4) if site.name == "a" else range(4, 8))
        ]
        for turns, array in enumerate([sites.b, sites.a] * 8):
            for _ in range(turns):
                await asyncio.sleep(0)
            await array.members["data"].do(PairVerb.SWAP_RESYNC)
            sites.check_p_vols(array)
        swapped.set()
        await asyncio.gather(*hosts)
    assert failures == []


async def test_hold_ends_after_its_time_limit_if_the_swap_hangs(pair: ActiveActive) -> None:
    pair.a.state_dir.running.clear()
    swap = asyncio.create_task(refusal(pair.b.do(PairVerb.SWAP_RESYNC)))
    await until_idle()
    inquiry = asyncio.create_task(execute(pair.a, build_command("INQUIRY", read=36).cdb))
    await until_idle()
    assert not inquiry.done()
    pair.a.times_out.set()
    assert (await inquiry).status is ScsiStatus.GOOD
    assert await swap is Refusal.NO_VOTE


@pytest.mark.parametrize("winner", ["a", "b"])
@pytest.mark.parametrize("lost", ["proposal", "vote"])
async def test_link_loss_during_swap_leaves_the_winner_serving(pair: ActiveActive, lost: str, winner: str) -> None:
    survivor, loser = (pair.a, pair.b) if winner == "a" else (pair.b, pair.a)
    pair.wire.cut_at(is_type(FrameType.PROPOSE) if lost == "proposal" else answers_proposal(pair.wire), delivered=False)
    pair.witness.set_reachable_from(survivor)
    assert await refusal(pair.b.do(PairVerb.SWAP_RESYNC)) is Refusal.NO_VOTE
    await wait_until(lambda: failover_state.is_standalone(survivor.replica), what="a takeover")
    await write_with_retry(pair, survivor, 1, "new")
    pair.witness.set_reachable_from(pair.a, pair.b)
    await pair.connect()
    await pair.until_failover_ready()
    assert await read(loser, 1) == "new"


async def test_s_vol_that_fails_during_swap_does_not_serve_alone_and_hands_back(pair: ActiveActive) -> None:
    with pair.wire.delay_frames_from(pair.a.name, once=lambda: pair.a.replica.is_in_doubt):
        swap = asyncio.create_task(refusal(pair.b.do(PairVerb.SWAP_RESYNC)))
        await wait_until(lambda: pair.a.replica.is_in_doubt, what="the prepare")
        pair.b.disk.volume.fail("write")
        await local_disk.handle_disk_error(pair.b.replica, MediumFailure("EIO"))
    await swap
    promoted = next(each for each in pair.b.disk.records if each.committed.p_serial == pair.b.serial)
    assert promoted.is_stale(pair.b.serial), "A is still failover-ready, and could win the witness"
    await wait_until(lambda: pair.a.replica.is_leader, what="the handover")
    await write_with_retry(pair, pair.a, 1, "new")
    assert await read(pair.b, 1) == "new"


async def test_loss_of_writes_during_a_swap_is_remembered() -> None:
    """An epoch that stays in PAIR copies nothing, so it must not let the failed replica win a later tiebreak."""
    async with active_active_pair() as pair:
        with pair.wire.delay_frames_from(pair.a.name, once=lambda: pair.a.replica.is_in_doubt):
            swap = asyncio.create_task(pair.b.do(PairVerb.SWAP_RESYNC))
            await wait_until(lambda: pair.a.replica.is_in_doubt, what="the prepared swap")
            await record_changes.save_lost_writes(pair.a.replica, [pair.a.serial])
        await swap
        assert pair.a.disk.record.disk_failed == (pair.a.serial,)
