"""Two arrays that were given different witnesses: neither may go on by the word of its own."""

from pathlib import Path

from scripts.harness.configuration import PairSpec
from scripts.harness.waiting import wait_until
from scripts.harness.witness import WitnessProcess
from storage_model.pair.states import Arbiter
from tests.support.pair_of_arrays import BLOCK, PairOfArrays


async def test_each_has_its_own(tmp_path: Path) -> None:
    places = tmp_path / "one", tmp_path / "other"
    for place in places:
        place.mkdir()
    one, other = witnesses = [WitnessProcess(place) for place in places]
    for witness in witnesses:
        await witness.start()
    arrays = PairOfArrays(tmp_path, (PairSpec("data0", stretched=True),), witnesses=(one.urls[0], other.urls[1]))
    try:
        await arrays.start()
        await arrays.create()

        async def without() -> bool:
            return (await arrays.a.status(0)).arbiter is Arbiter.P_VOL

        await wait_until(without, within=30, what="the P-VOL's array as its own arbiter")
        await arrays.cut()
        assert (await arrays.a.write(0, 1, b"a" * BLOCK)).status == 0
        assert (await arrays.b.write(0, 1, b"b" * BLOCK)).status != 0
        assert "uses a different witness" in arrays.a.log
    finally:
        await arrays.stop()
        for witness in witnesses:
            await witness.stop()
