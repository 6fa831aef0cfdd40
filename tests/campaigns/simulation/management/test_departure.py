"""The moves of hosts and groups before a planned stop closes the sessions, in virtual time."""

import asyncio
import time
from collections.abc import Callable, Collection
from functools import partial
from unittest.mock import patch

import pytest

from storage_model.pair.states import PairRole
from storage_model.pair.timeouts import STOP_GRACE_SECONDS, STOP_PATH_CHANGE_SECONDS
from target.array.stop import departure
from target.replication.replica import failover_state
from tests.campaigns.simulation.management.linux_host import CHECK_SECONDS, LinuxHost
from tests.campaigns.simulation.management.steps import GOOD_DATA, Scenario, fill, query
from tests.campaigns.simulation.management.world import ADDRESSES, World
from tests.support.cdbs import RESERVE_6, TEST_UNIT_READY

pytestmark = pytest.mark.sample("none")

type Simulate = Callable[[Scenario], None]
ACTIVE = "--active-active"
PASSIVE = "--active-passive --auto-failover"
BOTH = ("berlin", "paris")


async def add_volumes(world: World, mode: str, *names: str) -> None:
    """Add volumes with their primaries at berlin."""
    await world.must("pair swap db")
    for name in names:
        await world.must(f"volume add {name} 1M {mode}")
        await world.must(f"pair wait {name} protected")


async def start_host(
    world: World, name: str, volumes: str, mapped: Collection[str] = (), sites: Collection[str] = BOTH
) -> LinuxHost:
    settings = await query(world, f"host add iqn.2026-11.org.example:{name} --volume {volumes}")
    host = LinuxHost(world, settings, sites, mapped)
    host.start()
    await asyncio.sleep(0.5)
    await host.scan()
    await asyncio.sleep(2 * CHECK_SECONDS + 1)
    return host


def begin_stop(world: World, site: str) -> asyncio.Task[None]:
    machine = world.sites[site]
    return machine.process.start(machine.array.prepare_stop(lambda progress: None))


async def stop_service(world: World, site: str) -> float:
    """Stop an array as SIGTERM does, and return the seconds for which it has kept its sessions."""
    began = time.monotonic()
    await begin_stop(world, site)
    seconds = time.monotonic() - began

    await world.sites[site].stop()
    await asyncio.sleep(1)
    return seconds


def has_taken_over(world: World, site: str, volume: str) -> bool:
    peer = world.sites[site].array.peer
    assert peer is not None
    return failover_state.is_standalone(peer.controls[volume].replica)


def is_primary(world: World, site: str, volume: str) -> bool:
    """Unlike :func:`has_taken_over`, this also shows a handover while the link is still up."""
    peer = world.sites[site].array.peer
    assert peer is not None
    return peer.controls[volume].replica.role is PairRole.P_VOL


async def restart_in_turn(mode: str, world: World) -> None:
    await add_volumes(world, mode, "app")
    host = await start_host(world, "host", "app", mapped=["app"])

    assert await stop_service(world, "berlin") < 1
    await asyncio.sleep(CHECK_SECONDS)
    await world.sites["berlin"].start_and_wait()
    await stop_service(world, "paris")

    assert has_taken_over(world, "berlin", "app")
    assert not host.stalled


@pytest.mark.parametrize("mode", [ACTIVE, PASSIVE])
def test_multipath_host_never_waits_while_the_arrays_restart_in_turn(simulate: Simulate, mode: str) -> None:
    simulate(partial(restart_in_turn, mode))


async def stop_under_mixed_hosts(mode: str, world: World) -> None:
    await add_volumes(world, mode, "app", "plain", "single")
    mixed = await start_host(world, "mixed", "app plain", mapped=["app"])
    single = await start_host(world, "single", "app single", sites=["berlin"])

    # Neither rescans nor the polls of a disk monitor are path checks at both sites.
    for _ in range(2):
        await mixed.scan()
        await asyncio.sleep(3)
        await mixed.send("berlin", "plain", TEST_UNIT_READY)
        await asyncio.sleep(3)
    await stop_service(world, "berlin")

    assert not mixed.errors and not single.errors
    assert (mixed.stalled, single.stalled) == ({"plain"}, {"app", "single"})


@pytest.mark.parametrize("mode", [ACTIVE, PASSIVE])
def test_only_paths_of_multipath_maps_get_not_ready(simulate: Simulate, mode: str) -> None:
    simulate(partial(stop_under_mixed_hosts, mode))


async def stop_under_reservation(world: World) -> None:
    await add_volumes(world, ACTIVE, "app")
    host = await start_host(world, "host", "app", mapped=["app"])
    assert await host.send("berlin", "app", RESERVE_6)

    await begin_stop(world, "berlin")
    assert await host.send("berlin", "app", TEST_UNIT_READY)


def test_holder_of_a_scsi_2_reservation_keeps_its_path(simulate: Simulate) -> None:
    simulate(stop_under_reservation)


async def stop_under_idle_host(world: World) -> None:
    await add_volumes(world, ACTIVE, "app")
    host = await start_host(world, "host", "app", mapped=["app"])
    host.is_writing = False
    await asyncio.sleep(0.5)

    assert 1 < await stop_service(world, "berlin") < STOP_PATH_CHANGE_SECONDS + 1
    host.is_writing = True
    await asyncio.sleep(1)
    assert not host.stalled


def test_stop_waits_for_the_next_check_of_an_idle_host(simulate: Simulate) -> None:
    simulate(stop_under_idle_host)


async def stop_both_arrays(world: World) -> None:
    await add_volumes(world, ACTIVE, "app")
    await start_host(world, "host", "app", mapped=["app"])

    began = time.monotonic()
    await asyncio.gather(*(begin_stop(world, site) for site in BOTH))
    assert time.monotonic() - began < 1
    assert not is_primary(world, "paris", "app")


def test_arrays_that_stop_together_send_no_host_to_each_other(simulate: Simulate) -> None:
    simulate(stop_both_arrays)


async def signal_again_during_hold(world: World) -> None:
    """The first handover ends after its request for the hold, so paris still holds a write at the second."""
    await add_volumes(world, ACTIVE, "app")
    await start_host(world, "host", "app", mapped=["app"])
    settings = await query(world, "host add iqn.2026-11.org.example:guest --volume app")
    guest = LinuxHost(world, settings, ["paris"], [], is_qemu=True)
    guest.start()
    await asyncio.sleep(2)

    peer = world.sites["paris"].array.peer
    assert peer is not None
    unit = peer.controls["app"].pair.unit
    hold_commands = unit.hold_commands
    stopping = begin_stop(world, "berlin")

    def signal_and_hold(released: asyncio.Event, on_drained: Callable[[], None]) -> None:
        stopping.cancel()
        hold_commands(released, on_drained)

    with patch.object(unit, "hold_commands", signal_and_hold):
        await asyncio.wait([stopping])
    await asyncio.sleep(0.2)
    assert not is_primary(world, "paris", "app")

    await world.sites["berlin"].stop()
    await asyncio.sleep(1)
    assert has_taken_over(world, "paris", "app")
    assert not guest.errors


def test_second_signal_during_a_handover_fails_no_write_at_the_peer(simulate: Simulate) -> None:
    simulate(signal_again_during_hold)


async def stop_without_second_path(mode: str, world: World) -> None:
    await add_volumes(world, mode, "app")
    await start_host(world, "host", "app", mapped=["app"], sites=["berlin"])

    # The closing of the sessions can take the rest of the container's time, so the group must have left before.
    began = time.monotonic()
    await begin_stop(world, "berlin")
    assert STOP_GRACE_SECONDS <= time.monotonic() - began < 9
    assert is_primary(world, "paris", "app")


@pytest.mark.parametrize("mode", [ACTIVE, PASSIVE])
def test_wait_for_a_hosts_second_path_ends_before_a_container_is_killed(simulate: Simulate, mode: str) -> None:
    simulate(partial(stop_without_second_path, mode))


async def cut_link_during_wait_for_host(world: World) -> None:
    await add_volumes(world, PASSIVE, "app")
    await start_host(world, "host", "app", mapped=["app"], sites=["berlin"])

    stopping = asyncio.create_task(stop_service(world, "berlin"))
    await asyncio.sleep(1)
    world.set_connected("berlin", "paris", is_connected=False)
    await asyncio.sleep(3)
    world.set_connected("berlin", "paris", is_connected=True)
    await stopping
    assert has_taken_over(world, "paris", "app")


def test_short_link_failure_during_the_wait_for_a_host_strands_no_group(simulate: Simulate) -> None:
    simulate(cut_link_during_wait_for_host)


async def interrupt_wait_for_resync(mode: str, is_killed: bool, world: World) -> None:
    """No witness is reachable, so paris serves a group only if berlin has handed it over."""
    await add_volumes(world, mode, "app", "single", "bulk")
    plain = await start_host(world, "host", "app")
    single = await start_host(world, "single", "single", sites=["berlin"])
    for address in ADDRESSES.values():
        world.network.block(address, world.etcd.machine.name)
    await asyncio.sleep(30)

    await world.must("pair throttle bulk 64K")
    world.set_connected("berlin", "paris", is_connected=False)
    await asyncio.sleep(10)
    await fill(world, "bulk", GOOD_DATA)
    world.set_connected("berlin", "paris", is_connected=True)
    await world.must("pair wait app in-sync")
    await world.must("pair wait single in-sync")

    for host in (plain, single):
        host.errors.clear()  # those of the link cut, which Linux would have retried
    stopping = begin_stop(world, "berlin")
    await asyncio.sleep(4)  # longer than paris waits before it retries a resync
    assert not stopping.done()
    assert not single.errors and not is_primary(world, "paris", "single")

    if is_killed:
        world.sites["berlin"].freeze(loses_power=False)()
    else:
        world.set_connected("berlin", "paris", is_connected=False)
    await asyncio.sleep(10)
    assert has_taken_over(world, "paris", "app")
    assert not plain.errors


async def wait_long_for_resync(world: World) -> None:
    await add_volumes(world, PASSIVE, "app", "bulk")
    host = await start_host(world, "host", "app")
    await world.must("pair throttle bulk 64K")
    world.set_connected("berlin", "paris", is_connected=False)
    await asyncio.sleep(10)
    await fill(world, "bulk", GOOD_DATA)
    world.set_connected("berlin", "paris", is_connected=True)
    await world.must("pair wait app in-sync")

    with patch.object(departure, "STOP_PATH_CHECKS_SECONDS", 4):  # no throttle makes this resync outlast the real time
        _ = begin_stop(world, "berlin")
        await asyncio.sleep(2)
        assert await host.send("berlin", "app", TEST_UNIT_READY) is None
        await asyncio.sleep(4)
        assert await host.send("berlin", "app", TEST_UNIT_READY) is False


def test_busy_ends_so_that_a_multipath_host_without_checks_can_move(simulate: Simulate) -> None:
    simulate(wait_long_for_resync)


@pytest.mark.parametrize("is_killed", [True, False])
@pytest.mark.parametrize("mode", [ACTIVE, PASSIVE])
def test_wait_for_a_resync_keeps_only_the_groups_that_need_this_array(
    simulate: Simulate, mode: str, is_killed: bool
) -> None:
    simulate(partial(interrupt_wait_for_resync, mode, is_killed))
