"""``status -v`` tells a slow local disk, a slow link and a slow disk at the peer apart, in virtual time.

To see its output, run the test with ``-s``.
"""

import asyncio
import re
from unittest.mock import patch

from target.runtime.io_counters import RECENT_SECONDS
from target.runtime.worker_threads import WorkerThreads
from tests.campaigns.simulation.management.steps import GOOD_DATA, fill, query
from tests.campaigns.simulation.management.world import ADDRESSES

_DELAY_MS = 60
_HOST = "iqn.2026-11.org.example:watched"
_FLUSH = r"(\S+) ms \(\S+ ms\)$"
_PARTS = {
    "local disk": rf"disk at berlin .* {_FLUSH}",
    "link": r"link to paris: round trip (\S+) ms",
    "peer's disk": rf"disk at paris .* {_FLUSH}",
}


def _slow_down_flushes(world, site):
    """Return a context in which each flush of the volume at ``site`` takes ``_DELAY_MS`` longer."""
    workers = world.sites[site].array.volumes.require("watched").store._flush_workers

    async def run_late(work):
        await asyncio.sleep(_DELAY_MS / 1000)
        return await WorkerThreads.run(workers, work)

    return patch.object(workers, "run", run_late)


def _slow_down_link(world):
    return patch.object(world.network.path(*ADDRESSES.values()), "delay", _DELAY_MS / 1000)


async def _each_cause_in_turn(world):
    await world.must("volume add watched 4M --active-active")
    host = await query(world, f"host add {_HOST} --volume watched")
    await fill(world, "watched", GOOD_DATA, host=host, flushes=True)

    # The first query has all earlier commands.
    assert re.search(rf"{_HOST} +berlin +watched +- +4 cmds, 1.0 MiB +4 cmds", await world.must("status -v", "paris"))

    causes = _slow_down_flushes(world, "berlin"), _slow_down_link(world), _slow_down_flushes(world, "paris")
    for cause, slowed in zip(_PARTS, causes, strict=True):
        with slowed:
            await asyncio.sleep(RECENT_SECONDS)
            await fill(world, "watched", GOOD_DATA, host=host, flushes=True)
            output = await world.must("status -v watched")
        print(output, flush=True)

        shown = {part: float(re.search(pattern, output, re.M)[1]) for part, pattern in _PARTS.items()}
        assert shown.pop(cause) > _DELAY_MS / 2 and max(shown.values()) < _DELAY_MS / 10, (cause, output)
        commands = re.findall(r"(\S+) ms \(", re.search("commands at berlin.*", output)[0])
        assert sum(map(float, commands)) > _DELAY_MS / 2, output


def test_status_names_the_part_that_has_just_become_slow(simulate):
    simulate(_each_cause_in_turn)
