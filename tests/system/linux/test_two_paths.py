"""Failover of an active/passive pair under a host that has a dm-multipath path to each array."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from target.management.pair_control.takeover import TakeoverResult
from tests.system.linux.guest import Guest, Step
from tests.system.linux.network import Network
from tests.system.linux.pair_in_network import DATA_PAIR, TARGETS, PairInNetwork, portal

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


async def with_two_paths(guest: Guest, pair: PairInNetwork, script: str) -> Step:
    """Create the data pair with its P-VOL at site 0, and start a script with a path to each array."""
    await pair.start()
    await pair.cli(0, "cci", "paircreate", DATA_PAIR)
    await pair.both_wait("in-sync", DATA_PAIR)
    where = {f"TARGET_{site}": TARGETS[site] for site in (0, 1)} | {f"PORTAL_{site}": portal(site) for site in (0, 1)}
    return await guest.start(script, where)


@asynccontextmanager
async def two_paths(guest: Guest, pair: PairInNetwork) -> AsyncIterator[Step]:
    """Run I/O on the pair for the duration of the block, and check that the guest saw no error."""
    try:
        step = await with_two_paths(guest, pair, "two_paths.sh")
        await step.announces("pass")
        yield step
        await step.tell("end")
        await step.ended()
    finally:
        await pair.stop()


async def wait_for_full_pass(step: Step) -> None:
    """Wait for the I/O pass in progress, and for one more."""
    await step.announces("pass")
    await step.announces("pass")


async def test_p_vol_moves_under_io(guest: Guest, network: Network, linux_directory: Path) -> None:
    """dm-multipath over both arrays, roles swapped twice under I/O: no error in the file system or fio"""
    pair = PairInNetwork(network, linux_directory / "moving")
    async with two_paths(guest, pair) as step:
        for site in (1, 0):
            await pair.cli(site, "cci", "horctakeover", DATA_PAIR, status=TakeoverResult.SWAP)
            await pair.both_wait("in-sync", DATA_PAIR)
            await wait_for_full_pass(step)


async def test_array_lost_under_io(guest: Guest, network: Network, linux_directory: Path) -> None:
    """dm-multipath, the P-VOL's array killed: I/O waits for the forced takeover and resumes without an error"""
    pair = PairInNetwork(network, linux_directory / "lost")
    async with two_paths(guest, pair) as step:
        await pair.kill(0)
        force = "--force", "--yes-i-know", DATA_PAIR
        await pair.cli(1, "cci", "horctakeover", DATA_PAIR, *force, status=TakeoverResult.SVOL)
        await wait_for_full_pass(step)


async def test_io_fails_when_no_path_is_usable(guest: Guest, network: Network, linux_directory: Path) -> None:
    """dm-multipath, the P-VOL's array killed, no takeover: the S-VOL is NOT READY; I/O fails after no_path_retry 3"""
    pair = PairInNetwork(network, linux_directory / "given-up")
    try:
        step = await with_two_paths(guest, pair, "path_given_up.sh")
        await step.announces("writes")
        await pair.kill(0)
        await step.tell("lost")
        await step.ended()
    finally:
        await pair.stop()
