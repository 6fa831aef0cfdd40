"""A rolling upgrade makes the owner of a quorum disk its winner, and the previous release reads every epoch."""

from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from initiator_shim.initiator.transport import IscsiSession
from storage_model.pair.protection import Protection
from storage_model.standards.scsi_task import ScsiStatus
from target.testing.harness.processes import ROOT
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


async def test_owner_becomes_the_winner_when_both_arrays_are_upgraded(tmp_path: Path, previous_code: Path) -> None:
    sites = MixedSites(tmp_path, uses_cli=True)
    berlin, paris = both = sites.berlin, sites.paris
    berlin.root = paris.root = previous_code

    async def is_protected() -> bool:
        reports = [await site.status(lun) for site in both for lun in (QUORUM_LUN, DATA_LUN)]
        return all(each.protection is Protection.PROTECTED for each in reports)

    async def upgrade(site: ManagedSite) -> None:
        await wait_until(is_protected, within=TIMEOUT_SECONDS)
        await site.stop()
        site.root = ROOT
        await site.start()
        await wait_until(is_protected, within=TIMEOUT_SECONDS)

    async def list_flags() -> list[bool]:
        return [(await site.status(QUORUM_LUN)).has_write_fence for site in both]

    async with sites, AsyncExitStack() as cleanup:
        cluster = QuorumSites(sites, cleanup)
        await cluster.run("volume add quorum 16M --quorum --group shop")
        await cluster.run("volume add db 1M --group shop")
        old, new = [await cluster.add_host(f"node-{site.site}", site.site, "--group shop") for site in both]
        old_session = await old.log_in()
        await win(old_session)

        await upgrade(paris)
        new_session = await new.log_in()
        assert await send(old_session, RELEASE_6) == ScsiStatus.GOOD
        await win(new_session)
        assert await list_flags() == [False, False]
        assert await write(old, paris) == ScsiStatus.RESERVATION_CONFLICT, "the upgraded array fences for its owner"

        await upgrade(berlin)
        assert await list_flags() == [True, True]
        assert await send(new_session, RELEASE_6) == ScsiStatus.GOOD
        assert [await write(old, site) for site in both] == [ScsiStatus.RESERVATION_CONFLICT] * 2
        assert await write(new, paris) == ScsiStatus.GOOD

    assert not [log for log in tmp_path.glob("*.log") if "Traceback" in log.read_text()]
