"""A reload that changes the groups of hand-written pairs keeps their fence, or needs a confirmation."""

from pathlib import Path

import pytest

from storage_model.errors import UserError
from storage_model.standards.scsi_task import ScsiStatus
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import RESERVE_6, write_cdb
from tests.support.config_sections import PairSpec
from tests.support.management import manage
from tests.support.quorum_cluster import DATA, QUORUM, cluster
from tests.support.quorum_sites import send


@pytest.mark.slow
async def test_reload_keeps_the_fence_only_of_a_group_that_stays_together(tmp_path: Path) -> None:
    async with cluster(tmp_path, PairSpec("data0", group="g"), group="g") as sites:
        arrays = sites.arrays.a, sites.arrays.b
        assert (await sites.host_b.execute(QUORUM, RESERVE_6)).status == ScsiStatus.GOOD

        for array in arrays:
            text = array.config.read_text()
            array.config.write_text(text.replace('group = "g"', 'group = "h"', 1))
            with pytest.raises(UserError, match=r"fenced hosts can write to data0 of group g.* --accept data:g"):
                await manage(array.state, "config reload")

            array.config.write_text(text.replace('group = "g"', 'group = "h"'))
            await manage(array.state, "config reload")

        async def is_renamed() -> bool:
            assert await send(sites.host_a, write_cdb(0, 1), bytes(512), DATA) != ScsiStatus.GOOD
            return {(await array.status(lun)).group_name for array in arrays for lun in (QUORUM, DATA)} == {"h"}

        await wait_until(is_renamed, what="the new name")
        assert await send(sites.host_a, write_cdb(0, 1), bytes(512), DATA) == ScsiStatus.RESERVATION_CONFLICT
