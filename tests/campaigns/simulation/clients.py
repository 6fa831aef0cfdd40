"""iSCSI clients for simulated hosts, which reconnect automatically."""

import asyncio
from dataclasses import dataclass

from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import IscsiSession
from storage_model.nexus import ITNexus
from storage_model.volume import Buffer
from tests.campaigns.simulation.arrays import IQN

_LOGIN_SECONDS = 4.0


@dataclass
class Client:
    """One initiator port and its target portal. Implements ``CommandExecutor``.

    With ``counts``, each login increments the ISID, as in open-iscsi, and so creates a new I_T nexus.
    """

    name: str
    isid: bytes
    host: str
    port: int
    keepalive: float | None = 2.0
    counts: bool = False
    target: str | None = IQN
    chap: ChapCredentials | None = None

    def __post_init__(self) -> None:
        self._session: IscsiSession | None = None
        self._opening = asyncio.Lock()

    @property
    def nexus(self) -> ITNexus:
        return ITNexus(self.name, self.isid)

    async def execute(
        self, lun: int, cdb: bytes, data_out: Buffer = b"", data_in_length: int = 0, timeout: float = 8.0
    ) -> ScsiOutcome:
        """Execute a command. On ``SessionError``, close the session so that the next command logs in again."""
        session = await self.session()
        try:
            return await session.execute(lun, cdb, data_out, data_in_length, timeout)
        except SessionError:
            session.close()
            raise

    async def session(self) -> IscsiSession:
        async with self._opening:
            if self._session is None or self._session.ended.done():
                self._session = None
                if self.counts:
                    self.isid = (int.from_bytes(self.isid) + 1).to_bytes(6)
                self._session = await IscsiSession.connect(
                    self.host,
                    self.port,
                    self.target,
                    self.name,
                    self.isid,
                    _LOGIN_SECONDS,
                    keepalive=self.keepalive,
                    chap=self.chap,
                )
            return self._session

    async def log_out(self) -> None:
        """Log out. The next command logs in again."""
        if self._session is not None:
            await self._session.logout()

    def close(self) -> None:
        if self._session is not None:
            self._session.close()
