"""Adding a pair to a running active/active group, and deleting one, without disturbing the members."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from storage_model.pair.protection import Protection
from storage_model.pair.states import PairRole, PairState, PairVerb, Refusal
from target.replication.replica import failover_state
from target.testing.harness.waiting import wait_until
from tests.support.two_sites.array import Array, Site
from tests.support.two_sites.hosts import read, write, write_with_retry
from tests.support.two_sites.pairs import GROUP, Group, refusal

pytestmark = pytest.mark.sample("one case")

OLD = ("data", "log")


class GrowingGroup(Group):
    async def configure_both(self) -> tuple[Site, Site]:
        """Attach the pair "extra" at both arrays, as a reload does. Its name sorts between the others'."""
        new = self.configure("extra", GROUP, active_active=True)
        for member in new:
            await member.array.attach(member)
        for array in self.arrays:
            array.group.on_link_up(array.peer.advertised_pairs(), ["extra"])
        await wait_until(lambda: all(each.replica.is_connected for each in new), what="the new pair to connect")
        return new

    async def until_joined(self, p_vols: Array) -> None:
        def is_joined() -> bool:
            replicas = [each.replica for site in (self.a, self.b) for each in site.members.values()]
            epochs = [each.record.committed for each in replicas]
            is_ready = all(each.is_failover_ready and each.is_connected for each in replicas)
            return is_ready and not any(each.is_joining for each in epochs) and len({e.arbiter for e in epochs}) == 1

        await wait_until(is_joined, what="one arbiter for all pairs")
        self.check_p_vols(p_vols)

    def count_states(self) -> int:
        """Return the number of distinct (epoch, state) values that the old pairs have been in."""
        records = ((site, pair, site.members[pair].disk.records) for site in (self.a, self.b) for pair in OLD)
        return len({(site, pair, each.committed, each.state) for site, pair, saved in records for each in saved})

    async def fail_over(self) -> None:
        """Crash A, and check that B serves the old pairs."""
        await self.a.crash()
        async with asyncio.timeout(20):
            for pair in OLD:
                await write_with_retry(self, self.b.members[pair], 1, "alone")
                assert await read(self.b.members[pair], 0) == "old"


@pytest.fixture
async def group() -> AsyncIterator[GrowingGroup]:
    async with GrowingGroup(dict.fromkeys(OLD, False), active_active=True) as group:
        await group.a.do(PairVerb.CREATE)
        await group.until_joined(group.a)
        for pair in OLD:
            assert await write(group.a.members[pair], 0, "old")
        yield group


@pytest.mark.parametrize("at_p_vols", [True, False])
async def test_new_pair_joins_and_leaves_without_a_change_of_the_members(group: GrowingGroup, at_p_vols: bool) -> None:
    states = group.count_states()
    new = (await group.configure_both())[0 if at_p_vols else 1]
    assert await write(new, 3, "new")
    await new.do(PairVerb.CREATE)
    await group.until_joined(group.a)
    assert await read(group.a.members["extra"], 3) == await read(group.b.members["extra"], 3) == "new"
    await new.do(PairVerb.DELETE)
    await group.quiet()
    assert group.count_states() == states
    await group.fail_over()


@pytest.mark.parametrize("site", ["a", "b"])
async def test_group_reconnects_and_fails_over_with_a_pair_at_one_array(group: GrowingGroup, site: str) -> None:
    array = getattr(group, site)
    await array.attach(array.configure("extra", GROUP, quorum=False, active_active=True))
    await group.fail_over()
    await group.a.start()
    await group.connect()
    replicas = [each.members[pair].replica for each in (group.a, group.b) for pair in OLD]
    await wait_until(lambda: all(each.is_failover_ready for each in replicas), what="a new arbiter")


async def test_group_fails_over_during_the_copy_and_the_new_pair_follows(group: GrowingGroup) -> None:
    new, copy = await group.configure_both()
    assert await write(new, 3, "new")
    new.replica.copy.set_throttle(new.replica.copy.throttle.with_rate(1))
    await new.do(PairVerb.CREATE)
    assert (
        copy.replica.state is PairState.COPY and failover_state.get_protection(copy.replica) is Protection.NOT_IN_SYNC
    )
    await group.fail_over()
    assert copy.replica.role is PairRole.S_VOL and await read(copy, 3) is None
    await group.a.start()
    await group.connect()
    await group.until_joined(group.b)
    assert await read(copy, 3) == "new" and await read(group.a.members["data"], 1) == "alone"


async def test_group_is_handed_over_while_a_write_to_the_joining_pair_is_stalled(group: GrowingGroup) -> None:
    new, _ = await group.configure_both()
    assert await write(new, 3, "new")
    new.replica.copy.set_throttle(new.replica.copy.throttle.with_rate(1))
    await new.do(PairVerb.CREATE)
    new.disk.volume.hold("write")
    stalled = asyncio.create_task(write(new, 4, "stalled"))
    await new.disk.volume.until_held("write")
    assert await group.a.group.hand_over()
    assert all(group.b.members[pair].replica.role is PairRole.P_VOL for pair in OLD)
    new.disk.volume.release()
    await stalled


async def test_swap_of_the_group_is_refused_if_a_pair_joins_before_the_vote(group: GrowingGroup) -> None:
    new, _ = await group.configure_both()
    data = group.a.members["data"]
    assert await write(data, 1, "unflushed")
    data.disk.volume.hold("flush")
    swap = asyncio.create_task(refusal(group.b.do(PairVerb.SWAP_RESYNC)))
    await data.disk.volume.until_held("flush")
    await new.do(PairVerb.CREATE, no_copy=True)
    await wait_until(lambda: new.replica.is_member, what="the new pair to join")
    data.disk.volume.release()
    assert await swap is Refusal.BUSY
    await group.until_joined(group.a)


async def test_fault_of_a_joining_pair_suspends_only_that_pair(group: GrowingGroup) -> None:
    states = group.count_states()
    new, _ = await group.configure_both()
    new.replica.copy.set_throttle(new.replica.copy.throttle.with_rate(1))
    await new.do(PairVerb.CREATE)
    await new.replica.group.suspend(new.replica, "a fault")
    assert await write(new, 3, "new")
    assert not group.a.group.replicas.is_partitioned and group.count_states() == states


@pytest.mark.parametrize("turns", range(0, 120, 20))
async def test_crash_during_the_join_leaves_a_group_that_fails_over_and_reunites(
    group: GrowingGroup, turns: int
) -> None:
    new, _ = await group.configure_both()
    await new.do(PairVerb.CREATE, no_copy=True)
    for _turn in range(turns):
        await asyncio.sleep(0)
    await group.fail_over()
    await group.a.start()
    await group.connect()
    await group.until_joined(group.b)


async def test_member_that_is_split_still_prevents_a_takeover(group: GrowingGroup) -> None:
    new, _ = await group.configure_both()
    await new.do(PairVerb.CREATE)
    await group.until_joined(group.a)
    assert await refusal(new.do(PairVerb.SPLIT)) is None
    await group.a.crash()
    await wait_until(lambda: group.b.members["data"].replica.state is PairState.PSUE, what="B to concede")
    group.check_p_vols(group.a)
