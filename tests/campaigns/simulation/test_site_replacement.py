"""A lost site is rebuilt by a resync at the survivor, while hosts do I/O and the oracle checks their histories."""

import asyncio
import os
import re

import pytest

from storage_model.pair.states import PairRole, PairState
from target.replication.replica import failover_state
from tests.campaigns.chaos.active_active.history import Kind
from tests.campaigns.simulation.active_active import ActiveActiveCluster
from tests.campaigns.simulation.arrays import SimulatedArray
from tests.campaigns.simulation.features import DATA, Features
from tests.campaigns.simulation.witness import WITNESS
from tests.campaigns.simulation.world import Script, run_seed

pytestmark = pytest.mark.sample("none")

LOG = "log0"


def violations(script: Script, seed: int = 0, *, is_group: bool = False) -> list[str]:
    pairs = (DATA, LOG)
    features = Features(
        pairs, group=pairs if is_group else (), is_active_active=True, has_shims=False, has_host_faults=False
    )
    return run_seed(seed, features=features, script=script).violations


def lost_and_survivor(cluster: ActiveActiveCluster, lost_role: PairRole) -> tuple[SimulatedArray, SimulatedArray]:
    lost, survivor = sorted(cluster.sites.arrays, key=lambda array: array.controls[DATA].replica.role is not lost_role)
    return lost, survivor


async def rebuild_machine(array: SimulatedArray) -> None:
    array.kill(power=True)
    array.state.erase()
    array.disk.volumes.clear()
    await asyncio.sleep(6.0)
    array.start()
    await asyncio.sleep(3.0)


def resync(name: str, source: SimulatedArray, *options: str) -> str:
    return " ".join(("pair resync", name, "--from", source.serial, *options, f"--accept data:{name}"))


async def advised_commands(cluster: ActiveActiveCluster, array: SimulatedArray) -> list[str]:
    return re.findall(
        r"pairvol (pair resync \S+ --from .*) --advice", (await cluster.operator.run(array, "status")).text
    )


@pytest.mark.suite("campaigns")
@pytest.mark.parametrize("lost_role", [PairRole.P_VOL, pytest.param(PairRole.S_VOL, marks=pytest.mark.slow)])
def test_pairs_are_rebuilt_one_by_one_and_then_survive_the_loss_of_the_source(lost_role: PairRole) -> None:
    async def script(cluster: ActiveActiveCluster) -> None:
        lost, survivor = lost_and_survivor(cluster, lost_role)
        wwids = {name: control.replica.wwid for name, control in survivor.controls.items()}
        await rebuild_machine(lost)
        assert (await cluster.operator.run(survivor, resync(DATA, lost))).status
        assert await advised_commands(cluster, survivor) == [resync(DATA, survivor), resync(LOG, survivor)]
        assert (await cluster.operator.run(survivor, resync(DATA, survivor, "--wait"))).status == 0
        assert lost.controls[LOG].replica.is_quarantined
        assert (await cluster.operator.run(lost, resync(LOG, lost, "--incomplete"))).status
        assert (await cluster.operator.run(lost, resync(LOG, survivor))).status == 0
        await cluster.wait_until_protected("the rebuilt pairs are not protected")
        assert {name: control.replica.wwid for name, control in lost.controls.items()} == wwids
        survivor.kill(power=False)
        await next(host for host in cluster.hosts if host.array == lost.name).complete(Kind.WRITE, DATA, lost.name)
        survivor.start()

    assert violations(script) == []


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize("lost_role", [PairRole.P_VOL, PairRole.S_VOL])
def test_survivor_without_witness_is_the_source_although_it_has_not_taken_over(lost_role: PairRole) -> None:
    async def script(cluster: ActiveActiveCluster) -> None:
        lost, survivor = lost_and_survivor(cluster, lost_role)
        cluster.sites.network.block(survivor.name, WITNESS)
        await rebuild_machine(lost)
        assert survivor.controls[DATA].replica.group.is_partitioned
        (command,) = await advised_commands(cluster, survivor)
        assert (await cluster.operator.run(survivor, command)).status == 0
        cluster.sites.network.unblock(survivor.name, WITNESS)

    assert violations(script, is_group=True) == []


@pytest.mark.suite("campaigns")
@pytest.mark.slow
def test_resync_does_not_retire_a_peer_that_is_only_down() -> None:
    async def script(cluster: ActiveActiveCluster) -> None:
        down, survivor = lost_and_survivor(cluster, PairRole.S_VOL)
        down.kill(power=False)
        await asyncio.sleep(5.0)
        assert (await cluster.operator.run(survivor, f"cci pairresync {DATA} --good p")).status == 221
        down.start()

    assert violations(script) == []


@pytest.mark.suite("campaigns")
@pytest.mark.parametrize("informant", [pytest.param("link", marks=pytest.mark.slow), "witness"])
def test_retired_array_is_refused_and_serves_nothing(informant: str) -> None:
    """Its tiebreak register is still empty, because the survivor had no witness when it accepted the replacement."""

    async def script(cluster: ActiveActiveCluster) -> None:
        network = cluster.sites.network
        lost, survivor = lost_and_survivor(cluster, PairRole.S_VOL)
        network.block(survivor.name, WITNESS)
        lost.kill(power=False)
        old_image = lost.state.image()
        old_volumes = dict(lost.disk.volumes)
        await rebuild_machine(lost)
        assert (await cluster.operator.run(survivor, resync("group", survivor, "--wait"))).status == 0
        network.unblock(survivor.name, WITNESS)
        await cluster.wait_until_protected("the rebuilt pairs are not protected")
        await lost.stop()
        new_image = lost.state.image()
        new_volumes = lost.disk.volumes
        lost.state.restore(old_image)
        lost.disk.volumes = old_volumes
        silent = WITNESS if informant == "link" else survivor.name
        network.block(lost.name, silent)
        lost.start()
        await asyncio.sleep(8.0)
        assert all(control.replica.is_quarantined for control in lost.controls.values())
        assert "has replaced this array" in (await cluster.operator.run(lost, "status")).text
        assert (await cluster.operator.run(survivor, resync("group", survivor))).status
        lost.kill(power=False)
        lost.state.restore(new_image)
        lost.disk.volumes = new_volumes
        network.unblock(lost.name, silent)
        lost.start()

    assert violations(script, is_group=True) == []


async def accept(array: SimulatedArray) -> None:
    assert array.process is not None and array.peer_connection is not None
    await array.process.start(array.peer_connection.accept_replacement())


def test_authorised_replacement_is_rebuilt_without_a_command_after_a_restart() -> None:
    async def script(cluster: ActiveActiveCluster) -> None:
        lost, survivor = lost_and_survivor(cluster, PairRole.P_VOL)
        lost.kill(power=True)
        await asyncio.sleep(2.5)  # the tiebreak is still running
        await accept(survivor)
        assert failover_state.is_standalone(survivor.controls[DATA].replica)
        survivor.kill(power=False)
        survivor.start()
        await rebuild_machine(lost)

    assert violations(script) == []


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("PAIRVOL_REPLACEMENT_SEEDS", "4"))))
def test_repeated_resync_completes_after_either_array_is_killed(seed: int) -> None:
    async def script(cluster: ActiveActiveCluster) -> None:
        random = cluster.sites.random
        lost, survivor = random.sample(cluster.sites.arrays, 2)
        await rebuild_machine(lost)
        for _ in range(3):
            if survivor.controls[DATA].replica.state is not PairState.PSUE:
                break
            command = asyncio.create_task(cluster.operator.run(survivor, resync("group", survivor)))
            await asyncio.sleep(random.choice((0.03, 0.1, 1.5)) * random.random())
            victim = random.choice((lost, survivor))
            victim.kill(power=False)
            victim.start()
            await command
            await asyncio.sleep(4.0)
        await cluster.operator.run(survivor, resync("group", survivor))

    assert violations(script, seed, is_group=True) == []


def test_stale_survivor_becomes_the_source_only_by_force_at_either_site() -> None:
    """The empty array has the P-VOL, and so leads the resync, although only the survivor knows that it is stale."""

    async def script(cluster: ActiveActiveCluster) -> None:
        lost, survivor = lost_and_survivor(cluster, PairRole.P_VOL)
        assert (await cluster.operator.run(lost, f"pair split {DATA}")).status == 0
        await next(host for host in cluster.hosts if host.array == lost.name).complete(Kind.WRITE, DATA, lost.name)
        cluster.oracle.excuse("the only replica with the last writes is lost")
        await rebuild_machine(lost)
        await accept(survivor)
        await asyncio.sleep(3.0)
        for array in (lost, survivor):
            assert resync(DATA, survivor, "--incomplete") in (await cluster.operator.run(array, f"status {DATA}")).text
            for command in (resync(DATA, survivor), f"pair resync {DATA}"):
                assert (await cluster.operator.run(array, command)).status
        assert (await cluster.operator.run(lost, resync(DATA, survivor, "--incomplete"))).status == 0

    assert violations(script) == []
