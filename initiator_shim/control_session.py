"""The shim's own iSCSI session with an array target, which carries its pair-control commands. [IO]

The session is a separate I_T nexus, so it survives the host's logins and resets. It reconnects automatically.
"""

import asyncio
import logging

from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.logical_units import read_relative_target_port, report_luns
from initiator_shim.initiator.session_errors import SessionLost
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import IscsiSession, RetryingSession
from storage_model.errors import PairvolError
from storage_model.event_marks import EventMarks
from storage_model.options.address import Address
from storage_model.volume import Buffer

_RETRY_DELAYS_SECONDS = (0.1, 0.25, 0.5, 1.0)  # the last delay repeats
_KEEPALIVE_SECONDS = 5.0
_LOGIN_TIMEOUT_SECONDS = 3.0
_log = logging.getLogger(__name__)


class ControlSession:
    """A ``CommandExecutor`` that reconnects when its session is lost.

    A command waits for a session within its own timeout. A command that is in flight when the session is lost fails.
    """

    def __init__(
        self,
        array: Address,
        target_name: str,
        initiator_name: str,
        isid: bytes,
        chap: ChapCredentials | None = None,
    ) -> None:
        self.array = array
        self.target_name = target_name
        self.target_port = 1  # relative target port identifier, as it appears in the array's I_T nexuses
        self.luns: list[int] = []
        self._initiator_name = initiator_name
        self._isid = isid
        self._chap = chap
        self._session: IscsiSession | None = None
        self._ready = asyncio.Event()
        self._reconnect_task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Log in, and start the background task that keeps the session logged in. Raises SessionError."""
        await self._open()
        self._reconnect_task = asyncio.create_task(self._keep_open(), name=f"control session {self.target_name}")

    async def stop(self) -> None:
        """Stop reconnecting, and log out."""
        if self._reconnect_task is not None:
            self._reconnect_task.cancel()
            await asyncio.wait([self._reconnect_task])
        if self._session is not None:
            await self._session.logout(timeout=1.0)

    async def execute(
        self, lun: int, cdb: bytes, data_out: Buffer = b"", data_in_length: int = 0, timeout: float = 30.0
    ) -> ScsiOutcome:
        """Execute a command, and return its outcome whatever the status. ``data_in_length`` is in bytes.

        ``timeout`` is in seconds, and includes the wait for a session. Raises SessionLost if there is none by then, and
        otherwise the SessionError of the command.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        try:
            async with asyncio.timeout_at(deadline):
                await self._ready.wait()
        except TimeoutError:
            raise SessionLost("the array is unreachable") from None

        assert self._session is not None
        return await self._session.execute(lun, cdb, data_out, data_in_length, deadline - loop.time())

    def reset(self) -> None:
        """Drop the connection, so that the background task logs in again.

        The new login makes the array abort the old session's commands (session reinstatement, RFC 7143 §6.3.5). A
        command that timed out therefore cannot take effect after a later command.
        """
        if self._session is not None:
            self._session.close()

    async def _open(self) -> None:
        """Log in, read the LUNs and the target port, and then release the commands that wait for a session."""
        session = await RetryingSession.connect(
            self.array.host,
            self.array.port,
            self.target_name,
            self._initiator_name,
            self._isid,
            _LOGIN_TIMEOUT_SECONDS,
            keepalive=_KEEPALIVE_SECONDS,
            chap=self._chap,
        )

        # A claim names the host's I_T nexus as the array sees it, which includes the target port.
        try:
            self.luns = await report_luns(session)
            port = await read_relative_target_port(session, self.luns[0]) if self.luns else None
        except BaseException:
            session.close()
            raise

        self.target_port = port or self.target_port
        self._session = session
        self._ready.set()

    def _mark(self, brief: str) -> EventMarks:
        """Return the marks with which the short view of events has one line for all shims of an array."""
        return EventMarks(object_name=self._initiator_name, brief=brief)

    async def _keep_open(self) -> None:
        """Log in again whenever the session ends, with backoff, until cancelled."""
        failures = 0
        while True:
            if self._session is not None:
                # Without the shield, cancelling this task would cancel the session's own future.
                error = await asyncio.shield(self._session.ended)  # noqa: TID251 - it has no exception
                self._session = None
                self._ready.clear()
                text = "control session with %s at %s lost: %s; reconnecting"
                _log.warning(text, self.target_name, self.array, error, extra=self._mark(f"lost the array: {error}"))

            try:
                await self._open()
                failures = 0
                text = "control session with %s at %s open"
                _log.info(text, self.target_name, self.array, extra=self._mark("reconnected to the array"))
            except PairvolError as error:
                if not failures:  # one warning per outage
                    text = "control session with %s at %s: %s; retrying"
                    _log.warning(text, self.target_name, self.array, error, extra=self._mark(f"{error}; retrying"))
                await asyncio.sleep(_RETRY_DELAYS_SECONDS[min(failures, len(_RETRY_DELAYS_SECONDS) - 1)])
                failures += 1
