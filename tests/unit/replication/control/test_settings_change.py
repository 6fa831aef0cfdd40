"""A pair changes its group, fence level or read mode in one epoch: without a copy, and safely despite a fault."""

import asyncio
from typing import Any

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.states import FenceLevel, PairRole, PairState, PairVerb
from storage_model.pair.timeouts import ARBITER_MAX_FAILED_POLLS, ARBITER_POLL_SECONDS, HANDSHAKE_TIMEOUT_SECONDS
from storage_model.protocol.link_frames import FrameType
from storage_model.standards.scsi_task import ScsiStatus
from target.replication.link.heartbeat import Heartbeat
from target.replication.replica import failover_state
from target.scsi.unit.task import ScsiTask
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import SYNCHRONIZE_CACHE, read_cdb, write_cdb
from tests.support.two_sites.array import BLOCK, Site, block, sleep
from tests.support.two_sites.hosts import execute, read, reserve, write, write_with_retry
from tests.support.two_sites.link import answers_proposal, is_type
from tests.support.two_sites.pairs import ActiveActive, InMemorySites, Pair

pytestmark = pytest.mark.sample("one case")

_SEEK_TO_START = build_command("REZERO UNIT").cdb


def _make_sites(*, active_active: bool) -> InMemorySites:
    """Return sites with the groups ``old`` (``data`` and ``log``) and ``other`` (``index``)."""
    sites = InMemorySites()
    for pair, group in (("data", "old"), ("log", "old"), ("index", "other")):
        sites.configure(pair, group, active_active=active_active)
    for array in sites.arrays:
        array.enable_auto_resync()
    return sites


def _sides(sites: InMemorySites, pair: str) -> list[Site]:
    return [array.members[pair] for array in sites.arrays]


def _configure(sides: list[Site], **changes: Any) -> None:
    for side in sides:
        side.configure(**changes)


async def _until_in_force(sites: InMemorySites) -> None:
    def is_done(site: Site) -> bool:
        replica = site.replica
        is_protected = replica.is_failover_ready or not site.identity.is_active_active
        is_settled = replica.is_member and not (replica.record.committed.is_joining or replica.is_in_doubt)
        is_in_sync = replica.state is PairState.PAIR and replica.is_connected
        return replica.settings == site.identity.settings and is_settled and is_in_sync and is_protected

    await wait_until(lambda: all(map(is_done, sites.members)), what="the new settings")


@pytest.mark.parametrize("active_active", [False, True])
@pytest.mark.parametrize("group", ["other", "new"])
async def test_change_of_group_stays_in_pair_and_fails_no_command(active_active: bool, group: str) -> None:
    failures: list[tuple[str, str, str]] = []
    changed = asyncio.Event()

    async def use(site: Site, lba: int) -> None:
        commands = [
            (write_cdb(lba), block("x")),
            (build_command("COMPARE AND WRITE", lba=lba, blocks=1).cdb, block("x") + block("y")),
            (SYNCHRONIZE_CACHE, b""),
            (read_cdb(lba), b""),
        ]
        while not changed.is_set():
            for cdb, data in commands:
                task = ScsiTask(site.nexus(), site.lu.lun, lba, cdb, data, BLOCK)
                outcome = await asyncio.create_task(site.server.execute(task))
                if outcome.status is not ScsiStatus.GOOD:
                    failures.append((site.name, cdb.hex(), outcome.sense.hex()))

    async with _make_sites(active_active=active_active) as sites:
        await sites.mirror()
        a, b = _sides(sites, "data")
        wwid = a.replica.wwid
        saves = len(a.disk.records)
        hosts = [asyncio.create_task(use(b if active_active and lba % 2 else a, lba)) for lba in range(6)]
        _configure([a, b], group=group)
        for _ in range(1000):  # virtual time stands still while the hosts run
            await asyncio.sleep(0)
        assert [(side.control.group_name, side.replica.is_member) for side in (a, b)] == [(group, True)] * 2
        changed.set()
        await asyncio.gather(*hosts)
        await _until_in_force(sites)
        assert failures == []
        assert {(each.state, each.committed.wwid) for each in a.disk.records[saves:]} == {(PairState.PAIR, wwid)}
        await b.array.do(PairVerb.SPLIT, "data")
        split = {name for name, member in a.array.members.items() if member.replica.state is PairState.PSUS}
        assert split == ({"data", "index"} if group == "other" else {"data"})


async def test_active_active_pair_gets_the_primary_and_the_arbiter_of_its_new_group() -> None:
    async with _make_sites(active_active=True) as sites:
        await sites.mirror()
        await _sides(sites, "index")[1].do(PairVerb.SWAP_RESYNC)
        _configure(_sides(sites, "data"), group="other")
        await _until_in_force(sites)
        data, log, index = (sites.arrays[1].members[name].replica for name in ("data", "log", "index"))
        assert (data.role, log.role) == (PairRole.P_VOL, PairRole.S_VOL)
        assert log.record.committed.arbiter != data.record.committed.arbiter == index.record.committed.arbiter


@pytest.mark.parametrize("groups", [("two", "one"), ("new", "one"), ("two", "new")])
@pytest.mark.parametrize("last", ["active", "passive"])
async def test_pairs_of_different_modes_never_share_a_tiebreak(groups: tuple[str, str], last: str) -> None:
    sites = InMemorySites()
    sites.configure("active", "one", active_active=True)
    sites.configure("passive", "two")
    async with sites:
        await sites.mirror()
        moves = dict(zip(("active", "passive"), groups, strict=True))
        for pair in sorted(moves, key=lambda pair: pair == last):
            _configure(_sides(sites, pair), group=moves[pair])
            await _until_in_force(sites)
            assert [side.control.group.tiebreak for side in _sides(sites, "passive")] == [None, None]
        await sites.disconnect()
        assert await write(_sides(sites, "passive")[0], 1, "alone")
        await sites.arrays[0].restart()
        await wait_until(lambda: not any(each.group.is_partitioned for each in sites.replicas), what="the tiebreaks")
        assert [await write(side, 1, side.name) for side in _sides(sites, "passive")] == [True, False]


@pytest.mark.parametrize("has_witness", [False, True])
async def test_active_active_pair_keeps_its_arbiter_until_its_new_group_has_one(has_witness: bool) -> None:
    async with _make_sites(active_active=True) as sites:
        await sites.mirror()
        sides = _sides(sites, "data")
        index = _sides(sites, "index")[0]
        await index.do(PairVerb.SPLIT)
        if not has_witness:
            sites.witness.set_reachable_from()
        _configure(sides, group="other")
        await sleep(2 * ARBITER_MAX_FAILED_POLLS * ARBITER_POLL_SECONDS)  # virtual time
        assert [(side.control.group_name, side.replica.is_failover_ready) for side in sides] == [("old", True)] * 2
        await index.do(PairVerb.RESYNC)
        await _until_in_force(sites)
        assert sides[0].replica.record.committed.arbiter == index.replica.record.committed.arbiter


async def test_change_of_group_is_pending_until_the_pair_has_an_arbiter() -> None:
    async with ActiveActive() as pair:
        await pair.mirror()
        pair.witness.set_reachable_from()  # the new group waits for the witness before it selects the P-VOL's array
        _configure([pair.a, pair.b], group="new")
        await wait_until(lambda: not pair.a.control.settings.is_pending, what="the change")
        assert pair.a.replica.is_failover_ready


async def test_settings_of_one_array_alone_change_nothing() -> None:
    async with _make_sites(active_active=False) as sites:
        await sites.mirror()
        a, b = _sides(sites, "data")
        a.configure(group="other", fence=FenceLevel.DATA)
        await a.array.restart()
        await sites.connect()
        await wait_until(lambda: all(each.state is PairState.PAIR for each in sites.replicas), what="the resync")
        assert {(side.control.group_name, side.control.status().fence) for side in (a, b)} == {
            ("old", FenceLevel.NEVER)
        }


@pytest.mark.parametrize("active_active", [False, True])
@pytest.mark.parametrize("lost", ["proposal", "vote"])
@pytest.mark.parametrize("winner", [0, 1])
@pytest.mark.parametrize("restarts", [False, True])
async def test_link_loss_during_change_of_group_loses_no_write(
    active_active: bool, lost: str, winner: int, restarts: bool
) -> None:
    async with _make_sites(active_active=active_active) as sites:
        await sites.mirror()
        sides = _sides(sites, "data")
        await write_with_retry(sites, sides[0], 1, "old")
        frame = is_type(FrameType.PROPOSE) if lost == "proposal" else answers_proposal(sites.wire)
        sites.wire.cut_at(frame, delivered=False)
        sites.witness.set_reachable_from(sides[winner])
        _configure(sides, group="other")
        log = _sides(sites, "log")[winner if active_active else 0].replica
        await wait_until(lambda: log.state is PairState.PSUE and not log.group.is_partitioned, what="the suspension")
        sites.witness.set_reachable_from(*sides)
        await wait_until(lambda: not any(each.group.is_partitioned for each in sites.replicas), what="the tiebreaks")
        assert sides[1].control.group_name == ("other" if lost == "vote" else "old")
        writers = [side.name for side in sides if await write(side, 1, side.name)]
        assert len(writers) <= 1
        for array in sites.arrays if restarts else ():
            await array.restart()
        await sites.connect()
        await _until_in_force(sites)
        assert [await read(side, 1) for side in sides] == [writers[0] if writers else "old"] * 2


@pytest.mark.parametrize("lost", ["proposal", "vote"])
@pytest.mark.parametrize("moved", ["data", "index"])
@pytest.mark.parametrize("secondary_is_fenced", [False, True])
async def test_pair_that_changes_its_group_during_a_tiebreak_is_resynced(
    lost: str, moved: str, secondary_is_fenced: bool
) -> None:
    async with _make_sites(active_active=True) as sites:
        await sites.mirror()
        a, b = _sides(sites, moved)
        frame = is_type(FrameType.PROPOSE) if lost == "proposal" else answers_proposal(sites.wire)
        sites.wire.cut_at(frame, delivered=False)
        sites.witness.set_reachable_from()
        _configure([a, b], group="new")
        await wait_until(lambda: a.replica.group.is_partitioned, what="the tiebreak")
        held = asyncio.create_task(write(a, 2, "held"))
        if secondary_is_fenced:
            await b.array.crash()
            await b.array.start(has_lost_power=True)

        await sites.connect()
        await _until_in_force(sites)
        assert await write(a, 1, "mirrored") and b.stored(1) == "mirrored"
        assert not await held or a.stored(2) == "held"  # a failed write may or may not have been applied
        assert a.stored(2) == b.stored(2)


async def test_stricter_fence_level_applies_while_its_commit_is_in_doubt() -> None:
    async with Pair(quorum=False) as pair:
        await pair.mirror()
        pair.wire.cut_at(answers_proposal(pair.wire), delivered=False)
        _configure([pair.a, pair.b], fence=FenceLevel.DATA)
        await pair.until(PairState.PSUE)
        assert pair.b.control.status().fence is FenceLevel.DATA
        assert not await write(pair.a, 1, "unmirrored")


async def test_takeover_waits_for_a_lease_whose_commit_is_in_doubt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Heartbeat, "has_granted_lease", True)
    async with ActiveActive() as pair:
        await pair.mirror()
        pair.wire.cut_at(answers_proposal(pair.wire), delivered=False)
        _configure([pair.a, pair.b], uses_leases=True)
        await sleep(HANDSHAKE_TIMEOUT_SECONDS)
        assert pair.b.replica.settings.uses_leases and pair.a.replica.group.is_partitioned
        monkeypatch.setattr(Heartbeat, "has_granted_lease", False)
        await wait_until(
            lambda: failover_state.is_standalone(pair.a.replica) or failover_state.is_standalone(pair.b.replica),
            what="a takeover",
        )


async def test_fence_level_of_the_creation_outlasts_a_change_of_group() -> None:
    async with Pair(quorum=False) as pair:
        await pair.a.do(PairVerb.CREATE, fence=FenceLevel.STATUS)
        await pair.until(PairState.PAIR)
        _configure([pair.a, pair.b], group="new")
        await _until_in_force(pair)
        assert pair.a.control.status().fence is FenceLevel.STATUS


async def test_quorum_disk_keeps_its_owner() -> None:
    async with Pair() as pair:
        await pair.arm()
        await pair.b.claim()
        _configure([pair.a, pair.b], group="new", fence=FenceLevel.DATA)
        await _until_in_force(pair)
        assert (pair.a.owner, pair.b.owner) == (pair.b.nexus(), pair.b.nexus())
        assert await pair.b.write(1, "owner")
        assert not await pair.b.write(1, "rival", "rival")


async def test_active_active_pair_keeps_its_reservation_and_changes_its_read_mode() -> None:
    async with ActiveActive() as pair:
        await pair.mirror()
        assert await reserve(pair.b)
        _configure([pair.a, pair.b], group="new", uses_leases=True)
        await _until_in_force(pair)
        assert pair.a.replica.current.can_read_by_lease and pair.b.replica.current.can_read_by_lease
        assert (await execute(pair.a, _SEEK_TO_START)).status is ScsiStatus.RESERVATION_CONFLICT
        assert await write(pair.b, 1, "holder")
