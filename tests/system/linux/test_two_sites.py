"""Quorum disk arbitration between two Linux guests, each with its own shim and array."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.system.linux.guest import Guest, Step
from tests.system.linux.network import Network
from tests.system.linux.pair_in_network import PAIR, TARGETS, PairInNetwork, portal
from tests.system.linux.shim_in_guest import SHIM_PORTAL, shim

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

RACES = 20


async def race(pair: PairInNetwork, hosts: list[Step]) -> None:
    """Send RESERVE from both hosts at once, check that exactly one wins, and re-arm the pair."""
    await asyncio.gather(*(host.tell("reserve") for host in hosts))
    answers = await asyncio.gather(*(host.announces("answer") for host in hosts))
    assert sorted(answers) == ["CONFLICT", "GOOD"], f"{answers}\n{pair.logs()}"
    winner = answers.index("GOOD")
    # The owner's RELEASE re-arms the pair, in COPY as well as in PAIR.
    await hosts[winner].tell("release")
    assert await hosts[winner].announces("answer") == "GOOD"
    await pair.both_wait("armed")


async def arm(pair: PairInNetwork) -> None:
    """Start the arrays, then create and split the quorum pair, so that the first RESERVE wins."""
    await pair.start()
    await pair.cli(0, "cci", "paircreate", PAIR)
    await pair.both_wait("in-sync")
    await pair.cli(0, "cci", "pairsplit", PAIR)


async def test_reserve_race_has_exactly_one_winner(
    guest: Guest, second_guest: Guest, network: Network, linux_directory: Path
) -> None:
    """RESERVE by two guests through two shims to two arrays, 20 times: one GOOD, one RESERVATION CONFLICT"""
    pair = PairInNetwork(network, linux_directory / "pair")
    async with AsyncExitStack() as cleanup:
        cleanup.push_async_callback(pair.stop)
        await arm(pair)
        hosts = []
        for site, machine in enumerate((guest, second_guest)):
            await cleanup.enter_async_context(shim(machine, portal(site)))
            hosts.append(await machine.start("races.sh", {"TARGET": TARGETS[site], "PORTAL": SHIM_PORTAL}))
        for host in hosts:
            await host.announces("ready")
        for _ in range(RACES):
            await race(pair, hosts)
        for host in hosts:
            await host.tell("end")
            await host.ended()


async def test_owner_keeps_quorum_disk_after_a_new_login(guest: Guest, network: Network, linux_directory: Path) -> None:
    """the quorum disk's owner logs out and in with a new ISID, and remains the owner"""
    pair = PairInNetwork(network, linux_directory / "owner")
    try:
        await arm(pair)
        async with shim(guest, portal(0)):
            await guest.run("owner_returns.sh", {"TARGET": TARGETS[0], "PORTAL": SHIM_PORTAL})
    finally:
        await pair.stop()
