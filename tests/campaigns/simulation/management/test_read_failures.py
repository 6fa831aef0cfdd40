"""Health's findings on reads that keep failing, on the simulated installation."""

import asyncio
import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from storage_model.volume import MediumFailure
from target.health import read_watch
from target.health.read_watch import RECHECK_SECONDS
from target.volumes.file_volume import FileVolume
from tests.campaigns.simulation.management.steps import (
    GOOD_DATA,
    SIZE_BYTES,
    Scenario,
    fill,
    has_data,
    list_kinds,
    query,
)
from tests.campaigns.simulation.management.world import World

pytestmark = pytest.mark.sample("none")

type Simulate = Callable[[Scenario], None]

WHOLE_DISK = range(SIZE_BYTES)
ONE_BLOCK = range(8192, 12288)
REPORT_SECONDS = RECHECK_SECONDS + 5
"""The virtual time within which both sites show a change."""


@contextmanager
def unreadable(world: World, name: str, bad: range) -> Iterator[None]:
    """Fail the reads of berlin's store of the volume ``name`` that overlap the bytes ``bad``."""
    served = world.sites["berlin"].array.volumes[name]
    read = FileVolume.read

    async def read_or_fail(volume: FileVolume, offset_bytes: int, length_bytes: int) -> Any:
        if volume is served.store and offset_bytes < bad.stop and bad.start < offset_bytes + length_bytes:
            raise MediumFailure(os.strerror(errno.EIO), offset_bytes=max(offset_bytes, bad.start))
        return await read(volume, offset_bytes, length_bytes)

    def miss(*arguments: object) -> None:
        return None

    uncached: dict[str, Any] = dict.fromkeys(("read_now", "readv_now", "file_range_now", "submit_reads"), miss)
    with patch.object(FileVolume, "read", read_or_fail), patch.multiple(served.filter, **uncached):
        yield


async def list_findings(world: World, site: str) -> list[tuple[str, str, str]]:
    await asyncio.sleep(REPORT_SECONDS)
    findings = (await query(world, "health", site))["findings"]
    return [(each["kind"], each["level"], each["text"]) for each in findings if each["volumes"]]


async def fail_and_recover(world: World, bad: range, finding: tuple[str, str, str]) -> None:
    await fill(world, "solo", GOOD_DATA)
    with unreadable(world, "solo", bad):
        assert await has_data(world, "solo", None)  # the host's only read
        assert await list_findings(world, "berlin") == [finding]
        assert await list_findings(world, "paris") == [finding]

    assert not await list_findings(world, "berlin")
    assert not await list_findings(world, "paris")


@pytest.mark.parametrize(
    ("bad", "finding"),
    [
        (WHOLE_DISK, ("disk_unreadable", "no-service", "disk reads fail at berlin")),
        (ONE_BLOCK, ("bad_block", "at-risk", "bad block: berlin cannot read the data at byte 8192")),
    ],
)
def test_failing_reads_are_reported_at_both_sites_until_the_disk_recovers(
    simulate: Simulate, bad: range, finding: tuple[str, str, str]
) -> None:
    simulate(partial(fail_and_recover, bad=bad, finding=finding))


async def fail_briefly(world: World) -> None:
    before = await list_kinds(world, "berlin")
    with unreadable(world, "solo", WHOLE_DISK):
        assert await has_data(world, "solo", None)
        await asyncio.sleep(4)  # the first probe fails too

    for _ in range(int(REPORT_SECONDS)):
        assert await list_kinds(world, "berlin") == before
        await asyncio.sleep(1)


def test_transient_read_error_is_never_reported(simulate: Simulate) -> None:
    simulate(fail_briefly)


async def fail_replica(world: World, name: str) -> None:
    await fill(world, name, GOOD_DATA)
    with unreadable(world, name, WHOLE_DISK):
        assert await has_data(world, name, GOOD_DATA)
        assert await list_findings(world, "paris") == [("disk_unreadable", "at-risk", "disk reads fail at berlin")]
        assert f"pairvol volume move {name} --site berlin" in (await world.pairvol("health")).output

    assert not await list_findings(world, "paris")


@pytest.mark.parametrize("name", ["db", "log"])
def test_unreadable_replica_is_reported_although_the_peer_serves_its_reads(simulate: Simulate, name: str) -> None:
    simulate(partial(fail_replica, name=name))


async def count_reads_of_a_bad_block(world: World) -> None:
    await fill(world, "solo", GOOD_DATA)
    with unreadable(world, "solo", ONE_BLOCK):
        assert await has_data(world, "solo", None)
        with patch.object(read_watch, "_repeat_failed_reads", wraps=read_watch._repeat_failed_reads) as repeat:
            await asyncio.sleep(20 * RECHECK_SECONDS)
    assert repeat.call_count == read_watch.CONFIRMING_PROBES + 4  # after pauses of 10, 20, 40 and 80 s


def test_bad_block_is_read_less_and_less_often(simulate: Simulate) -> None:
    simulate(count_reads_of_a_bad_block)
