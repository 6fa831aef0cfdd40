"""A quorum disk whose epoch has no winner gets one after the upgrade."""

from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from initiator_shim.initiator.transport import IscsiSession
from storage_model.pair.protection import Protection
from storage_model.standards.scsi_task import ScsiStatus
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import RELEASE_6, RESERVE_6, write_cdb
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSite
from tests.support.quorum_sites import QUORUM_LUN, QuorumHost, QuorumSites, send
from tests.upgrade.mixed_sites import MixedSites

pytestmark = pytest.mark.slow

DATA_LUN = 1


async def win(session: IscsiSession) -> None:
    async def has_won() -> bool:
        return await send(session, RESERVE_6) == ScsiStatus.GOOD

    await wait_until(has_won, within=TIMEOUT_SECONDS, what="the win")


async def write(host: QuorumHost, site: ManagedSite) -> int:
    return await send(await host.log_in(site), write_cdb(0, 1), bytes(512), DATA_LUN)


async def test_first_owner_after_the_upgrade_becomes_the_winner(tmp_path: Path, code_of_0_6: Path) -> None:
    sites = MixedSites(tmp_path, uses_cli=True)
    berlin, paris = both = sites.berlin, sites.paris
    berlin.root = paris.root = code_of_0_6

    async def is_protected() -> bool:
        reports = [await site.status(lun) for site in both for lun in (QUORUM_LUN, DATA_LUN)]
        return all(each.protection is Protection.PROTECTED for each in reports)

    async def list_flags() -> list[bool]:
        return [(await site.status(QUORUM_LUN)).has_write_fence for site in both]

    async with sites, AsyncExitStack() as cleanup:
        cluster = QuorumSites(sites, cleanup)
        await cluster.run("volume add quorum 16M --quorum --group shop")
        await cluster.run("volume add db 1M --group shop")
        old, new = [await cluster.add_host(f"node-{site.site}", site.site, "--group shop") for site in both]
        await wait_until(is_protected, within=TIMEOUT_SECONDS)
        assert await list_flags() == [False, False]

        await sites.upgrade_together()
        await wait_until(is_protected, within=TIMEOUT_SECONDS)
        new_session = await new.log_in()
        await win(new_session)
        assert await list_flags() == [True, True]
        assert await send(new_session, RELEASE_6) == ScsiStatus.GOOD
        assert [await write(old, site) for site in both] == [ScsiStatus.RESERVATION_CONFLICT] * 2
        assert await write(new, paris) == ScsiStatus.GOOD

    assert not [log for log in tmp_path.glob("*.log") if "Traceback" in log.read_text()]
