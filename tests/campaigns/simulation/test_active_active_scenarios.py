"""Scripted fault sequences for active/active pairs, which random seeds rarely produce, cause no violation."""

import asyncio
from dataclasses import replace

import pytest

from storage_model.pair.states import PairRole, PairState
from storage_model.volume import MediumFailure
from target.replication.control.auto_resync import ResyncBackoff
from target.replication.data_path.read_batch import ReadBatches
from target.replication.replica import failover_state
from tests.campaigns.chaos.active_active.history import Kind
from tests.campaigns.simulation.active_active import STALL_FAILOVER_SECONDS, ActiveActiveCluster
from tests.campaigns.simulation.active_active_mutants import _returns_at_once
from tests.campaigns.simulation.cli_operator import CREATE, DELETE
from tests.campaigns.simulation.features import DATA, Features
from tests.campaigns.simulation.multipath import BLOCKS
from tests.campaigns.simulation.persistent_faults import Fault, Mode, Part
from tests.campaigns.simulation.witness import WITNESS
from tests.campaigns.simulation.world import Script, run_seed
from tests.support.campaigns import sampled

pytestmark = pytest.mark.sample("none")

_ROLES = (PairRole.P_VOL, PairRole.S_VOL)


def violations(script: Script, seed: int, *, uses_leases: bool = False, has_write_cache: bool = False) -> list[str]:
    features = Features((DATA,), is_active_active=True, uses_leases=uses_leases, has_shims=False, has_host_faults=False)
    return run_seed(seed, features=replace(features, has_write_cache=has_write_cache), script=script).violations


@pytest.mark.sample("one case")
@pytest.mark.parametrize("seed", [0, 2])
def test_array_does_not_enroll_at_witness_over_link_that_only_seems_up(seed: int) -> None:
    """The S-VOL's array is paused during a link loss, the peer's takeover and the loss of the witness's data."""

    async def script(cluster: ActiveActiveCluster) -> None:
        sites = cluster.sites
        a, b = sorted(sites.arrays, key=lambda array: array.controls[DATA].replica.role)
        directions = (a.name, b.name), (b.name, a.name)
        assert b.process is not None
        b.process.pause()
        for direction in directions:
            sites.network.block(*direction)
        await asyncio.sleep(8.0)
        assert failover_state.is_standalone(a.controls[DATA].replica)
        sites.etcd.data.clear()
        b.process.lag += 8.0
        b.process.resume()
        await asyncio.sleep(3.0)
        b.kill(power=False)
        b.start()
        await asyncio.sleep(8.0)
        assert not failover_state.is_standalone(b.controls[DATA].replica)
        for direction in directions:
            sites.network.unblock(*direction)

    assert violations(script, seed) == []


@pytest.mark.parametrize("absence", ["restart", "outage"])
def test_witness_that_has_lost_the_result_does_not_elect_the_returning_loser(absence: str) -> None:
    """The loser reaches the witness first. No witness counter shows the rollback, and the winner has restarted."""

    async def script(cluster: ActiveActiveCluster) -> None:
        sites = cluster.sites
        loser, winner = sorted(sites.arrays, key=lambda array: array.controls[DATA].replica.role)
        sites.network.block(loser.name, WITNESS)
        cluster.faults.inject(Fault(Part.LINK, Mode.DEAD, loser))
        await asyncio.sleep(8.0)
        winner.kill(power=False)
        winner.start()
        await asyncio.sleep(2.0)
        sites.network.block(winner.name, WITNESS)
        sites.etcd.lose_registers()
        sites.network.unblock(loser.name, WITNESS)
        if absence == "restart":
            loser.kill(power=False)
            loser.start()
        await asyncio.sleep(1.5)
        sites.network.unblock(winner.name, WITNESS)
        await asyncio.sleep(10.0)
        assert failover_state.is_standalone(winner.controls[DATA].replica) and loser.controls[DATA].replica.is_fenced
        cluster.faults.repair_all()

    assert violations(script, 0) == []


@pytest.mark.suite("campaigns")
@pytest.mark.parametrize("seed", sampled(range(4), 1))
def test_failed_flush_causes_no_stale_read_and_mirroring_resumes(seed: int) -> None:
    async def script(cluster: ActiveActiveCluster) -> None:
        arrays = cluster.sites.arrays
        cluster.set_think_time(0.03)
        for array in (*arrays, *reversed(arrays)):
            # A failed flush suspends nothing if it has covered only a write that the array can repeat.
            while cluster.sites.is_failover_ready:
                array.disk.flush_fails = True
                await asyncio.sleep(0.005)
            array.disk.flush_fails = False
            await asyncio.sleep(0.5)  # until both arrays know of the failure
            await cluster.wait_until_protected("mirroring did not resume after the failed flush")

    assert violations(script, seed, uses_leases=seed % 2 == 1, has_write_cache=seed >= 2) == []


@pytest.mark.parametrize("role", _ROLES)
def test_replica_records_writes_that_a_flush_below_it_has_lost(role: PairRole) -> None:
    async def script(cluster: ActiveActiveCluster) -> None:
        for host in cluster.hosts:
            host.working = False
        await asyncio.sleep(10.0)  # until the arrays have no reason to flush
        (array,) = (each for each in cluster.sites.arrays if each.controls[DATA].replica.role is role)
        store = array.disk.volumes[DATA]
        await store.write(0, await store.read(0, store.block_length))
        array.disk.flush_fails = True
        with pytest.raises(MediumFailure):
            await store.flush()

        async with asyncio.timeout(1.0):
            while array.serial not in array.controls[DATA].replica.record.disk_failed:  # noqa: ASYNC110 (virtual time)
                await asyncio.sleep(0.001)

    assert violations(script, 0) == []


def test_startup_grace_period_ends_once_array_has_connected_to_peer() -> None:
    """Each array loses power in turn. The first self-fences at startup, and has the S-VOL when the second fails."""

    async def script(cluster: ActiveActiveCluster) -> None:
        sites = cluster.sites
        for array in sorted(sites.arrays, key=lambda array: array.controls[DATA].replica.role):
            began = sites.loop.time()
            array.kill(power=True)
            node = next(host for host in cluster.hosts if host.array == array.peer)
            await node.complete(Kind.WRITE, DATA, array.peer)
            assert sites.loop.time() - began < 3.8, "expected 3.3 s, plus one retry"
            array.start()
            await cluster.wait_until_protected("mirroring did not resume after the power loss")

    assert violations(script, 0) == []


def test_pair_reconnects_after_standalone_array_deletes_it_in_a_split_brain() -> None:
    """The loser of the tiebreak is deleted by force. The winner needs no force, and the link stays up."""

    async def script(cluster: ActiveActiveCluster) -> None:
        arrays = cluster.sites.arrays
        operator = cluster.operator
        loser, winner = sorted(arrays, key=lambda array: array.controls[DATA].replica.role)
        cluster.faults.inject(Fault(Part.ARRAY, Mode.STALLED, loser))
        await asyncio.sleep(5.0)
        cluster.faults.inject(Fault(Part.LINK, Mode.DEAD, loser))
        cluster.faults.repair(Fault(Part.ARRAY, Mode.STALLED, loser))
        await asyncio.sleep(3.0)
        assert await operator.insist(loser, DELETE, DATA)
        cluster.faults.repair_all()
        await asyncio.sleep(3.0)
        assert (await operator.run(winner, f"{DELETE} {DATA}")).status == 0
        await asyncio.sleep(1.0)
        assert (await operator.run(winner, f"{CREATE} {DATA} --overwrite")).status == 0

    assert violations(script, 0) == []


def test_array_stops_without_exception_while_its_state_directory_is_stalled() -> None:
    async def script(cluster: ActiveActiveCluster) -> None:
        array = cluster.sites.arrays[0]
        cluster.faults.inject(Fault(Part.STATE_DIRECTORY, Mode.STALLED, array))
        await asyncio.sleep(15.0)
        await array.stop()
        array.start()

    assert violations(script, 0) == []


@pytest.mark.parametrize("uses_leases", [False, True])
def test_held_commands_fail_if_their_replica_loses_the_wwid(uses_leases: bool) -> None:
    """The P-VOL's array holds its hosts' commands without a witness, and then learns that the pair was deleted."""

    async def script(cluster: ActiveActiveCluster) -> None:
        loser, winner = sorted(cluster.sites.arrays, key=lambda array: array.controls[DATA].replica.role)
        cluster.sites.network.block(loser.name, WITNESS)
        cluster.faults.inject(Fault(Part.LINK, Mode.DEAD, loser))
        await asyncio.sleep(5.0)
        node = next(host for host in cluster.hosts if host.array == winner.name)
        for lba in range(BLOCKS):
            await node.complete(Kind.WRITE, DATA, winner.name, lba)
        assert await cluster.operator.insist(winner, DELETE, DATA)
        node = next(host for host in cluster.hosts if host.array == loser.name)
        held = asyncio.gather(*(node.complete(Kind.READ, DATA, loser.name, lba) for lba in range(BLOCKS)))
        await asyncio.sleep(1.0)
        cluster.faults.repair_all()
        await held
        cluster.sites.network.unblock(loser.name, WITNESS)
        assert (await cluster.operator.run(winner, f"{CREATE} {DATA} --overwrite")).status == 0

    assert violations(script, 0, uses_leases=uses_leases) == []


def test_peer_takes_over_from_an_array_that_restarts_at_once_and_crashes_again() -> None:
    async def script(cluster: ActiveActiveCluster) -> None:
        p_vol, s_vol = sorted(cluster.sites.arrays, key=lambda array: array.controls[DATA].replica.role)
        p_vol.kill(power=False)
        await asyncio.sleep(0.3)
        p_vol.start()
        while s_vol.controls[DATA].replica.is_failover_ready:  # noqa: ASYNC110 - virtual time, and no event exists
            await asyncio.sleep(0.001)
        p_vol.kill(power=False)
        node = next(host for host in cluster.hosts if host.array == s_vol.name)
        await asyncio.wait_for(node.complete(Kind.WRITE, DATA, s_vol.name), 10.0)
        p_vol.start()

    assert violations(script, 0) == []


async def _read_ahead_of_a_slow_s_vol(cluster: ActiveActiveCluster) -> None:
    """Let the S-VOL lag behind the P-VOL while hosts read both, until the P-VOL's array loses power."""
    p_vol, s_vol = sorted(cluster.sites.arrays, key=lambda array: array.controls[DATA].replica.role)
    cluster.set_think_time(0.01)
    s_vol.disk.device.write_seconds = 0.02
    await asyncio.sleep(2.0)
    p_vol.kill(power=True)
    await asyncio.sleep(5.0)
    s_vol.disk.device.write_seconds = 0.0
    p_vol.start()


def test_batched_reads_are_linearizable_while_the_s_vol_lags() -> None:
    assert violations(_read_ahead_of_a_slow_s_vol, 1) == []


def test_mutant_whose_batched_reads_overlap_writes_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ReadBatches, "_needs_range_lock", lambda self: False)
    found = (each for seed in range(8) for each in violations(_read_ahead_of_a_slow_s_vol, seed))
    assert any(" reads " in violation for violation in found)


@pytest.mark.suite("campaigns")
@pytest.mark.slow
def test_resyncs_to_slow_disk_block_hosts_only_without_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    """The volumes must be very slow while the state directory is not, which few seeds produce."""

    async def script(cluster: ActiveActiveCluster) -> None:
        fault = Fault(Part.VOLUME, Mode.SLOW, cluster.sites.arrays[1])
        await cluster._register_nodes()
        cluster.set_think_time(0.1)
        fault.array.disk.device.write_seconds = 7.0
        await cluster._write_all(fault.array.peer, [DATA])
        await asyncio.sleep(8.0)
        await cluster._check_availability(fault, fault.array.peer)
        fault.array.disk.device.write_seconds = 0.0

    assert violations(script, 0) == []
    monkeypatch.setattr(ResyncBackoff, "wait", _returns_at_once(ResyncBackoff.wait))
    assert any("were blocked" in text for seed in range(12) for text in violations(script, seed))


@pytest.mark.suite("campaigns")
@pytest.mark.parametrize(
    ("role", "seconds"),
    [
        (PairRole.P_VOL, 2.0),
        *(pytest.param(role, each, marks=pytest.mark.slow) for role in _ROLES for each in (4.0, 7.0)),
    ],
)
def test_slow_state_directory_blocks_hosts_only_until_the_peer_takes_over(role: PairRole, seconds: float) -> None:
    async def script(cluster: ActiveActiveCluster) -> None:
        (slow,) = (array for array in cluster.sites.arrays if array.controls[DATA].replica.role is role)
        await cluster._register_nodes()
        cluster.set_think_time(0.5)
        slow.state.device.write_seconds = seconds
        await cluster._within(STALL_FAILOVER_SECONDS, "hosts are blocked", [cluster._serve_node(slow.peer)])
        await cluster._within(STALL_FAILOVER_SECONDS, "hosts are blocked again", [cluster._serve_others(slow.peer)])
        cluster.set_think_time(5.0)
        await asyncio.sleep(30.0)
        assert slow.peer_connection is not None and slow.peer_connection.isolation_reason
        slow.state.device.write_seconds = 0.0

    assert violations(script, 0) == []


@pytest.mark.suite("campaigns")
@pytest.mark.slow
def test_array_with_slow_state_directory_resumes_if_its_peer_has_not_taken_over() -> None:
    async def script(cluster: ActiveActiveCluster) -> None:
        slow, peer = cluster.sites.arrays
        slow.state.device.write_seconds = 4.0
        while slow.peer_connection and not slow.peer_connection.isolation_reason:
            # A stalled write can be reported a tick before the isolation, and the peer would then continue alone.
            if slow.controls[DATA].pair.s_vol.is_stalled:
                break
            await asyncio.sleep(0.0002)
        peer.kill(power=False)
        while slow.peer_connection and not slow.peer_connection.isolation_reason:  # noqa: ASYNC110 (time is virtual)
            await asyncio.sleep(0.1)
        await cluster._within(60.0, "no array serves hosts", [cluster._write_all(slow.name, [DATA])])
        slow.state.device.write_seconds = 0.0
        peer.start()

    assert violations(script, 0) == []


@pytest.mark.parametrize("witness", ["was unreachable", "is restored"])
def test_counter_from_before_a_resync_does_not_mark_the_survivor_as_quarantined(witness: str) -> None:
    """An array is restored and resynced, and its peer stops. The witness then shows its counter from before."""

    async def script(cluster: ActiveActiveCluster) -> None:
        sites = cluster.sites
        peer, restored = sorted(sites.arrays, key=lambda array: array.controls[DATA].replica.role)
        cluster.set_think_time(1.0)
        image = restored.image()
        await asyncio.sleep(120.0)
        sites.kill(restored, power=True)
        restored.restore(image)
        sites.images.on_disk_replaced(restored)
        backup = dict(sites.etcd.data)
        if witness == "was unreachable":
            sites.network.block(restored.name, WITNESS)
        else:
            sites.etcd.data = {}
            await asyncio.sleep(8.0)
        restored.start()
        await asyncio.sleep(8.0)
        assert restored.controls[DATA].replica.is_quarantined
        assert (await cluster.operator.run(peer, f"pair resync {DATA} --from {peer.serial} --force")).status == 0
        await asyncio.sleep(8.0)
        assert restored.controls[DATA].replica.state is PairState.PAIR
        sites.kill(peer, power=False)
        await asyncio.sleep(8.0)
        sites.kill(restored, power=False)
        sites.etcd.data = backup
        sites.network.unblock(restored.name, WITNESS)
        restored.start()
        await asyncio.sleep(15.0)
        assert not restored.controls[DATA].replica.is_quarantined
        peer.start()

    assert violations(script, 0) == []
