"""Hand-written sites whose access rules differ."""

from pathlib import Path

import pytest

from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_task import ScsiStatus
from tests.support.cdbs import write_cdb
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import HandWrittenSites
from tests.support.hostile_commands import OWN_KEY, WRITERS_KEY, pr_out, register
from tests.support.operated_array import BLOCK, OPERATOR
from tests.support.quorum_sites import send

pytestmark = pytest.mark.slow

_HOST = "iqn.2026-11.org.example:host-"


@pytest.mark.parametrize("holders_site", ["a", "b"])
async def test_reservation_holds_at_a_site_where_its_holder_could_only_read(tmp_path: Path, holders_site: str) -> None:
    sites = HandWrittenSites(tmp_path, [PairSpec("data", active_active=True)])
    for array in (sites.a, sites.b):
        rules = (f'initiator = "{OPERATOR}"\nadmin = true', f'initiator = "{_HOST}{array.site}"', "read_only = true")
        array.config.write_text(array.config.read_text() + "".join(f"[[access]]\n{rule}\n" for rule in rules))

    async with sites:
        await sites.create()
        arrays = (sites.a, sites.b) if holders_site == "a" else (sites.b, sites.a)
        holder, rival = [await array.connect(_HOST + array.site) for array in arrays]
        for session, key in ((holder, OWN_KEY), (rival, WRITERS_KEY)):
            assert await send(session, *register(key), lun=0) == ScsiStatus.GOOD
        assert await send(holder, *pr_out(PrOutAction.RESERVE, OWN_KEY, kind=1), lun=0) == ScsiStatus.GOOD

        for command in ((write_cdb(0), bytes(BLOCK)), pr_out(PrOutAction.RESERVE, WRITERS_KEY, kind=1)):
            assert await send(rival, *command, lun=0) == ScsiStatus.RESERVATION_CONFLICT
        assert await send(holder, write_cdb(0), bytes(BLOCK), lun=0) == ScsiStatus.GOOD
