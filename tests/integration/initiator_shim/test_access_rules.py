"""Arbitration through real shims whose access rule has no administrator role."""

from pathlib import Path

import pytest

from storage_model.standards.scsi_task import ScsiStatus
from tests.support.cdbs import RESERVE_6
from tests.support.config_sections import section
from tests.support.management import manage
from tests.support.operated_array import OPERATOR
from tests.support.quorum_cluster import QUORUM, cluster


@pytest.mark.slow
async def test_host_wins_through_its_shim_and_the_loser_is_withdrawn(tmp_path: Path) -> None:
    rules = section("[[access]]", initiator=OPERATOR, admin=True) + section("[[access]]", initiator="*")
    async with cluster(tmp_path) as sites:
        for array in (sites.arrays.a, sites.arrays.b):
            array.config.write_text(array.config.read_text() + rules)
            await manage(array.state, "config reload")
        assert (await sites.host_b.execute(QUORUM, RESERVE_6)).status == ScsiStatus.GOOD
        assert (await sites.host_a.execute(QUORUM, RESERVE_6)).status == ScsiStatus.RESERVATION_CONFLICT
        assert "lacks admin = true" not in sites.arrays.a.log + sites.arrays.b.log
