"""``status -v`` tells a slow local disk, a slow link and a slow disk at the peer apart, in virtual time.

To see its output, run the test with ``-s``.
"""

import asyncio
import re
from functools import partial
from unittest.mock import patch

import pytest

from target.runtime.io_counters import RECENT_SECONDS
from target.runtime.worker_threads import WorkerThreads
from target.volumes.file_io import blocking_io
from tests.campaigns.simulation.management.steps import GOOD_DATA, fill, query
from tests.campaigns.simulation.management.world import ADDRESSES

pytestmark = pytest.mark.sample("none")

_DELAY_MS = 60
_HOST = "iqn.2026-11.org.example:watched"
_FLUSH = r".* (\S+) ms \(\S+ ms\)$"
_WRITE = r" +- +(\S+) ms"  # the volume has had no read


def _slow_down_flushes(world, site):
    """Return a context in which each flush of the volume at ``site`` takes ``_DELAY_MS`` longer."""
    workers = world.sites[site].array.volumes.require("watched").store._flush_workers

    async def run_late(work):
        await asyncio.sleep(_DELAY_MS / 1000)
        return await WorkerThreads.run(workers, work)

    return patch.object(workers, "run", run_late)


def _slow_down_durable_writes(world, site):
    """Return a context in which each write with RWF_DSYNC to the volume at ``site`` takes ``_DELAY_MS``."""
    file = world.sites[site].array.volumes.require("watched").store.file
    write = blocking_io.write_durably

    def write_slowly(descriptor, *arguments):
        if descriptor == file.descriptor:
            world.loop._now += _DELAY_MS / 1000  # a simulated thread cannot sleep
        return write(descriptor, *arguments)

    return patch.object(blocking_io, "write_durably", write_slowly)


def _slow_down_link(world):
    return patch.object(world.network.path(*ADDRESSES.values()), "delay", _DELAY_MS / 1000)


async def _each_cause_in_turn(cache, slow_down_disk, column, world):
    parts = {
        "local disk": f"disk at berlin{column}",
        "link": r"link to paris: round trip (\S+) ms",
        "peer's disk": f"disk at paris{column}",
    }
    await world.must(f"volume add watched 4M --active-active --write-cache {cache}")
    host = await query(world, f"host add {_HOST} --volume watched")
    await fill(world, "watched", GOOD_DATA, host=host, flushes=True)

    # The first query has all earlier commands.
    assert re.search(rf"{_HOST} +berlin +watched +- +4 cmds, 1.0 MiB +4 cmds", await world.must("status -v", "paris"))

    causes = slow_down_disk(world, "berlin"), _slow_down_link(world), slow_down_disk(world, "paris")
    for cause, slowed in zip(parts, causes, strict=True):
        with slowed:
            await asyncio.sleep(RECENT_SECONDS)
            await fill(world, "watched", GOOD_DATA, host=host, flushes=True)
            output = await world.must("status -v watched")
        print(output, flush=True)

        shown = {part: float(re.search(pattern, output, re.M)[1]) for part, pattern in parts.items()}
        assert shown.pop(cause) > _DELAY_MS / 2 and max(shown.values()) < _DELAY_MS / 10, (cause, output)
        commands = re.findall(r"(\S+) ms \(", re.search("commands at berlin.*", output)[0])
        assert sum(map(float, commands)) > _DELAY_MS / 2, output


@pytest.mark.parametrize(
    ("cache", "slow_down_disk", "column"),
    [("off", _slow_down_durable_writes, _WRITE), ("on", _slow_down_flushes, _FLUSH)],
    ids=["durable", "cached"],
)
def test_status_names_the_part_that_has_just_become_slow(simulate, cache, slow_down_disk, column):
    simulate(partial(_each_cause_in_turn, cache, slow_down_disk, column))
