"""The array of a site as a child process, with the operator's access to it. [IO]"""

import secrets
import sys
from pathlib import Path
from typing import Any

from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pair_client import report_pair_status
from storage_model.process.locations import ISCSI_SOCKET
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from storage_model.protocol.pair_status import PairStatus
from target.api.client import ApiClient
from target.api.health_report import Health
from target.api.protocol import JsonObject
from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.processes import ProcessResult, run_to_end

_COMMAND_TIMEOUT_SECONDS = 120.0


class SiteProcess(ArrayProgram):
    """``pairvol serve`` on the state directory ``<directory>/<name>``, which ``init`` or ``join`` must set up first."""

    def __init__(self, directory: Path, name: str) -> None:
        self.state = directory / name
        super().__init__(directory, "--state-dir", str(self.state), name=name)

    async def cli(self, *arguments: str) -> ProcessResult:
        """Run the ``pairvol`` program on this site's state directory."""
        command = [sys.executable, "-m", "target", "-a", str(self.state), *arguments]
        return await run_to_end(command, _COMMAND_TIMEOUT_SECONDS)

    async def admin_session(self) -> IscsiSession:
        """Log in on the Unix socket. The session sees every LUN, so it can also act as a host. Raises SessionError."""
        path = str(self.state / ISCSI_SOCKET)
        isid = b"\x80" + secrets.token_bytes(5)
        return await IscsiSession.connect(path, 0, None, ADMIN_INITIATOR_NAME, isid, _COMMAND_TIMEOUT_SECONDS)

    async def manage(self, command: str, /, **arguments: Any) -> JsonObject:
        """Run a management command without starting a process. Raises UserError."""
        return await ApiClient.on_admin_socket(self.state, _COMMAND_TIMEOUT_SECONDS).run(command, arguments)

    async def fetch_health(self) -> Health:
        """Return the report of ``pairvol health``. Raises UserError."""
        return Health.from_json(await self.manage("health"))

    async def status(self, lun: int) -> PairStatus:
        """Return the status of the pair at ``lun``. Raises SessionError."""
        session = await self.admin_session()
        try:
            return await report_pair_status(session, lun, _COMMAND_TIMEOUT_SECONDS)
        finally:
            session.close()
