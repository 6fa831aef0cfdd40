"""A frozen file system under one replica of an active/active pair: host I/O continues on the other replica."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from storage_model.pair.states import Arbiter, PairRole, PairState
from storage_model.standards.scsi_task import ScsiStatus
from target.testing.harness.waiting import wait_until
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.loop_device import PAGE, freezable_disk, frozen  # noqa: F401 - a fixture
from tests.support.operated_array import sense_of

WITHIN_SECONDS = 12.0
"""Limit for the failover, which takes 6 to 7 s. The margin allows for a busy CPU."""


async def timed_write(array: ArrayUnderTest, page: int, text: bytes) -> float:
    """Write a page, retrying BUSY and ALUA transition as Linux does. Return the elapsed seconds."""
    begun = time.monotonic()

    async def is_written() -> bool:
        outcome = await array.write(0, 8 * page, text.ljust(len(PAGE), b"."))
        assert outcome.status in (ScsiStatus.GOOD, ScsiStatus.BUSY) or sense_of(outcome) == (2, 0x040A)
        return outcome.status == 0

    await wait_until(is_written, within=60, what=f"page {page} written at array {array.site}")
    return time.monotonic() - begun


@pytest.mark.parametrize("hung", ["a", "b"])
async def test_stalled_volume_disk_fails_over_to_the_other_replica(
    hung: str,
    disk: Path,
    tmp_path: Path,
    require_tool: Callable[[str], str],
) -> None:
    state = tmp_path / f"state-{hung}"
    state.mkdir()
    (disk / "data0.vol").write_bytes(bytes(4 << 20))
    (state / "data0.vol").symlink_to(disk / "data0.vol")
    async with HandWrittenSites(tmp_path, (PairSpec("data0", active_active=True),)) as arrays:
        await arrays.create()

        async def has_arbiter() -> bool:
            return (await arrays.b.status(0)).arbiter is not Arbiter.NONE

        await wait_until(has_arbiter, within=20, what="an arbiter")
        assert await timed_write(arrays.a, 0, b"before") < 1
        good = arrays.b if hung == "a" else arrays.a
        with frozen(require_tool("fsfreeze"), disk):
            waits = await asyncio.gather(
                *(timed_write(arrays.a, page, b"late") for page in (1, 2)), timed_write(arrays.b, 3, b"late")
            )
            assert max(waits) < WITHIN_SECONDS
            assert (await good.status(0)).role is PairRole.P_VOL
            for page, array in ((1, arrays.b), (3, arrays.a)):
                assert await timed_write(array, page, b"new") < 1
                assert bytes((await array.read(0, 8 * page)).data_in).startswith(b"new")
        await arrays.mirroring()
        assert arrays.equal() and good.file("data0")[len(PAGE) :].startswith(b"new")
        assert (await good.status(0)).state is PairState.PAIR
