"""A host's writes through planned stops and network faults, and what health reports of them, in virtual time."""

import asyncio
import errno
import time
from collections.abc import Callable
from functools import partial
from unittest.mock import patch

import pytest

from storage_model.pair.timeouts import NO_HOST_DELAY_SECONDS, STOP_ESTIMATE_SECONDS, STOP_LINK_WAIT_SECONDS
from storage_model.process.listening_sockets import Purpose
from target.api.health_report import Kind
from target.health.monitor import SECOND_LOGIN_SECONDS
from target.health.write_watch import REJECTION_SECONDS
from target.replication.control.group import PairGroup
from target.replication.failover import handover_queue, planned_stop
from target.replication.failover.monitor import FailoverMonitor
from target.replication.replica import failover_state
from tests.campaigns.simulation.management.steps import (
    GOOD_DATA,
    NEW_DATA,
    Scenario,
    fill,
    has_data,
    is_writable,
    query,
)
from tests.campaigns.simulation.management.world import ADDRESSES, World
from tests.campaigns.simulation.management.writer import Writer

pytestmark = pytest.mark.sample("none")

type Simulate = Callable[[Scenario], None]
HOST = "iqn.2026-11.org.example:app"
NEIGHBOUR = "iqn.2026-11.org.example:neighbour"
PASSIVE = "--active-passive --auto-failover"
MODES = ["--active-active", PASSIVE]


async def add_volume(world: World, mode: str = PASSIVE) -> None:
    """Add the volume ``app``, with its primary at berlin."""
    await world.must("pair swap db")
    await world.must(f"volume add app 1M {mode}")
    await world.must("pair wait app protected")


async def start_host(world: World, options: str = "") -> Writer:
    writer = Writer(world, await query(world, f"host add {HOST} --volume app {options}"))
    writer.start()
    await asyncio.sleep(2)
    return writer


def connect_host(world: World, site: str, *, is_connected: bool, machine: str = "host") -> None:
    change = world.network.unblock if is_connected else world.network.block
    change(machine, ADDRESSES[site])
    change(ADDRESSES[site], machine)


# Planned stops


async def stop_service(world: World, site: str) -> float:
    """Stop an array as SIGTERM does, and return the seconds that it has waited for its peer."""
    machine = world.sites[site]
    began = time.monotonic()
    await machine.process.start(machine.array.prepare_stop(lambda progress: None))
    seconds = time.monotonic() - began
    await machine.stop()
    return seconds


async def leave_berlin_behind(world: World, mode: str = PASSIVE) -> None:
    """Stop berlin, and write as much at paris as a resync copies in 16 s."""
    await add_volume(world, mode)
    assert await stop_service(world, "berlin") < 0.1
    await world.must("pair throttle app 64K", "paris")
    await fill(world, "app", GOOD_DATA, "paris")


async def reboot_in_turn(mode: str, has_witness: bool, world: World) -> None:
    await leave_berlin_behind(world, mode)
    if not has_witness:
        for address in ADDRESSES.values():
            world.network.block(address, world.etcd.machine.name)
    world.sites["berlin"].start()

    stopping = asyncio.create_task(stop_service(world, "paris"))
    await asyncio.sleep(2)
    await fill(world, "app", NEW_DATA, "paris")
    await stopping

    assert await has_data(world, "app", NEW_DATA)
    await fill(world, "app", GOOD_DATA)


@pytest.mark.parametrize("has_witness", [True, False])
@pytest.mark.parametrize("mode", MODES)
def test_stop_serves_hosts_until_it_can_hand_over(simulate: Simulate, mode: str, has_witness: bool) -> None:
    simulate(partial(reboot_in_turn, mode, has_witness))


async def stop_during_reconnection(world: World) -> None:
    """Until berlin's first heartbeat arrives, its latest one is still that which announced its own stop."""
    await add_volume(world, "--active-active")
    await stop_service(world, "berlin")
    await fill(world, "app", GOOD_DATA, "paris")
    peer = world.sites["paris"].array.peer
    assert peer is not None

    connected = asyncio.Event()

    def skip_heartbeat(monitor: FailoverMonitor) -> None:
        if peer.link.is_up:  # paris sends one as soon as it is connected
            connected.set()

    world.sites["berlin"].start()
    with patch.object(FailoverMonitor, "send_heartbeat", skip_heartbeat):
        await connected.wait()
    await stop_service(world, "paris")

    assert await has_data(world, "app", GOOD_DATA)
    await fill(world, "app", NEW_DATA)


def test_stop_hands_over_to_a_peer_that_has_just_connected(simulate: Simulate) -> None:
    simulate(stop_during_reconnection)


async def restart_repeatedly(world: World) -> None:
    """Each resync in quick succession doubles the backoff before the next."""
    await add_volume(world)
    for _ in range(4):
        await world.must("pair wait app protected")
        await stop_service(world, "berlin")
        await fill(world, "app", GOOD_DATA, "paris")
        await world.sites["berlin"].start_and_wait()

    assert await stop_service(world, "paris") < 2
    await fill(world, "app", NEW_DATA)


def test_stop_skips_the_backoff_of_the_resync(simulate: Simulate) -> None:
    simulate(restart_repeatedly)


async def absent_peer(world: World) -> None:
    await leave_berlin_behind(world)
    assert await stop_service(world, "paris") < STOP_LINK_WAIT_SECONDS + 1


async def slow_copy(world: World) -> None:
    await leave_berlin_behind(world)
    await world.sites["berlin"].start_and_wait()
    with patch.object(planned_stop, "STOP_MAX_WAIT_SECONDS", 11):  # no throttle makes 1 MiB take five minutes
        assert await stop_service(world, "paris") < STOP_ESTIMATE_SECONDS + 3


async def stopping_peer(world: World) -> None:
    await leave_berlin_behind(world)
    await world.sites["berlin"].start_and_wait()
    assert max(await asyncio.gather(*(stop_service(world, site) for site in world.sites))) < 1


async def copy_without_automatic_failover(world: World) -> None:
    await world.must("pair wait db protected")
    await world.must("pair split log")
    await world.must("pair throttle log 64K")
    await fill(world, "log", GOOD_DATA)
    await world.must("pair resync log")
    assert await stop_service(world, "berlin") < 0.1


@pytest.mark.parametrize("scenario", [absent_peer, slow_copy, stopping_peer, copy_without_automatic_failover])
def test_stop_does_not_wait_in_vain(simulate: Simulate, scenario: Scenario) -> None:
    simulate(scenario)


async def stop_both_at_once(world: World) -> None:
    await add_volume(world, "--active-active")
    await world.stop()

    for site in world.sites.values():  # the one that has received the group continues alone
        await site.start_and_wait()
        if await is_writable(world, "app", site.name):
            return
        await site.stop()
    raise AssertionError("neither site continues alone")


def test_arrays_that_stop_together_do_not_return_a_group_to_each_other(simulate: Simulate) -> None:
    simulate(stop_both_at_once)


async def stop_with_slow_handovers(world: World) -> None:
    """The first groups have been handed over for longer than the peer waits before it retries a resync."""
    await add_volume(world)
    await world.must("volume add other 1M --active-active")
    hand_over = PairGroup.hand_over
    started: dict[str, float] = {}

    async def hand_over_slowly(group: PairGroup) -> bool:
        started[group.replicas.name] = time.monotonic()
        await asyncio.sleep(5)
        return await hand_over(group)

    with (
        patch.object(handover_queue, "MAX_CONCURRENT_HANDOVERS", 1),
        patch.object(PairGroup, "hand_over", hand_over_slowly),
    ):
        await stop_service(world, "berlin")

    assert started["app"] + 5 <= min(started["db"], started["other"])  # its hosts are waiting
    peer = world.sites["paris"].array.peer
    assert peer is not None
    assert all(failover_state.is_standalone(peer.controls[name].replica) for name in ("app", "db", "other"))

    await world.sites["berlin"].start_and_wait()
    await world.must("pair wait app protected")


def test_groups_are_handed_over_in_turn_and_need_no_tiebreak(simulate: Simulate) -> None:
    simulate(stop_with_slow_handovers)


async def stop_with_failing_handovers(world: World) -> None:
    await add_volume(world)
    with (
        patch.multiple(handover_queue, MAX_CONCURRENT_HANDOVERS=1, MAX_CONSECUTIVE_FAILURES=1),
        patch.object(PairGroup, "hand_over", return_value=False) as hand_over,
    ):
        await stop_service(world, "berlin")
    assert hand_over.call_count == 1
    assert (await wait_for_winner(world))[0] == "paris"


def test_stop_leaves_the_groups_to_the_tiebreak_if_handovers_keep_failing(simulate: Simulate) -> None:
    simulate(stop_with_failing_handovers)


# The head start at the witness


async def wait_for_winner(world: World, volume: str = "app") -> tuple[str, float]:
    """Return the site that continues alone with the volume, and the seconds until it does."""
    began = time.monotonic()
    while time.monotonic() - began < 30:
        await asyncio.sleep(0.05)
        for site in world.sites.values():
            assert site.array.peer is not None
            if site.is_running and failover_state.is_standalone(site.array.peer.controls[volume].replica):
                return site.name, time.monotonic() - began
    raise AssertionError("no site continues")


async def kill_primary(has_host: bool, world: World) -> None:
    await add_volume(world)
    if has_host:
        await start_host(world)

    world.sites["berlin"].freeze(loses_power=False)()
    _, seconds = await wait_for_winner(world)
    assert seconds < NO_HOST_DELAY_SECONDS


@pytest.mark.parametrize("has_host", [True, False])
def test_failover_with_a_responding_host_or_without_hosts_is_not_delayed(simulate: Simulate, has_host: bool) -> None:
    simulate(partial(kill_primary, has_host))


async def add_volumes(world: World, mode: str, *names: str) -> None:
    """Add ``app`` and the volumes ``names``, each in its own group and with its primary at berlin."""
    await add_volume(world, mode)
    for name in names:
        await world.must(f"volume add {name} 1M {mode}")
        await world.must(f"pair wait {name} protected")


async def start_neighbour(world: World, options: str) -> None:
    """Start a second host, on the machine ``neighbour``."""
    Writer(world, await query(world, f"host add {NEIGHBOUR} {options}"), "neighbour").start()
    await asyncio.sleep(2)


async def cut_line(world: World, *volumes: str) -> list[str]:
    """Cut the link, leave the host only paris and its neighbour only berlin, and return the winner of each volume."""
    connect_host(world, "berlin", is_connected=False)
    connect_host(world, "paris", is_connected=False, machine="neighbour")
    world.set_connected("berlin", "paris", is_connected=False)
    return [(await wait_for_winner(world, volume))[0] for volume in volumes]


async def cut_line_beside_neighbour(mode: str, options: str, expected: list[str], world: World) -> None:
    await add_volumes(world, mode, "other")
    await start_host(world)
    await start_neighbour(world, options)
    assert await cut_line(world, "app", "other") == expected


@pytest.mark.parametrize(
    ("neighbour", "winners"),
    [
        ("--volume other", ["paris", "berlin"]),
        ("--volume app other --read-only", ["paris", "berlin"]),
        ("--volume app other", ["berlin", "berlin"]),
    ],
)
@pytest.mark.parametrize("mode", MODES)
def test_only_a_writer_of_the_group_keeps_it_from_a_writer_at_the_secondary(
    simulate: Simulate, mode: str, neighbour: str, winners: list[str]
) -> None:
    simulate(partial(cut_line_beside_neighbour, mode, neighbour, winners))


REACHES = {"both": ("berlin", "paris"), "berlin": ("berlin",), "paris": ("paris",), "neither": ()}


async def cut_link_with_reach(mode: str, writer: str, neighbour: str, world: World) -> None:
    """The writer of ``app`` and the host of another volume each still reach the sites of one of the ``REACHES``."""
    await add_volumes(world, mode, "other")
    host = await start_host(world)
    await start_neighbour(world, "--volume other")

    for machine, reach in (("host", writer), ("neighbour", neighbour)):
        for site in world.sites:
            connect_host(world, site, is_connected=site in REACHES[reach], machine=machine)
    world.set_connected("berlin", "paris", is_connected=False)

    # A silent writer is restarted at a site that hosts reach.
    useful_sites = REACHES[writer] or REACHES[neighbour] or REACHES["both"]
    assert (await wait_for_winner(world))[0] == useful_sites[0]

    connect_host(world, useful_sites[0], is_connected=True)
    await host.stop()
    assert await host.check("app") == "complete"


@pytest.mark.parametrize("neighbour", REACHES)
@pytest.mark.parametrize("writer", REACHES)
@pytest.mark.parametrize("mode", MODES)
def test_array_that_can_serve_wins_and_else_the_primary(
    simulate: Simulate, mode: str, writer: str, neighbour: str
) -> None:
    simulate(partial(cut_link_with_reach, mode, writer, neighbour))


async def lose_portals(sites: tuple[str, ...], has_host: bool, expected: str, world: World) -> None:
    await add_volume(world)
    if has_host:  # its only session is at berlin, and dies with the portal
        connect_host(world, "paris", is_connected=False)
        await start_host(world)
        connect_host(world, "berlin", is_connected=False)

    portals = [each for site in sites for each in world.sites[site].array.sockets if each.purpose is Purpose.PORTAL]
    for portal in portals:
        patch.object(portal, "find_error", return_value=OSError(errno.EADDRNOTAVAIL)).start()

    world.set_connected("berlin", "paris", is_connected=False)
    assert (await wait_for_winner(world))[0] == expected


@pytest.mark.parametrize(("sites", "winner"), [(("berlin",), "paris"), (("berlin", "paris"), "berlin")])
@pytest.mark.parametrize("has_host", [True, False])
def test_primary_without_a_portal_yields(
    simulate: Simulate, sites: tuple[str, ...], has_host: bool, winner: str
) -> None:
    simulate(partial(lose_portals, sites, has_host, winner))


async def cut_line_with_several_groups(options: str, world: World) -> None:
    await add_volumes(world, "--active-active", "journal", "other")
    await start_host(world, f"journal {options}")
    await start_neighbour(world, "--volume other")
    assert await cut_line(world, "app", "journal", "other") == ["paris", "paris", "berlin"]


@pytest.mark.parametrize("options", ["", "--read-only"])
def test_all_groups_of_a_host_follow_it(simulate: Simulate, options: str) -> None:
    simulate(partial(cut_line_with_several_groups, options))


async def cut_line_with_single_path(world: World) -> None:
    await add_volumes(world, "--active-active", "other")
    connect_host(world, "berlin", is_connected=False)
    await start_host(world)
    await start_neighbour(world, "--volume other")
    assert await cut_line(world, "app", "other") == ["paris", "berlin"]


def test_group_follows_a_host_that_has_never_reached_the_primary(simulate: Simulate) -> None:
    simulate(cut_line_with_single_path)


async def cut_line_after_revocation(world: World) -> None:
    await add_volumes(world, "--active-active", "other")
    await start_host(world)
    await start_neighbour(world, "--volume app other")
    await world.must(f"host remove {NEIGHBOUR} --volume app --force")
    assert await cut_line(world, "app", "other") == ["paris", "berlin"]


def test_host_that_has_lost_its_access_does_not_keep_the_group(simulate: Simulate) -> None:
    simulate(cut_line_after_revocation)


async def cut_off_primary_with_unused_volume(world: World) -> None:
    await add_volumes(world, PASSIVE, "unused")
    await start_host(world)
    assert await cut_line(world, "app", "unused") == ["paris", "paris"]


def test_group_without_hosts_leaves_an_array_that_no_host_reaches(simulate: Simulate) -> None:
    simulate(cut_off_primary_with_unused_volume)


async def lose_site_with_neighbour(world: World) -> None:
    """The neighbour is lost with berlin. The host stands by for ``app``, and nobody uses ``unused``."""
    await add_volumes(world, PASSIVE, "other", "unused")
    await start_host(world)
    await start_neighbour(world, "--volume app other")

    connect_host(world, "paris", is_connected=False, machine="neighbour")
    world.sites["berlin"].freeze(loses_power=False)()
    app, other, unused = await asyncio.gather(*(wait_for_winner(world, each) for each in ("app", "other", "unused")))
    assert max(app[1], unused[1]) < NO_HOST_DELAY_SECONDS < other[1]


def test_site_loss_delays_only_groups_whose_hosts_are_all_lost(simulate: Simulate) -> None:
    simulate(lose_site_with_neighbour)


# A resync during a tiebreak


async def resync_during_tiebreak(world: World) -> None:
    await add_volume(world)
    for address in ADDRESSES.values():
        world.network.block(address, world.etcd.machine.name)
    world.set_connected("berlin", "paris", is_connected=False)
    await asyncio.sleep(3)

    refused = await world.pairvol("pair resync app --from berlin")
    assert refused.status and "the tiebreak is not decided" in refused.error
    assert "in progress; retry" in (await world.pairvol("cci pairresync app --force")).error

    world.loop.call_later(1, partial(world.set_connected, "berlin", "paris", is_connected=True))
    assert "app: in sync" in await world.must("pair resync app --wait")


def test_resync_waits_for_a_tiebreak_and_never_calls_its_pair_in_sync(simulate: Simulate) -> None:
    simulate(resync_during_tiebreak)


# Health


def count_reports(world: World, kind: Kind = Kind.HOST_CANNOT_WRITE) -> int:
    """Return the number of findings of this kind at all running sites."""
    reports = [site.array.health() for site in world.sites.values() if site.is_running]
    return sum(finding.kind is kind and HOST in finding.text for each in reports for finding in each.findings)


async def expect_no_report(world: World, seconds: float) -> None:
    for _ in range(round(seconds)):
        await asyncio.sleep(1)
        assert count_reports(world) == 0


async def lose_path_to_primary(world: World) -> None:
    await add_volume(world)
    await start_host(world)
    await expect_no_report(world, REJECTION_SECONDS + 5)  # although it tries the secondary first for every other write

    connect_host(world, "berlin", is_connected=False)
    await expect_no_report(world, REJECTION_SECONDS - 1)
    await asyncio.sleep(5)
    assert count_reports(world) == 2
    assert (await world.pairvol("health")).output.startswith(f"AT RISK: app: {HOST} cannot write")

    connect_host(world, "berlin", is_connected=True)
    await asyncio.sleep(5)
    assert count_reports(world) == 0


def test_host_is_reported_while_it_reaches_only_the_secondary(simulate: Simulate) -> None:
    simulate(lose_path_to_primary)


async def failover_and_return(world: World) -> None:
    await add_volume(world)
    await start_host(world)
    await asyncio.sleep(REJECTION_SECONDS)

    world.set_connected("berlin", "paris", is_connected=False)
    await expect_no_report(world, REJECTION_SECONDS + 5)
    world.set_connected("berlin", "paris", is_connected=True)
    await expect_no_report(world, 10)


async def read_only_host(world: World) -> None:
    await add_volume(world)
    await start_host(world, "--read-only")
    await expect_no_report(world, REJECTION_SECONDS + 5)


@pytest.mark.parametrize("scenario", [failover_and_return, read_only_host])
def test_harmless_rejections_are_not_reported(simulate: Simulate, scenario: Scenario) -> None:
    simulate(scenario)


async def never_reach_secondary(world: World) -> None:
    await add_volume(world)
    connect_host(world, "paris", is_connected=False)
    await start_host(world)
    await expect_no_report(world, SECOND_LOGIN_SECONDS + 3)
    assert count_reports(world, Kind.HOST_AT_ONE_SITE) == 2


def test_host_without_a_path_to_the_secondary_is_reported(simulate: Simulate) -> None:
    simulate(never_reach_secondary)
