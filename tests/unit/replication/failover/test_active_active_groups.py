"""If one disk in a group of active/active pairs fails or stalls, all pairs fail over or all are suspended."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from storage_model.pair.record import Restart
from storage_model.pair.states import PairState, PairVerb
from storage_model.pair.timeouts import DISK_IO_TIMEOUT_TICKS
from target.replication.control.restart import fence_after_restart
from target.volumes.memory_volume import MemoryVolume
from tests.support.two_sites.array import Array, Site
from tests.support.two_sites.hosts import read, write_with_retry
from tests.support.two_sites.pairs import Group

pytestmark = pytest.mark.sample("one case")


class ActiveActiveGroup(Group):
    """A group of the active/active pairs "data", "index" and "log"."""

    async def write(self, text: str) -> None:
        """Write ``text`` to every pair from a host at each array."""
        hosts = [write_with_retry(self, member, lba, text) for lba, member in enumerate(self.members)]
        async with asyncio.timeout(20):
            await asyncio.gather(*hosts)

    async def check(self, text: str) -> None:
        """Check that both arrays return ``text`` for the blocks written through either array."""
        size = len(self.a.members)
        for number, member in enumerate(self.members):
            for lba in (number, (number + size) % (2 * size)):
                assert await read(member, lba) == text


@pytest.fixture
async def group() -> AsyncIterator[ActiveActiveGroup]:
    async with ActiveActiveGroup(active_active=True) as group:
        await group.a.do(PairVerb.CREATE)
        await group.until_failover_ready()
        await group.write("old")
        yield group


def expire_watchdog(site: Array) -> None:
    """Tick the disk watchdogs until they time out."""
    for _ in range(DISK_IO_TIMEOUT_TICKS + 1):
        for member in site.members.values():
            member.replica.watched_disk.tick()


async def test_failed_disk_of_one_p_vol_fails_over_whole_group(group: ActiveActiveGroup) -> None:
    disk = group.a.members["log"].disk.volume
    disk.fail("write")
    await group.write("new")
    group.check_p_vols(group.b)
    await group.check("new")
    disk.repair()


async def test_stalled_disk_of_one_p_vol_fails_over_whole_group(group: ActiveActiveGroup) -> None:
    disk = group.a.members["log"].disk.volume
    disk.hold("write")
    writing = asyncio.create_task(group.write("new"))
    await disk.until_held("write")
    expire_watchdog(group.a)
    await writing
    group.check_p_vols(group.b)
    await group.check("new")
    disk.release("write")
    await group.until_failover_ready()
    group.check_one_side()
    await group.check("new")


async def test_failed_disk_of_one_s_vol_suspends_whole_group(group: ActiveActiveGroup) -> None:
    disk = group.b.members["log"].disk.volume
    disk.fail("write")
    await group.write("new")
    group.check_p_vols(group.a)
    assert PairState.PAIR not in {state for _, state in group.a.states}
    await group.check("new")
    disk.repair()


async def hang_s_vol_of_log(group: ActiveActiveGroup) -> asyncio.Task[str | None]:
    """Let the disk watchdog time out on a read of the S-VOL of "log"; return the host's read."""
    log = group.b.members["log"]
    log.disk.volume.hold("read")
    reading = asyncio.create_task(read(log, 2))
    await group.quiet()
    expire_watchdog(group.b)
    return reading


async def stored(member: Site, lba: int) -> str:
    """Return the text of a block, also from a disk whose reads hang."""
    return bytes(await MemoryVolume.read(member.disk.volume, lba * 512, 512)).rstrip(b"\0").decode()


async def test_stalled_disk_of_one_s_vol_stops_writes_to_all_s_vols(group: ActiveActiveGroup) -> None:
    """After a write that one S-VOL lacks has been acknowledged, no S-VOL takes a write."""
    await (await hang_s_vol_of_log(group))
    await write_with_retry(group, group.a.members["log"], 2, "new")
    await group.write("new")
    group.check_p_vols(group.a)
    await group.check("new")
    for number, (name, member) in enumerate(group.b.members.items()):
        assert await stored(member, number) == "old", name
    group.b.members["log"].disk.volume.release("read")
    await group.until_failover_ready()
    await group.check("new")


async def test_write_is_not_acknowledged_alone_before_the_whole_group_is_suspended(group: ActiveActiveGroup) -> None:
    """The S-VOLs are suspended one by one, so some still apply writes after one has stopped.

    Until all have stopped, a write that one lacks can be neither acknowledged nor read: no later write depends on it.
    """
    log = group.a.members["log"]
    # The P-VOLs' array learns of the failure, but none of its requests to suspend an S-VOL arrives.
    with group.wire.delay_frames_from(group.a.name, lambda: group.a.group.replicas.is_partitioned):
        with group.wire.delay_frames_from(group.b.name):
            hung = await hang_s_vol_of_log(group)
            writing = asyncio.create_task(write_with_retry(group, log, 10, "new"))
            await group.quiet()
        await group.quiet()
        reading = asyncio.create_task(read(log, 10))
        await group.quiet()
        assert log.stored(10) == "new"
        assert [member.replica.state for member in group.b.members.values()] == [*[PairState.PAIR] * 2, PairState.PSUE]
        assert not writing.done() and not (reading.done() and reading.result() == "new")
    await writing
    assert {member.replica.state for member in group.members} == {PairState.PSUE}
    await asyncio.gather(hung, reading)
    group.b.members["log"].disk.volume.release("read")


async def test_pair_in_copy_does_not_let_group_bypass_tiebreak(group: ActiveActiveGroup) -> None:
    """Hosts at the peer may still read the other pairs under a lease."""
    data = group.a.members["data"]
    log = group.a.members["log"]
    await data.do(PairVerb.SPLIT)
    await write_with_retry(group, data, 0, "to be copied")
    group.b.members["data"].disk.volume.hold("write")
    await data.do(PairVerb.RESYNC)
    group.witness.set_reachable_from()
    group.wire.cut()
    writes = [asyncio.create_task(write_with_retry(group, member, 1, "new")) for member in (data, log)]
    await group.quiet()
    assert log.replica.is_failover_ready and not any(each.done() for each in writes)
    group.witness.set_reachable_from(log)
    await asyncio.gather(*writes)
    group.b.members["data"].disk.volume.release("write")


async def test_hand_over_does_not_yield_to_peer_that_lacks_part_of_group(group: ActiveActiveGroup) -> None:
    await group.a.members["data"].do(PairVerb.SPLIT)
    await group.a.group.hand_over()
    await group.a.crash()
    await group.a.start()
    await write_with_retry(group, group.a.members["log"], 1, "new")


async def test_swap_of_one_pair_moves_the_whole_group_in_pair(group: ActiveActiveGroup) -> None:
    await group.b.members["log"].do(PairVerb.SWAP_RESYNC)
    assert all(member.replica.is_leader for member in group.b.members.values())
    assert all(member.replica.is_failover_ready for member in group.members)
    await group.write("new")
    await group.check("new")


async def test_one_unflushed_pair_fences_the_whole_group_after_a_power_loss(group: ActiveActiveGroup) -> None:
    for name, member in group.b.members.items():
        member.replica.set_record(replace(member.replica.record, is_clean=name != "log"))
    await fence_after_restart(group.b.group.replicas, Restart.LOST_POWER)
    assert not any(member.replica.is_failover_ready for member in group.b.members.values())


@pytest.mark.parametrize("names_group", [False, True])
@pytest.mark.parametrize("survivor", ["a", "b"])
async def test_forced_takeover_changes_the_whole_group(
    group: ActiveActiveGroup, survivor: str, names_group: bool
) -> None:
    group.witness.set_reachable_from()
    site, lost = (group.a, group.b) if survivor == "a" else (group.b, group.a)
    await lost.crash()
    await group.quiet()
    await site.members["log"].do(PairVerb.TAKEOVER, group=names_group)
    await asyncio.gather(*(write_with_retry(group, member, 1, "on") for member in site.members.values()))
    assert all(member.replica.record.committed.is_forced for member in site.members.values())
