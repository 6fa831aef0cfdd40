"""A resync gives the pair a new WWID if, and only if, it discards writes that a P-VOL has acknowledged."""

import asyncio
from dataclasses import replace

import pytest

from storage_model.pair.states import PairState, PairVerb, Side
from storage_model.volume import InTransition
from target.replication.replica import divergence, record_changes
from tests.support.two_sites.pairs import Pair

pytestmark = pytest.mark.sample("one case")


class PairWithWwid(Pair):
    def __init__(self, *, quorum: bool = False) -> None:
        super().__init__(quorum=quorum)
        for site in (self.a, self.b):
            site.identity = replace(site.identity, volume_id=site.name * 32)


async def changes_wwid(pair: Pair, source: Side, *, force: bool = False) -> bool:
    """Resync from ``source``, with the command at the S-VOL's array. Return True if both replicas have a new WWID."""
    before = pair.p_vol.replica.wwid
    await (pair.b if pair.p_vol is pair.a else pair.a).do(PairVerb.RECOVER, good_side=source, force=force)
    await pair.until(PairState.PAIR)
    assert pair.a.replica.wwid == pair.b.replica.wwid
    return pair.a.replica.wwid != before


async def cut_and_write(pair: Pair, *, is_written: bool = True) -> None:
    await pair.mirror()
    await pair.disconnect()
    if is_written:
        assert await pair.a.write(1, "only at a")


@pytest.mark.parametrize("source", [Side.P_VOL, Side.S_VOL])
@pytest.mark.parametrize("is_written", [False, True])
async def test_wwid_changes_only_if_the_source_is_stale(source: Side, is_written: bool) -> None:
    async with PairWithWwid() as pair:
        await cut_and_write(pair, is_written=is_written)
        await pair.connect()
        assert await changes_wwid(pair, source) is (is_written and source is Side.S_VOL)


async def test_writes_from_before_a_takeover_at_the_p_vol_change_the_wwid() -> None:
    async with PairWithWwid() as pair:
        await pair.mirror()
        await pair.disconnect()
        await pair.a.do(PairVerb.TAKEOVER)
        assert await pair.a.write(1, "only at a")
        await pair.a.do(PairVerb.TAKEOVER)
        await pair.connect()
        assert await changes_wwid(pair, Side.S_VOL)


@pytest.mark.parametrize("source", [Side.P_VOL, Side.S_VOL])
@pytest.mark.parametrize("is_quorum", [False, True])
async def test_split_brain_ends_with_a_new_wwid_except_on_a_quorum_disk(source: Side, is_quorum: bool) -> None:
    async with PairWithWwid(quorum=is_quorum) as pair:
        await cut_and_write(pair)
        await pair.b.do(PairVerb.TAKEOVER)
        assert await pair.b.write(2, "only at b")
        await pair.connect()
        assert await changes_wwid(pair, source) is not is_quorum


async def test_failback_without_a_split_brain_keeps_the_wwid() -> None:
    async with PairWithWwid() as pair:
        await cut_and_write(pair, is_written=False)
        await pair.b.do(PairVerb.TAKEOVER)
        assert await pair.b.write(2, "only at b")
        await pair.connect()
        assert not await changes_wwid(pair, Side.P_VOL)


async def test_wwid_from_the_takeover_of_a_stale_replica_is_kept() -> None:
    async with PairWithWwid() as pair:
        await pair.arm()
        assert await pair.a.write(1, "only at a")
        await pair.disconnect()
        await pair.b.do(PairVerb.TAKEOVER, force=True)
        await pair.connect()
        assert divergence.is_split_brain(pair.b.replica)
        assert not await changes_wwid(pair, Side.P_VOL)


async def test_swap_and_discarded_s_vol_writes_keep_the_wwid() -> None:
    async with PairWithWwid() as pair:
        await pair.arm()
        wwid = pair.a.replica.wwid
        assert await pair.a.write(1, "fetched")
        await pair.b.do(PairVerb.SWAP_RESYNC)
        await pair.until(PairState.PAIR)
        await pair.b.do(PairVerb.SPLIT, s_vol_writable=True)
        assert await pair.a.write(2, "scratch")
        assert not await changes_wwid(pair, Side.P_VOL) and pair.a.replica.wwid == wwid


async def test_forced_resync_from_a_quarantined_replica_changes_the_wwid() -> None:
    async with PairWithWwid() as pair:
        await cut_and_write(pair, is_written=False)
        await record_changes.save_quarantined(pair.a.replica, {pair.a.serial})
        await pair.connect()
        assert await changes_wwid(pair, Side.P_VOL, force=True)


async def test_write_that_waits_for_the_commit_does_not_reach_the_older_data() -> None:
    async with PairWithWwid() as pair:
        await pair.arm()
        assert await pair.a.write(1, "only at a")
        pair.b.state_dir.running.clear()
        resync = asyncio.create_task(pair.a.do(PairVerb.RECOVER, good_side=Side.S_VOL))
        await pair.until_proposed()
        write = asyncio.create_task(pair.a.write(2, "held"))
        await pair.quiet()
        pair.b.state_dir.running.set()
        await resync
        with pytest.raises(InTransition):
            await write
        await pair.until(PairState.PAIR)
        assert pair.a.stored(2) == pair.b.stored(2) == ""
