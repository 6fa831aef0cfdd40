"""Fault injectors. Each injects one fault and returns its duration and a function that removes it."""

import asyncio
import signal
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from random import Random

from storage_model.pair.timeouts import PEER_TIMEOUT_SECONDS
from target.emulator.faults.proxy import CutMode, Direction
from target.testing.harness.arrays import Program
from tests.chaos.pairs.stage import Site, Stage
from tests.chaos.pairs.volumes import SITES

Undo = Callable[[], Awaitable[object]]
_SHORT_SECONDS = (0.05, 0.6)
_LONG_SECONDS = (PEER_TIMEOUT_SECONDS + 0.2, PEER_TIMEOUT_SECONDS + 0.8)
_SLOW_SECONDS = (0.002, 0.02, 0.1)
_FULL_BYTES = (1 << 20, 256 << 10)


@dataclass(frozen=True)
class Struck:
    """An injected fault: its description (``what``), its duration, and the function that removes it."""

    what: str
    seconds: float
    undo: Undo


def _site(stage: Stage, random: Random) -> Site:
    return stage.sites[random.choice(SITES)]


async def _array_killed(stage: Stage, random: Random) -> Struck:
    site = _site(stage, random)
    await site.array.kill()
    return Struck(site.array.name, random.uniform(*_SHORT_SECONDS), site.array.start)


async def _both_arrays_killed(stage: Stage, random: Random) -> Struck:
    sites = random.sample(list(stage.sites.values()), 2)
    for site in sites:
        await site.array.kill()

    async def undo() -> None:
        await asyncio.gather(*(site.array.start() for site in sites))

    return Struck("both arrays", random.uniform(*_SHORT_SECONDS), undo)


async def _array_restarted(stage: Stage, random: Random) -> Struck:
    """Stop an array with SIGTERM, as a service manager would. The array requests its initiators to log out."""
    site = _site(stage, random)
    await site.array.stop()
    return Struck(site.array.name, random.uniform(*_SHORT_SECONDS), site.array.start)


async def _shim_killed(stage: Stage, random: Random) -> Struck:
    shim = random.choice(stage.hosts).shim
    await shim.kill()
    return Struck(shim.name, random.uniform(*_SHORT_SECONDS), shim.start)


def _pause(program: Program, seconds: float) -> Struck:
    child = program.process
    child.send_signal(signal.SIGSTOP)

    async def undo() -> None:
        child.send_signal(signal.SIGCONT)

    return Struck(child.name, seconds, undo)


async def _array_paused(stage: Stage, random: Random) -> Struck:
    return _pause(_site(stage, random).array, random.uniform(*_SHORT_SECONDS))


async def _array_paused_long(stage: Stage, random: Random) -> Struck:
    """Pause an array for longer than the peer timeout."""
    return _pause(_site(stage, random).array, random.uniform(*_LONG_SECONDS))


async def _shim_paused(stage: Stage, random: Random) -> Struck:
    return _pause(random.choice(stage.hosts).shim, random.uniform(*_SHORT_SECONDS))


async def _link_cut(stage: Stage, random: Random) -> Struck:
    stage.cable.cut(CutMode.RESET)

    async def undo() -> None:
        stage.cable.restore()

    return Struck("both ends see a reset", random.uniform(*_SHORT_SECONDS), undo)


def _hold(stage: Stage, random: Random, *directions: Direction) -> Struck:
    stage.cable.hold(*directions)
    lasting = random.random() < 0.35
    late = random.random() < 0.5

    async def undo() -> None:
        if late:
            stage.cable.release()
        else:
            stage.cable.cut(CutMode.RESET)
            stage.cable.restore()

    held = " and ".join(direction.value for direction in directions)
    fate = "delivered late" if late else "lost"
    return Struck(f"nothing {held}, {fate}", random.uniform(*(_LONG_SECONDS if lasting else _SHORT_SECONDS)), undo)


async def _link_half_open(stage: Stage, random: Random) -> Struck:
    return _hold(stage, random, random.choice(list(Direction)))


async def _link_silent(stage: Stage, random: Random) -> Struck:
    return _hold(stage, random, *Direction)


async def _link_slow(stage: Stage, random: Random) -> Struck:
    stage.cable.delay = random.choice(_SLOW_SECONDS)

    async def undo() -> None:
        stage.cable.delay = 0.0

    return Struck(f"{stage.cable.delay:g} s a piece", random.uniform(0.3, 1.0), undo)


async def _disk_full(stage: Stage, random: Random) -> Struck:
    site = _site(stage, random)
    limit = random.choice(_FULL_BYTES)
    site.limit_files(limit)

    async def undo() -> None:
        if site.array.running:
            site.limit_files(-1)

    return Struck(f"array {site.name}, behind {limit >> 10} KiB of a file", random.uniform(0.2, 0.8), undo)


FAULTS: dict[str, Callable[[Stage, Random], Awaitable[Struck]]] = {
    "array killed": _array_killed,
    "both arrays killed": _both_arrays_killed,
    "array restarted": _array_restarted,
    "array paused": _array_paused,
    "array paused long": _array_paused_long,
    "shim killed": _shim_killed,
    "shim paused": _shim_paused,
    "link cut": _link_cut,
    "link half open": _link_half_open,
    "link silent": _link_silent,
    "link slow": _link_slow,
    "disk full": _disk_full,
}

DISK_FAULTS = frozenset({"disk full"})
"""Faults after which an operator must resync the pairs."""

_SECOND = ("link cut", "link half open", "link silent", "link slow")
"""Link faults that can be added to a non-link fault. Two process faults would interfere with each other."""


def second_fault(first: str, random: Random) -> str | None:
    """Return a link fault to add to ``first``, or None. One in four non-link faults gets one."""
    if first in _SECOND or random.random() > 0.25:
        return None
    return random.choice(_SECOND)
