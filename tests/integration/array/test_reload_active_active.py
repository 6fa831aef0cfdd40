"""Adding, removing and converting an active/active pair by SIGHUP at both arrays while hosts write."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from storage_model.pair.states import Arbiter, PairState
from storage_model.protocol.pair_cdb import PairOption, PairOut
from target.testing.harness.waiting import wait_until
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.operated_array import BLOCK
from tests.support.pair_reload import PAIR, VOLUME, both_linked, reload, write
from tests.support.witness_process import WitnessProcess

pytestmark = pytest.mark.sample("none")

ACTIVE_ACTIVE = "active_active = true\n"


@pytest.fixture
async def arrays(tmp_path: Path) -> AsyncIterator[HandWrittenSites]:
    """Two arrays with a witness and one pair that is not active/active."""
    witness = WitnessProcess(tmp_path)
    await witness.start()
    arrays = HandWrittenSites(tmp_path, (PairSpec("first"),), witnesses=witness.urls)
    try:
        await arrays.start()
        await arrays.create()
        yield arrays
    finally:
        await arrays.stop()
        await witness.stop()


async def reload_both(arrays: HandWrittenSites, *sections: str) -> None:
    for array in (arrays.a, arrays.b):
        assert "configuration reloaded" in await reload(array, *sections)


async def until_failover_ready(arrays: HandWrittenSites) -> None:
    async def agreed() -> bool:
        return all([(await array.status(7)).arbiter is Arbiter.WITNESS for array in (arrays.a, arrays.b)])

    await wait_until(agreed, within=30, what="the witness as the arbiter")


@asynccontextmanager
async def hosts_write(*arrays: ArrayUnderTest) -> AsyncIterator[None]:
    """Write continuously at each of the arrays for the duration of the block. Every write must succeed."""
    stop = asyncio.Event()

    async def keep_writing(array: ArrayUnderTest, first: int) -> None:
        lba = first
        while not stop.is_set():
            await write(array, 7, lba, b"%08d" % lba * 64)
            lba = first + (lba + 1 - first) % 64

    tasks = [asyncio.create_task(keep_writing(array, 100 * number)) for number, array in enumerate(arrays)]
    try:
        yield
    finally:
        stop.set()
        await asyncio.gather(*tasks)


async def test_reload_adds_and_removes_an_active_active_pair(arrays: HandWrittenSites) -> None:
    a = arrays.a
    b = arrays.b
    await reload_both(arrays, VOLUME.format(2))
    async with hosts_write(a):
        await reload_both(arrays, VOLUME.format(2), PAIR, ACTIVE_ACTIVE)
        await both_linked(arrays)
        await a.control(7, PairOut.CREATE)
        await until_failover_ready(arrays)
    async with hosts_write(a, b):
        assert (await b.write(7, 500, b"b" * BLOCK)).status == 0
    assert bytes((await a.read(7, 500)).data_in) == b"b" * BLOCK
    assert a.file("later") == b.file("later")
    await a.control(7, PairOut.DELETE)
    await reload_both(arrays, VOLUME.format(2))
    assert (await a.write(7, 1, b"a" * BLOCK)).status == 0
    assert "Traceback" not in a.log + b.log


@pytest.mark.slow
async def test_active_active_setting_changes_only_while_the_pair_is_deleted(arrays: HandWrittenSites) -> None:
    """The arrays reload one after the other, so the replicas of an existing pair would disagree in between."""
    a = arrays.a
    b = arrays.b
    await reload_both(arrays, VOLUME.format(2), PAIR)
    await both_linked(arrays)
    async with hosts_write(a):
        await a.control(7, PairOut.CREATE)
        await a.until(7, PairState.PAIR)
        assert "run pairvol cci pairsplit -S -d later first, and create the pair again" in await reload(
            a, VOLUME.format(2), PAIR, ACTIVE_ACTIVE
        )
        for sections, arbiter in (((ACTIVE_ACTIVE,), Arbiter.WITNESS), ((), Arbiter.NONE)):
            await a.control(7, PairOut.DELETE)
            await reload_both(arrays, VOLUME.format(2), PAIR, *sections)
            await both_linked(arrays)
            await a.control(7, PairOut.CREATE, PairOption.OVERWRITE)
            await b.until(7, PairState.PAIR)
            await (until_failover_ready(arrays) if sections else a.until(7, PairState.PAIR))
            assert (await b.status(7)).arbiter is arbiter
    assert "Traceback" not in a.log + b.log
