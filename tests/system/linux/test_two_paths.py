"""A host with a path to each array of a pair keeps its file system while the P-VOL moves from one to the other."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from initiator_shim.pairctl.takeover import TakeoverResult
from tests.system.linux.guest import Guest, Step
from tests.system.linux.network import Network
from tests.system.linux.pair_in_network import DATA_PAIR, TARGETS, PairInNetwork, portal

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


async def with_two_paths(guest: Guest, pair: PairInNetwork, script: str) -> Step:
    """A step with a path to each half of the pair, whose P-VOL is at site 0."""
    await pair.start()
    await pair.pairctl(0, "create", DATA_PAIR)
    await pair.both_wait("PAIR", DATA_PAIR)
    where = {f"TARGET_{site}": TARGETS[site] for site in (0, 1)} | {f"PORTAL_{site}": portal(site) for site in (0, 1)}
    return await guest.start(script, where)


@asynccontextmanager
async def two_paths(guest: Guest, pair: PairInNetwork) -> AsyncIterator[Step]:
    """The guest at work on the pair's volume; at the end it has seen no error."""
    try:
        step = await with_two_paths(guest, pair, "two_paths.sh")
        await step.announces("pass")
        yield step
        await step.tell("end")
        await step.ended()
    finally:
        await pair.stop()


async def goes_on(step: Step) -> None:
    """The pass that was under way, and one that began now."""
    await step.announces("pass")
    await step.announces("pass")


async def test_p_vol_moves_under_io(guest: Guest, network: Network, linux_directory: Path) -> None:
    """dm-multipath over both arrays, the P-VOL moves there and back under I/O: no error in the file system or fio"""
    pair = PairInNetwork(network, linux_directory / "moving")
    async with two_paths(guest, pair) as step:
        for site in (1, 0):
            await pair.pairctl(site, "takeover", DATA_PAIR, status=TakeoverResult.SWAP)
            await pair.both_wait("PAIR", DATA_PAIR)
            await goes_on(step)


async def test_array_lost_under_io(guest: Guest, network: Network, linux_directory: Path) -> None:
    """the same, the P-VOL's array killed: I/O waits for the takeover by force, and goes on without an error"""
    pair = PairInNetwork(network, linux_directory / "lost")
    async with two_paths(guest, pair) as step:
        await pair.kill(0)
        force = "--force", "--yes-i-know", DATA_PAIR
        await pair.pairctl(1, "takeover", DATA_PAIR, *force, status=TakeoverResult.SVOL)
        await goes_on(step)


async def test_io_ends_when_no_path_takes_it(guest: Guest, network: Network, linux_directory: Path) -> None:
    """the same without a takeover: the S-VOL says that it is not ready, and I/O ends after no_path_retry 3"""
    pair = PairInNetwork(network, linux_directory / "given-up")
    try:
        step = await with_two_paths(guest, pair, "path_given_up.sh")
        await step.announces("writes")
        await pair.kill(0)
        await step.tell("lost")
        await step.ended()
    finally:
        await pair.stop()
