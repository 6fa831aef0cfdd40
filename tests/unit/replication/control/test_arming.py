"""The active/passive quorum disk arms itself. Hosts send only standard commands, through the shim's arbitration."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.record import PairRefused
from storage_model.pair.states import PairRole, PairState, PairVerb
from storage_model.protocol.link_frames import FrameType
from storage_model.standards.scsi_task import TaskFunction
from storage_model.volume import MediumFailure, ReplicationRefused
from target.replication.resync.verify_task import PIECE_REGIONS
from tests.support.cdbs import RELEASE_6, RESERVE_6
from tests.support.two_sites.array import BLOCK, block, sleep
from tests.support.two_sites.cluster import Host, QuorumGroup
from tests.support.two_sites.link import is_type

pytestmark = pytest.mark.sample("one case")

RESETS = (TaskFunction.LOGICAL_UNIT_RESET, TaskFunction.TARGET_WARM_RESET, TaskFunction.TARGET_COLD_RESET)
at_either_site = pytest.mark.parametrize("site", "ab")


@pytest.fixture
async def cluster() -> AsyncIterator[QuorumGroup]:
    async with QuorumGroup() as cluster:
        await cluster.a.members["data"].do(PairVerb.CREATE)
        await cluster.disks["a"].do(PairVerb.CREATE, should_arm=True)
        assert await cluster.is_armed_after(0)
        yield cluster


@pytest.fixture
async def owner(cluster: QuorumGroup) -> Host:
    host = cluster.host("a", "owner")
    assert await host.reserve()
    await cluster.until(PairState.PAIR)
    return host


async def test_pair_that_an_operator_creates_or_resyncs_stays_in_sync_until_its_first_win() -> None:
    async with QuorumGroup() as cluster:
        await cluster.mirror()
        await cluster.host("a").reset()
        assert not await cluster.is_armed_after(10)
        await cluster.disks["a"].do(PairVerb.SPLIT)
        await cluster.disks["a"].do(PairVerb.RESYNC)
        assert not await cluster.is_armed_after(10)


@at_either_site
@pytest.mark.parametrize("frames", range(12))
async def test_new_disk_is_armed_after_a_crash_at_any_frame(site: str, frames: int) -> None:
    async with QuorumGroup() as cluster:
        await cluster.disks["b"].do(PairVerb.CREATE, should_arm=True, no_copy=bool(frames % 2))
        left = iter(range(frames // 2))
        cluster.wire.cut_at(lambda frame: next(left, None) is None, delivered=True)
        await cluster.quiet()
        await cluster.disks[site].array.restart()
        await cluster.connect()
        assert await cluster.is_armed_after(1)


@at_either_site
@pytest.mark.parametrize("reset_site", "ab")
@pytest.mark.parametrize("function", RESETS, ids=lambda function: function.name)
async def test_frozen_owner_loses_the_disk_4_s_after_the_first_reset(
    cluster: QuorumGroup, owner: Host, site: str, reset_site: str, function: TaskFunction
) -> None:
    challenger = cluster.host(site)
    resetter = cluster.host(reset_site, "resetter")
    for _ in range(3):
        await resetter.reset(function)
        assert not await cluster.is_armed_after(1.2)
        assert not await challenger.reserve()
    assert await cluster.is_armed_after(0.2)
    assert await owner.write("while armed")
    assert await challenger.reserve()
    assert await challenger.site.read(0) == "while armed"
    assert not await owner.write() and not await owner.reserve()
    assert not await cluster.is_armed_after(10)


@at_either_site
async def test_owner_that_only_writes_is_mirrored_until_it_loses(cluster: QuorumGroup, owner: Host, site: str) -> None:
    challenger = cluster.host(site)
    await challenger.reset()
    for number in range(12):
        assert await cluster.is_armed_after(0.7) is (number >= 5)
        assert await owner.write(str(number))
        assert cluster.disks["b"].stored(0) == str(number)
    assert await challenger.reserve()
    assert not await owner.write()


@pytest.mark.parametrize("does_release", [False, True])
async def test_armed_disk_acknowledges_only_mirrored_writes(
    cluster: QuorumGroup, owner: Host, does_release: bool
) -> None:
    await (owner.send(RELEASE_6) if does_release else owner.reset())
    assert await cluster.is_armed_after(5)
    cluster.wire.cut_at(is_type(FrameType.WRITE), delivered=False)
    assert not await owner.write("in flight")
    assert not await owner.write("disconnected")
    await cluster.connect()
    assert await cluster.is_armed_after(1)
    assert await owner.write("mirrored")
    assert cluster.disks["b"].stored(0) == "mirrored"


@at_either_site
async def test_owner_that_renews_every_3_s_keeps_the_disk(cluster: QuorumGroup, owner: Host, site: str) -> None:
    challenger = cluster.host(site)
    epoch = owner.site.control.epoch
    for _ in range(5):
        for function in RESETS:
            await challenger.reset(function)
            assert not await challenger.reserve()
            assert not await cluster.is_armed_after(1)
        assert await owner.reserve()
    assert owner.site.control.epoch == epoch


async def test_renewal_does_not_overtake_an_earlier_reset_at_the_other_site(cluster: QuorumGroup, owner: Host) -> None:
    with cluster.wire.delay_frames_from("b"):
        reset = asyncio.create_task(cluster.host("b").reset())
        await cluster.quiet()
        assert not reset.done()
    await reset

    assert await owner.reserve()
    assert not await cluster.is_armed_after(10)


async def test_reset_completes_although_the_leader_does_not_reply(cluster: QuorumGroup, owner: Host) -> None:
    with cluster.wire.delay_frames_from("b"):
        cluster.b.times_out.set()
        await asyncio.wait_for(cluster.host("b").reset(), 5)
    assert await cluster.is_armed_after(5)


async def test_undecided_reserve_of_a_local_challenger_does_not_exclude_the_owner(
    cluster: QuorumGroup, owner: Host
) -> None:
    challenger = cluster.host("a")
    await challenger.reset()
    assert await challenger.send(RESERVE_6)  # its shim has yet to claim
    assert await owner.write() and await owner.reserve()
    assert not await challenger.write()


@at_either_site
async def test_resets_before_a_race_do_not_arm_the_disk_for_its_late_loser(cluster: QuorumGroup, site: str) -> None:
    hosts = {each: cluster.host(each) for each in "ab"}
    for host in hosts.values():
        await host.reset()
    assert await hosts.pop(site).reserve()
    assert not await cluster.is_armed_after(60)
    assert not await hosts.popitem()[1].reserve()


async def test_only_the_end_of_the_owners_session_arms_the_disk(cluster: QuorumGroup, owner: Host) -> None:
    await owner.site.server.nexus_lost(cluster.host("a").nexus)
    assert not await cluster.is_armed_after(10)
    await owner.site.server.nexus_lost(owner.nexus)
    assert not await cluster.is_armed_after(3.8)
    assert await cluster.is_armed_after(0.2)


async def test_owner_that_logs_in_again_and_renews_keeps_the_disk(cluster: QuorumGroup, owner: Host) -> None:
    await owner.site.server.nexus_lost(owner.nexus)
    assert not await cluster.is_armed_after(3)
    owner.nexus = replace(owner.nexus, isid=bytes(6))
    owner.site.server.nexus_established(owner.nexus)
    assert await owner.reserve()
    assert not await cluster.is_armed_after(10)


@at_either_site
async def test_restart_of_an_array_starts_the_timer(cluster: QuorumGroup, owner: Host, site: str) -> None:
    await cluster.disks[site].array.restart()
    await cluster.connect()
    assert not await cluster.is_armed_after(3.5)
    assert await cluster.is_armed_after(0.5)


@at_either_site
async def test_reset_without_the_link_arms_the_disk_after_the_resync(
    cluster: QuorumGroup, owner: Host, site: str
) -> None:
    await cluster.disconnect()
    await cluster.host(site).reset()
    assert not await cluster.is_armed_after(10)
    await cluster.connect()
    assert await cluster.is_armed_after(4)


async def test_challenge_that_the_link_loses_is_repeated(cluster: QuorumGroup, owner: Host) -> None:
    cluster.wire.cut_at(is_type(FrameType.UNIT_CHANGE), delivered=False)
    await cluster.host("b").reset()
    await cluster.quiet()
    await cluster.connect()
    assert await cluster.is_armed_after(5)


@pytest.mark.parametrize("does_release", [False, True])
async def test_disk_is_not_armed_before_its_copy_ends(cluster: QuorumGroup, does_release: bool) -> None:
    host = cluster.host("a")
    await host.site.do(PairVerb.SPLIT)
    assert await host.write("unmirrored")
    host.site.control.set_copy_rate(REGION_BYTES // 20)
    await host.site.write(5 * REGION_BYTES // BLOCK, "unmirrored")
    assert await host.reserve()
    command = asyncio.create_task(host.send(RELEASE_6) if does_release else host.reset())
    assert not await cluster.is_armed_after(10)
    assert await cluster.is_armed_after(100)
    assert cluster.disks["b"].stored(5 * REGION_BYTES // BLOCK) == "unmirrored"
    await command


async def test_reserve_directly_after_a_release_wins(cluster: QuorumGroup) -> None:
    for host in [cluster.host("a", "one"), cluster.host("a", "two"), cluster.host("b")] * 2:
        assert await host.reserve() and await host.send(RELEASE_6)


async def test_renewal_during_the_arming_commit_disarms_the_disk(cluster: QuorumGroup, owner: Host) -> None:
    await owner.reset()
    cluster.b.state_dir.running.clear()
    assert not await cluster.is_armed_after(4.5)
    assert owner.site.replica.is_in_doubt
    renewal = asyncio.create_task(owner.reserve())
    await cluster.quiet()
    cluster.b.state_dir.running.set()
    assert await renewal
    assert not await cluster.is_armed_after(10)


async def test_renewal_succeeds_if_a_resync_overtakes_it(cluster: QuorumGroup, owner: Host) -> None:
    await cluster.disconnect()
    owner.shim.before_claim.append(cluster.connect)
    assert await owner.reserve()


async def test_arming_is_retried_after_a_failed_save(cluster: QuorumGroup, owner: Host) -> None:
    await owner.reset()
    cluster.a.state_dir.error = MediumFailure("the state directory is full")
    assert not await cluster.is_armed_after(6)
    cluster.a.state_dir.error = None
    assert await cluster.is_armed_after(1)


async def test_ownerless_takeover_is_armed_after_its_resync(cluster: QuorumGroup, owner: Host) -> None:
    await cluster.a.crash()
    await cluster.quiet()
    await cluster.b.do(PairVerb.TAKEOVER)
    await cluster.a.start()
    await cluster.connect()
    assert await cluster.is_armed_after(0)


async def test_verify_of_a_split_disk_reports_damage_but_not_unmirrored_writes(cluster: QuorumGroup) -> None:
    await cluster.disks["a"].do(PairVerb.SPLIT)
    assert await cluster.host("a").write("unmirrored")
    await cluster.disks["b"].disk.volume.write(REGION_BYTES, block("damage"))
    progress = cluster.disks["a"].control.verify()
    await cluster.quiet()
    assert (progress.is_done, progress.abort_reason, progress.busy) == (True, "", 1)
    assert cluster.disks["a"].replica.record.mismatches == ((REGION_BYTES, 2 * REGION_BYTES),)


async def test_verify_of_a_split_disk_counts_an_unmirrored_write_in_a_retried_piece(cluster: QuorumGroup) -> None:
    primary = cluster.disks["a"]
    secondary = cluster.disks["b"].disk.volume
    await primary.do(PairVerb.SPLIT)
    assert await cluster.host("a").write("unmirrored")
    await secondary.write(PIECE_REGIONS * REGION_BYTES, block("holes are not read"))

    # The first pass skips the locked piece, and waits in the next one.
    held = await primary.replica.range_lock.acquire(0, BLOCK)
    secondary.hold("read")
    progress = primary.control.verify()
    await cluster.quiet()

    primary.replica.range_lock.release(held)
    secondary.release("read")
    await cluster.quiet()
    assert (progress.is_done, progress.busy, progress.compared) == (True, 1, progress.total_regions - 1)


async def test_win_does_not_replace_data_with_the_writes_of_a_split_secondary(cluster: QuorumGroup) -> None:
    primary, secondary = (array.members["data"] for array in cluster.arrays)
    await primary.write(0, "production")
    await primary.do(PairVerb.SPLIT, s_vol_writable=True)
    await secondary.write(0, "drill")
    assert not await cluster.host("b").reserve()
    await cluster.quiet()
    assert await primary.read(0) == "production"
    assert await cluster.host("a").reserve()


async def test_secondary_learns_that_a_data_volume_has_suspended_the_armed_disk(cluster: QuorumGroup) -> None:
    cluster.a.enable_auto_resync(lambda seconds: sleep(100 * seconds))
    cluster.b.members["data"].disk.volume.fail("write")
    with pytest.raises(ReplicationRefused):
        await cluster.a.members["data"].write(0, "refused")
    await cluster.quiet()
    assert [each.control.status().state for each in cluster.disks.values()] == [PairState.PSUE] * 2


@at_either_site
async def test_win_of_a_mirroring_disk_leaves_every_replica_consistent(cluster: QuorumGroup, site: str) -> None:
    cluster.wire.cut_at(is_type(FrameType.STATE), delivered=False)  # the end of a copy would never arrive
    assert await cluster.host(site).reserve()
    await cluster.disconnect()
    records = [member.replica.record for array in cluster.arrays for member in array.members.values()]
    assert all(record.was_in_sync for record in records)


@at_either_site
@pytest.mark.parametrize("frames", range(7))
@pytest.mark.parametrize("restarted", ["", "a", "b"])
async def test_disk_can_be_won_after_an_interrupted_win(
    cluster: QuorumGroup, owner: Host, site: str, frames: int, restarted: str
) -> None:
    assert await owner.write("acknowledged")
    await owner.reset()
    assert await cluster.is_armed_after(5)
    left = iter(range(frames // 2))
    cluster.wire.cut_at(lambda frame: next(left, None) is None, delivered=bool(frames % 2))
    await cluster.host(site).reserve()
    await cluster.quiet()
    cluster.wire.cut_at(lambda frame: False, delivered=True)
    await cluster.disconnect()
    if restarted:
        await cluster.disks[restarted].array.restart()
    await cluster.connect()
    last = cluster.host("b", "last")
    await last.reset()
    assert await cluster.is_armed_after(6)
    assert await last.reserve()
    assert await last.site.read(0) == "acknowledged"
    await cluster.b.members["data"].write(0, "accepted")


@pytest.mark.parametrize("fault", ["link", "disk"])
async def test_owner_renews_an_armed_disk_although_the_peer_fails(
    cluster: QuorumGroup, owner: Host, fault: str
) -> None:
    await owner.reset()
    assert await cluster.is_armed_after(5)
    if fault == "link":
        cluster.wire.cut_at(lambda frame: True, delivered=False)
    else:
        cluster.disks["b"].disk.volume.fail("flush")
    assert await owner.reserve()
    await cluster.quiet()
    assert await owner.reserve()


async def test_group_resyncs_after_a_win_that_commits_at_the_reconnection(cluster: QuorumGroup) -> None:
    cluster.wire.cut_at(is_type(FrameType.PROPOSE), delivered=False)
    with pytest.raises(PairRefused):
        await cluster.disks["b"].claim()
    await cluster.quiet()
    await cluster.connect()
    await cluster.quiet()
    replicas = [member.replica for member in cluster.b.members.values()]
    assert [(each.role, each.state) for each in replicas] == [(PairRole.P_VOL, PairState.PAIR)] * 2
