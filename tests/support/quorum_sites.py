"""Sites from ``init`` and ``join`` with a quorum disk, and hosts that use only what ``pairvol host add`` prints."""

import json
import secrets
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.transport import IscsiSession
from storage_model.options.secret import Secret
from storage_model.options.token import ShimToken
from target.testing.harness.arrays import Program, Shim
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSites

QUORUM_LUN = 0


async def send(session: IscsiSession, cdb: bytes, data: bytes = b"", lun: int = QUORUM_LUN) -> int:
    """Send a command, again after a unit attention, and return its status."""
    outcome = await execute_with_ua_retry(session, lun, cdb, data, 0, TIMEOUT_SECONDS)
    return outcome.status


@dataclass
class QuorumHost:
    """A host with its CHAP account and its running shim."""

    iqn: str
    chap: ChapCredentials
    token: str
    shim: Shim
    _cleanup: AsyncExitStack

    async def log_in(self, server: Program | None = None, isid: bytes = b"") -> IscsiSession:
        """Open a new session through the host's shim, or at ``server``. Raises SessionError."""
        server = server or self.shim
        isid = isid or b"\x80" + secrets.token_bytes(5)
        session = await IscsiSession.connect(
            *server.address, server.iqn, self.iqn, isid, TIMEOUT_SECONDS, chap=self.chap
        )
        self._cleanup.callback(session.close)
        return session


@dataclass
class QuorumSites:
    """berlin and paris, with the active/passive quorum disk ``quorum`` at QUORUM_LUN."""

    sites: ManagedSites
    _cleanup: AsyncExitStack

    async def run(self, command_line: str, site: str = "berlin") -> str:
        """Run a ``pairvol`` command that must succeed, and return its output."""
        result = await self.sites.cli(site, *command_line.split())
        assert result.status == 0, result.error
        return result.output

    async def add_host(
        self, name: str, site: str, options: str = "--volume quorum", shim_options: str = ""
    ) -> QuorumHost:
        """Add a host near ``site``, and start its shim on a free port."""
        iqn = f"iqn.2026-11.org.example:{name}"
        added = json.loads(await self.run(f"host add {iqn} --near {site} {options} --json", site))
        return await self.start_shim(added["shim"]["token"], shim_options)

    async def start_shim(self, token: str, shim_options: str = "") -> QuorumHost:
        """Start the shim of the host that has ``token`` on a free port."""
        settings = ShimToken.decode(token)
        name = settings.host.rpartition(":")[2]
        shim = Shim(self.sites.directory, token, "--listen", "127.0.0.1:0", *shim_options.split(), name=f"shim-{name}")
        self._cleanup.push_async_callback(shim.stop)
        await shim.start()
        user, secret = settings.accounts[0]
        chap = ChapCredentials(user, Secret(secret.encode()))
        return QuorumHost(settings.host, chap, token, shim, self._cleanup)


@asynccontextmanager
async def quorum_sites(directory: Path, options: str = "", *, has_witness: bool = False) -> AsyncIterator[QuorumSites]:
    """Run both sites, with further ``options`` for the disk. The end of the block stops all sessions and shims."""
    async with ManagedSites(directory, has_witness=has_witness) as sites, AsyncExitStack() as cleanup:
        running = QuorumSites(sites, cleanup)
        await running.run(f"volume add quorum 16M --active-passive --quorum {options}")
        yield running
