"""Automatic failover of an active/active pair, with two array processes and a witness process."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from storage_model.pair.states import Arbiter, PairRole, PairState
from storage_model.standards.scsi_task import ScsiStatus
from target.testing.harness.waiting import wait_until
from tests.support.cli import cli
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.operated_array import BLOCK, sense_of, until_protected
from tests.support.witness_process import WitnessProcess
from tests.support.witnesses import each_witness  # noqa: F401 - a fixture

pytestmark = pytest.mark.sample("none")

DEADLINE = 60.0
FROM_A, FROM_B, AFTER, FENCED = (text.ljust(BLOCK) for text in (b"from a", b"from b", b"after", b"fenced"))


@pytest.fixture
async def arrays(witness: WitnessProcess, tmp_path: Path) -> AsyncIterator[HandWrittenSites]:
    """A failover-ready pair with the P-VOL at array A. Blocks 0 and 1 were written through arrays A and B."""
    arrays = HandWrittenSites(tmp_path, (PairSpec("data0", size="1MiB", active_active=True),), witnesses=witness.urls)
    async with arrays:
        await arrays.create()
        await until_failover_ready(arrays)
        assert (await arrays.a.write(0, 0, FROM_A)).status == ScsiStatus.GOOD
        assert (await arrays.b.write(0, 1, FROM_B)).status == ScsiStatus.GOOD
        yield arrays


async def until_failover_ready(arrays: HandWrittenSites) -> None:
    async def is_ready() -> bool:
        statuses = [await array.status(0) for array in (arrays.a, arrays.b)]
        return all(status.state is PairState.PAIR and status.arbiter is Arbiter.WITNESS for status in statuses)

    await wait_until(is_ready, within=DEADLINE, what="PAIR, with the witness as the arbiter")


async def assert_resynchronized(arrays: HandWrittenSites) -> None:
    await until_failover_ready(arrays)
    for array in (arrays.a, arrays.b):
        assert bytes((await array.read(0, 0, 4)).data_in) == FROM_A + FROM_B + AFTER + bytes(BLOCK)
    assert arrays.equal()


async def assert_has_taken_over(array: ArrayUnderTest) -> None:
    async def is_written() -> bool:
        """Initiators retry BUSY and NOT READY, ALUA transition (2/04/0A). Any other error would reach the user."""
        outcome = await array.write(0, 2, AFTER)
        assert outcome.status in (ScsiStatus.GOOD, ScsiStatus.BUSY) or sense_of(outcome) == (2, 0x040A)
        return outcome.status == ScsiStatus.GOOD

    await wait_until(is_written, within=DEADLINE, what="a write after the failure")
    status = await array.until(0, PairState.PSUE, DEADLINE)
    assert status.role is PairRole.P_VOL
    assert bytes((await array.read(0, 0, 3)).data_in) == FROM_A + FROM_B + AFTER


@pytest.mark.sample("all")
async def test_s_vol_takes_over_after_kill_9_of_the_p_vol_array(arrays: HandWrittenSites) -> None:
    await arrays.a.kill()
    await assert_has_taken_over(arrays.b)
    await arrays.a.start()
    await assert_resynchronized(arrays)


@pytest.mark.parametrize("site", ["a", "b"])
async def test_swap_at_either_site_moves_the_p_vol_and_with_it_the_winner(arrays: HandWrittenSites, site: str) -> None:
    serial = (await arrays.b.status(0)).serial
    done = await cli(getattr(arrays, site).address[1], "pair", "swap", "data0", "--to", serial)
    assert done.status == 0, done
    await until_protected(0, arrays.a, arrays.b)
    await arrays.cut()
    await assert_has_taken_over(arrays.b)
    assert (await arrays.a.write(0, 3, FENCED)).status == ScsiStatus.CHECK_CONDITION


async def test_only_one_array_accepts_writes_after_the_link_is_cut(arrays: HandWrittenSites) -> None:
    await arrays.cut()

    async def standalone() -> list[ArrayUnderTest]:
        statuses = {array: await array.status(0) for array in (arrays.a, arrays.b)}
        return [
            array for array, each in statuses.items() if (each.role, each.state) == (PairRole.P_VOL, PairState.PSUE)
        ]

    (winner,) = await wait_until(standalone, within=DEADLINE, what="a winner of the tiebreak")
    await assert_has_taken_over(winner)
    loser = arrays.b if winner is arrays.a else arrays.a
    assert (await loser.write(0, 3, FENCED)).status == ScsiStatus.CHECK_CONDITION
    assert (await loser.read(0, 2)).status == ScsiStatus.CHECK_CONDITION
    await arrays.restore_link()
    await assert_resynchronized(arrays)
