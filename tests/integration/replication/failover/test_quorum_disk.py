"""An active/active quorum disk with data volumes inside and outside its consistency group, with real processes."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from storage_model.pair.states import Arbiter
from storage_model.protocol.pair_cdb import PairOption, PairOut
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import RESERVE_6, write_cdb
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import HandWrittenSites
from tests.support.operated_array import BLOCK
from tests.support.shims import GOOD, RESERVATION_CONFLICT, shim
from tests.support.witness_process import WitnessProcess

DEADLINE = 60.0
PAIRS = (
    PairSpec("quorum0", size="1MiB", active_active=True, group="cluster", quorum=True),
    PairSpec("data0", size="1MiB", active_active=True, group="cluster"),
    PairSpec("data1", size="1MiB", active_active=True),
)


@pytest.fixture
async def witness(tmp_path: Path) -> AsyncIterator[WitnessProcess]:
    async with WitnessProcess(tmp_path) as witness:
        await witness.until_serving()
        yield witness


@pytest.mark.slow
async def test_all_volumes_continue_at_the_site_of_the_quorum_owner(witness: WitnessProcess, tmp_path: Path) -> None:
    arrays = HandWrittenSites(tmp_path, PAIRS, witnesses=witness.urls)

    async def is_ready() -> bool:
        statuses = [await array.status(lun) for array in (arrays.a, arrays.b) for lun in range(len(PAIRS))]
        return all(status.arbiter is Arbiter.WITNESS for status in statuses)

    async with arrays:
        await arrays.a.control(0, PairOut.CREATE, PairOption.GROUP)
        await arrays.create(2)
        await wait_until(is_ready, within=DEADLINE, what="the witness as the arbiter")
        async with shim(tmp_path, arrays.b.port) as proxy:
            owner = await proxy.host()

            async def can_write() -> bool:
                writes = [await owner.execute(lun, write_cdb(0, 1), bytes(BLOCK)) for lun in range(len(PAIRS))]
                return all(outcome.status == GOOD for outcome in writes)

            assert (await owner.execute(0, RESERVE_6)).status == GOOD
            assert (await arrays.a.execute(0, RESERVE_6)).status == RESERVATION_CONFLICT
            await arrays.cut()
            await wait_until(can_write, within=DEADLINE, what="writes to all volumes at the owner's site")
            assert (await owner.execute(0, RESERVE_6)).status == GOOD
            owner.close()
