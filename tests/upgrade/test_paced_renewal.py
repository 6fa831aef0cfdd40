"""The paced renewal and the challenger's status poll work with the arrays and shims of the previous release.

An owner falls silent, and a node at the other site challenges it. Only the kind of its renewal decides whether the
challenger must wait.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from initiator_shim.config import ShimConfig
from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.resource_agent import ownership
from initiator_shim.resource_agent.ownership import DiskPath, DiskReserved
from storage_model.options.token import ShimToken
from storage_model.pair.protection import Protection
from storage_model.pair.states import PairState
from storage_model.pair.timeouts import QUORUM_DEFENCE_SECONDS
from storage_model.process.version import VERSION
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from target.testing.harness.arrays import Shim
from target.testing.harness.processes import ROOT, free_port, running
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import RESERVE_6
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSite
from tests.upgrade.mixed_sites import MixedSites

pytestmark = [pytest.mark.slow, pytest.mark.suite("upgrade")]

QUORUM_LUN = 0
SILENCE_SECONDS = QUORUM_DEFENCE_SECONDS + 0.5


class SessionPath:
    """The agent's path to the quorum disk, for use in a thread. Any error but a conflict fails the test."""

    def __init__(self, session: IscsiSession) -> None:
        self._session = session
        self._loop = asyncio.get_running_loop()

    def execute(self, cdb: bytes, data_out: bytes = b"", data_in_length: int = 0) -> bytes:
        command = execute_with_ua_retry(self._session, QUORUM_LUN, cdb, data_out, data_in_length, TIMEOUT_SECONDS)
        outcome = asyncio.run_coroutine_threadsafe(command, self._loop).result()
        if outcome.status == ScsiStatus.RESERVATION_CONFLICT:
            raise DiskReserved
        assert outcome.status == ScsiStatus.GOOD, f"{cdb.hex()}: {outcome}"
        return bytes(outcome.data_in)

    def reset(self) -> None:
        reset = self._session.task_management(TaskFunction.LOGICAL_UNIT_RESET, QUORUM_LUN, timeout=TIMEOUT_SECONDS)
        asyncio.run_coroutine_threadsafe(reset, self._loop).result()


class Cluster:
    """A quorum disk, and a node with a shim at each site."""

    def __init__(self, sites: MixedSites) -> None:
        self.paths: dict[str, SessionPath] = {}
        self._sites = sites

    async def add_node(self, site: ManagedSite, shim_root: Path, cleanup: AsyncExitStack) -> None:
        account = await site.add_host(f"node-{site.site}", ["quorum"])
        listen = f"--listen=127.0.0.1:{free_port()}"
        shim = Shim(site.directory, listen, account.shim_token, name=f"shim-{site.site}", root=shim_root)
        await cleanup.enter_async_context(running(shim))

        chap = ShimConfig.from_token(ShimToken.decode(account.shim_token)).chap
        session = await IscsiSession.connect(*shim.address, shim.iqn, account.iqn, chap=chap)
        cleanup.callback(session.close)
        self.paths[site.site] = SessionPath(session)

    async def win(self, site: str) -> float:
        """Run the agent's ``win`` at ``site``, and return its seconds once the new epoch has settled."""
        began = time.monotonic()
        await asyncio.to_thread(ownership.win, self.paths[site], [])
        seconds = time.monotonic() - began

        await self.until_protected(PairState.PAIR)
        return seconds

    async def until_protected(self, state: PairState) -> None:
        async def is_protected() -> bool:
            reports = [await site.status(QUORUM_LUN) for site in (self._sites.berlin, self._sites.paris)]
            return all(each.state is state and each.protection is Protection.PROTECTED for each in reports)

        await wait_until(is_protected, within=TIMEOUT_SECONDS, what="the quorum disk is protected")

    async def replace_owner(self, owner: str, rival: str, renew: Callable[[DiskPath], object]) -> float:
        """Let ``owner`` renew once and fall silent, and return the seconds in which ``rival`` then wins."""
        await asyncio.to_thread(renew, self.paths[owner])
        await asyncio.sleep(SILENCE_SECONDS)  # the silence has no visible effect
        seconds = await self.win(rival)

        with pytest.raises(DiskReserved):
            await asyncio.to_thread(renew, self.paths[owner])
        return seconds


@asynccontextmanager
async def running_cluster(directory: Path, *, berlin: Path, paris: Path, shims: Path) -> AsyncIterator[Cluster]:
    """Yield a cluster whose programs run the given code, and whose owner is at berlin."""
    sites = MixedSites(directory, uses_cli=True)
    sites.berlin.root = berlin
    sites.paris.root = paris
    cluster = Cluster(sites)

    async with sites, AsyncExitStack() as cleanup:
        is_current = {each.name: each.version == VERSION for each in (await sites.berlin.fetch_health()).sites}
        assert is_current == {"berlin": berlin == ROOT, "paris": paris == ROOT}

        (await sites.berlin.cli("volume", "add", "quorum", "16M", "--quorum", "--json")).json()
        for site in (sites.berlin, sites.paris):
            await cluster.add_node(site, shims, cleanup)
        await cluster.until_protected(PairState.PSUS)
        await cluster.win("berlin")
        yield cluster

    assert not [log for log in directory.glob("*.log") if "Traceback" in log.read_text()]


def renew_plainly(quorum: DiskPath) -> None:
    quorum.execute(RESERVE_6)


@pytest.mark.parametrize("shims", ["old", "new"])
async def test_silence_counts_at_both_of_mixed_arrays(tmp_path: Path, previous_code: Path, shims: str) -> None:
    shim_code = previous_code if shims == "old" else ROOT
    async with running_cluster(tmp_path, berlin=ROOT, paris=previous_code, shims=shim_code) as cluster:
        assert await cluster.replace_owner("berlin", "paris", ownership.renew) < QUORUM_DEFENCE_SECONDS
        assert await cluster.replace_owner("paris", "berlin", ownership.renew) < QUORUM_DEFENCE_SECONDS


async def test_plain_renewal_has_the_full_time_at_both_of_mixed_arrays(tmp_path: Path, previous_code: Path) -> None:
    async with running_cluster(tmp_path, berlin=ROOT, paris=previous_code, shims=previous_code) as cluster:
        assert await cluster.replace_owner("berlin", "paris", renew_plainly) >= QUORUM_DEFENCE_SECONDS
        assert await cluster.replace_owner("paris", "berlin", renew_plainly) >= QUORUM_DEFENCE_SECONDS
