"""The owner of the quorum volume logs in again through its shim with a new ISID, as open-iscsi does."""

from pathlib import Path

import pytest

from initiator_shim.initiator.transport import IscsiSession
from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairOut
from tests.support.cdbs import RESERVE_6, write_cdb
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import HandWrittenSites
from tests.support.operated_array import BLOCK
from tests.support.shims import GOOD, RESERVATION_CONFLICT, shim


async def write(host: IscsiSession) -> int:
    return (await host.execute(0, write_cdb(0, 1), bytes(BLOCK))).status


async def reserve(host: IscsiSession) -> int:
    return (await host.execute(0, RESERVE_6)).status


@pytest.mark.slow
async def test_ownership_follows_the_initiator_name_across_isids(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("quorum0", quorum=True, fence="never")]) as arrays:
        await arrays.create()
        await arrays.b.control(0, PairOut.SPLIT)
        async with shim(tmp_path, arrays.b.port, name="shim-1") as first_shim:
            host = await first_shim.host("owner", 1)
            assert (await reserve(host), await write(host)) == (GOOD, GOOD)
            won = await arrays.b.until(0, PairState.PAIR)
            await host.logout()
            host = await first_shim.host("owner", 2)
            assert (await write(host), await reserve(host)) == (GOOD, GOOD)
            # While the owner is logged in, a second session with its name conflicts like any other host.
            for other in (await first_shim.host("owner", 3), await first_shim.host("third")):
                assert (await reserve(other), await write(other)) == (RESERVATION_CONFLICT, RESERVATION_CONFLICT)
                other.close()
            assert (await arrays.b.status(0)).epoch == won.epoch
        await arrays.b.kill()
        await arrays.b.start()
        await arrays.linked()
        async with shim(tmp_path, arrays.b.port, name="shim-2") as second_shim:
            host = await second_shim.host("owner", 4)
            assert (await reserve(host), await write(host)) == (GOOD, GOOD)
