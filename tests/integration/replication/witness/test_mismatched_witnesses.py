"""Two arrays that are configured with different witnesses must not use them for a tiebreak."""

from pathlib import Path

import pytest

from storage_model.pair.states import Arbiter
from target.testing.harness.waiting import wait_until
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import HandWrittenSites
from tests.support.operated_array import BLOCK
from tests.support.witness_process import WitnessProcess


@pytest.mark.slow
async def test_different_witnesses_make_the_p_vol_the_arbiter(tmp_path: Path) -> None:
    directories = tmp_path / "one", tmp_path / "other"
    for directory in directories:
        directory.mkdir()
    one, other = witnesses = [WitnessProcess(directory) for directory in directories]
    for witness in witnesses:
        await witness.start()
    arrays = HandWrittenSites(
        tmp_path, (PairSpec("data0", active_active=True),), witnesses=(one.urls[0], other.urls[1])
    )
    try:
        await arrays.start()
        await arrays.create()

        async def is_p_vol_arbiter() -> bool:
            return (await arrays.a.status(0)).arbiter is Arbiter.P_VOL

        await wait_until(is_p_vol_arbiter, within=30, what="the P-VOL's array as its own arbiter")
        await arrays.cut()
        assert (await arrays.a.write(0, 1, b"a" * BLOCK)).status == 0
        assert (await arrays.b.write(0, 1, b"b" * BLOCK)).status != 0
        assert "uses a different witness" in arrays.a.log
    finally:
        await arrays.stop()
        for witness in witnesses:
            await witness.stop()
