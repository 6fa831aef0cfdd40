"""A file system is frozen under one half of a stretched pair: hosts at both arrays go on with the other one."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from scripts.harness.configuration import PairSpec
from scripts.harness.waiting import wait_until
from scripts.harness.witness import WitnessProcess
from storage_model.pair.states import Arbiter, PairRole, PairState
from storage_model.standards.scsi_task import ScsiStatus
from tests.support.frozen_disk import PAGE, freezable_disk, frozen  # noqa: F401 - a fixture
from tests.support.pair_of_arrays import ArrayUnderTest, PairOfArrays, sense_of

WITHIN_SECONDS = 12.0
"""The arrays take 6 to 7; other processes may have the processor."""


_FAR = 512
"""A page in a region that nobody has written before: its mark has to be saved first."""


async def written(array: ArrayUnderTest, page: int, text: bytes) -> float:
    """As Linux does with a port whose access state changes; how long it took."""
    begun = time.monotonic()

    async def kept() -> bool:
        outcome = await array.write(0, 8 * page, text.ljust(len(PAGE), b"."))
        assert outcome.status in (ScsiStatus.GOOD, ScsiStatus.BUSY) or sense_of(outcome) == (2, 0x040A)
        return outcome.status == 0

    await wait_until(kept, within=60, what=f"page {page} written at array {array.site}")
    return time.monotonic() - begun


@pytest.mark.parametrize("hung", ["a", "b"])
async def test_the_disk_of_one_half_hangs(
    hung: str,
    disk: Path,
    tmp_path: Path,
    require_tool: Callable[[str], str],
) -> None:
    state = tmp_path / f"state-{hung}"
    state.mkdir()
    (disk / "data0.vol").write_bytes(bytes(4 << 20))
    (state / "data0.vol").symlink_to(disk / "data0.vol")
    arrays = PairOfArrays(tmp_path, (PairSpec("data0", stretched=True),))
    try:
        await arrays.start()
        await arrays.create()

        async def armed() -> bool:
            return (await arrays.b.status(0)).arbiter is not Arbiter.NONE

        await wait_until(armed, within=20, what="an arbiter")
        assert await written(arrays.a, 0, b"before") < 1
        good = arrays.b if hung == "a" else arrays.a
        with frozen(require_tool("fsfreeze"), disk):
            waits = await asyncio.gather(
                *(written(arrays.a, page, b"late") for page in (1, 2)), written(arrays.b, 3, b"late")
            )
            assert max(waits) < WITHIN_SECONDS
            assert (await good.status(0)).role is PairRole.P_VOL
            for page, array in ((1, arrays.b), (3, arrays.a)):
                assert await written(array, page, b"new") < 1
                assert bytes((await array.read(0, 8 * page)).data_in).startswith(b"new")
        await arrays.mirroring()
        assert arrays.equal() and good.file("data0")[len(PAGE) :].startswith(b"new")
        assert (await good.status(0)).state is PairState.PAIR
    finally:
        await arrays.stop()


@pytest.mark.parametrize(("hung", "volumes", "within"), [("a", True, 12), ("b", True, 12), ("a", False, 20)])
async def test_the_disk_of_one_arrays_state_hangs(
    hung: str,
    volumes: bool,
    within: float,
    disk: Path,
    tmp_path: Path,
    require_tool: Callable[[str], str],
) -> None:
    """With that of its ``volumes``, or alone: it can agree to nothing, and the other one asks the witness."""
    (tmp_path / f"state-{hung}").symlink_to(disk)
    if not volumes:
        (tmp_path / "data0").write_bytes(bytes(4 << 20))
        (disk / "data0.vol").symlink_to(tmp_path / "data0")
    async with WitnessProcess(tmp_path) as witness:
        address = f"http://127.0.0.1:{witness.port}"
        arrays = PairOfArrays(tmp_path, (PairSpec("data0", stretched=True),), witnesses=(address, address))
        try:
            await arrays.start()
            await arrays.create()

            async def armed() -> bool:
                return (await arrays.b.status(0)).arbiter is Arbiter.WITNESS

            await wait_until(armed, within=20, what="an arbiter")
            good, other = (arrays.b, arrays.a) if hung == "a" else (arrays.a, arrays.b)
            assert await written(good, 0, b"before") < 1
            with frozen(require_tool("fsfreeze"), disk):
                late = asyncio.create_task(other.write(0, 8, b"late".ljust(len(PAGE))))
                assert await written(good, _FAR, b"new") < within
                assert (await good.status(0)).role is PairRole.P_VOL
                assert await written(good, _FAR + 1, b"new") < 1
            await late  # however it ends: its host has another path
            await arrays.mirroring()
            assert await written(other, 1, b"again") < 1
            assert arrays.equal() and good.file("data0")[_FAR * len(PAGE) :].startswith(b"new")
        finally:
            await arrays.stop()
