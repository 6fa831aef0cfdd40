"""The asyncio iSCSI initiator: sockets and timers around ``InitiatorSession``. [IO]

This is the API that the shim, the CLI, the pyscsi device and the tests use.
"""

import asyncio
import os
from typing import Any

from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.login import Encoder, LoginParameters, NegotiatedParameters
from initiator_shim.initiator.session import InitiatorSession
from initiator_shim.initiator.session_errors import (
    ConnectionFailed,
    LoginRedirected,
    SessionError,
    SessionLost,
    access_rule_hint,
)
from initiator_shim.initiator.task import Completed, Ended, Event, Failed, LoggedIn, ScsiOutcome
from storage_model.errors import RemoteProtocolError, UserError
from storage_model.options.address import ISCSI_PORT, Address, split_address
from storage_model.process import tcp
from storage_model.process.locations import short_socket_path
from storage_model.standards.iscsi_codes import RESERVED_TAG
from storage_model.standards.iscsi_stream import encode_pdu
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from storage_model.volume import Buffer

DEFAULT_INITIATOR_NAME = "iqn.2026-11.org.pairvol:initiator"
DEFAULT_ISID = bytes.fromhex("800000000001")  # RFC 7143 §11.12.5: type 10b, "random"
_MAX_REDIRECTS = 4
_TASK_SET_FULL_RETRY_SECONDS = 0.05


class IscsiSession:
    """An iSCSI session with one target, created by :meth:`connect`. Methods raise SessionError on failure.

    Each ``timeout`` and ``keepalive`` is in seconds, and ``data_in_length`` in bytes.
    """

    def __init__(self, machine: InitiatorSession) -> None:
        """Wrap a session state machine. Internal; use :meth:`connect`."""
        self._machine = machine
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._pending: dict[int, asyncio.Future[Any]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._has_changed = asyncio.Event()
        self._logged_in: asyncio.Future[NegotiatedParameters] = self._loop.create_future()
        self.ended: asyncio.Future[SessionError] = self._loop.create_future()

    @classmethod
    async def connect(
        cls,
        host: str,
        port: int,
        target_name: str | None = None,
        initiator_name: str = DEFAULT_INITIATOR_NAME,
        isid: bytes = DEFAULT_ISID,
        timeout: float = 5.0,
        *,
        keepalive: float | None = None,
        digests: bool = False,
        chap: ChapCredentials | None = None,
        encode: Encoder = encode_pdu,
    ) -> IscsiSession:
        """Connect and log in, both within ``timeout`` seconds.

        Without ``target_name``, discovery must return exactly one target (else UserError). ``digests`` requires CRC32C
        header and data digests. ``chap`` is used if the target asks for CHAP; with a target secret, mutual CHAP is
        mandatory. A ``host`` that begins with ``/`` is the path of a Unix socket, and ``port`` is then unused.
        """
        if target_name is None:
            target_name = await _discover_single_target(host, port, initiator_name, timeout, chap)

        digest = "CRC32C" if digests else "None,CRC32C"
        parameters = LoginParameters(
            initiator_name, isid, target_name, header_digest=digest, data_digest=digest, chap=chap, encode=encode
        )
        return await cls.open(host, port, parameters, timeout, keepalive)

    @classmethod
    async def open(
        cls, host: str, port: int, parameters: LoginParameters, timeout: float, keepalive: float | None = None
    ) -> IscsiSession:
        """Connect and log in, following login redirects (RFC 7143 §11.13.5, class 1)."""
        deadline = asyncio.get_running_loop().time() + timeout
        for _ in range(_MAX_REDIRECTS):
            session = cls(InitiatorSession(parameters, deadline, keepalive, os.urandom))
            try:
                await session._log_in(host, port, deadline)
                return session
            except LoginRedirected as moved:
                host, port = parse_redirection(moved.address)
        raise SessionLost("too many login redirects")

    @property
    def tcp_ends(self) -> tuple[Address, Address]:
        """The addresses of the initiator and of the portal."""
        assert self._transport is not None
        own = self._transport.get_extra_info("sockname")
        peer = self._transport.get_extra_info("peername")
        return Address(*own[:2]), Address(*peer[:2])

    async def _log_in(self, host: str, port: int, deadline: float) -> None:
        """Connect to a TCP portal or a Unix socket, and wait for the login. Any failure closes the session."""
        is_unix_socket = host.startswith("/")
        address = host if is_unix_socket else str(Address(host, port))

        try:
            async with asyncio.timeout_at(deadline):
                if is_unix_socket:
                    with short_socket_path(host) as alias:
                        await self._loop.create_unix_connection(lambda: _SessionProtocol(self), alias)
                else:
                    await tcp.connect(lambda: _SessionProtocol(self), host, port)
                await self._logged_in
        except TimeoutError:
            self.close()
            raise ConnectionFailed(f"connection or login to {address} timed out") from None
        except OSError as error:
            self.close()
            raise ConnectionFailed(f"cannot connect to {address}: {describe_os_error(error)}") from None
        except BaseException:
            self.close()
            raise

    @property
    def negotiated(self) -> NegotiatedParameters:
        return self._machine.negotiated

    async def execute(
        self, lun: int, cdb: bytes, data_out: Buffer = b"", data_in_length: int = 0, timeout: float = 30.0
    ) -> ScsiOutcome:
        """Execute one SCSI command, waiting for the CmdSN window if necessary. Cancellation aborts the task."""
        return await self.finish(self.start(lun, cdb, data_out, data_in_length, timeout))

    def start(self, lun: int, cdb: bytes, data_out: Buffer, data_in_length: int, timeout: float) -> int:
        """Begin :meth:`execute`, and return the command's task tag. Await :meth:`finish` next."""
        return self._machine.submit_command(lun, cdb, data_out, data_in_length, self._loop.time() + timeout)

    async def finish(self, tag: int) -> ScsiOutcome:
        outcome = await self._wait_for_result(tag)
        assert isinstance(outcome, ScsiOutcome)
        return outcome

    async def wait_for_aborts(self) -> None:
        """Wait until the target has answered the ABORT TASK of each command that has timed out, or the session ends."""
        while self._machine.is_aborting:
            self._has_changed.clear()
            await self._has_changed.wait()

    async def task_management(
        self,
        function: TaskFunction | int,
        lun: int,
        referenced_task_tag: int = RESERVED_TAG,
        timeout: float = 30.0,
    ) -> int:
        """Send a task management function and return its response (RFC 7143 §11.6.1); 0 is "function complete"."""
        deadline = self._loop.time() + timeout
        response = await self._wait_for_result(
            self._machine.task_management(TaskFunction(function), lun, referenced_task_tag, deadline)
        )
        assert isinstance(response, int)
        return response

    async def text(self, pairs: dict[str, str], timeout: float = 10.0) -> list[tuple[str, str]]:
        """Send a Text Request and return the key=value pairs of the response, in which keys may repeat."""
        answer = await self._wait_for_result(self._machine.send_text(pairs, self._loop.time() + timeout))
        assert isinstance(answer, list)
        return answer

    async def ping(self, timeout: float = 5.0) -> None:
        """Send a NOP-Out and wait for the target's NOP-In."""
        await self._wait_for_result(self._machine.ping(self._loop.time() + timeout))

    async def logout(self, timeout: float = 2.0) -> None:
        """Log out and close the connection. Errors and timeouts are ignored."""
        try:
            await self._wait_for_result(self._machine.logout(self._loop.time() + timeout))
        except SessionError:
            pass
        finally:
            self.close()

    def close(self) -> None:
        """Close the connection without logging out."""
        self._dispatch(self._machine.connection_lost("the session was closed"))

    async def _wait_for_result(self, itt: int) -> Any:
        future: asyncio.Future[Any] = self._loop.create_future()
        self._pending[itt] = future
        self._flush()

        try:
            return await future
        except asyncio.CancelledError:
            self._machine.abandon(itt, self._loop.time())
            self._flush()
            raise
        finally:
            self._pending.pop(itt, None)

    # Transport callbacks

    def connection_made(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._flush()

    def data_received(self, data: bytes) -> None:
        self._dispatch(self._machine.receive_data(data, self._loop.time()))

    def connection_lost(self, reason: str) -> None:
        self._dispatch(self._machine.connection_lost(reason))

    def _on_deadline(self) -> None:
        self._timer = None
        self._dispatch(self._machine.handle_deadline(self._loop.time()))

    def _dispatch(self, events: list[Event]) -> None:
        """Complete the futures that wait for ``events``, and send the state machine's output.

        A future is missing or already done if its caller was cancelled.
        """
        for event in events:
            match event:
                case LoggedIn(negotiated):
                    if not self._logged_in.done():
                        self._logged_in.set_result(negotiated)
                case Completed(itt, result):
                    future = self._pending.get(itt)
                    if future is not None and not future.done():
                        future.set_result(result)
                case Failed(itt, error):
                    future = self._pending.get(itt)
                    if future is not None and not future.done():
                        future.set_exception(error)
                case Ended(error):
                    self._end(error)

        self._has_changed.set()
        self._flush()

    def _end(self, error: SessionError) -> None:
        if not self._logged_in.done():
            self._logged_in.set_exception(error)
            self._logged_in.exception()  # mark the exception as retrieved; `ended` reports it too
        if not self.ended.done():
            self.ended.set_result(error)
        if self._transport is not None:
            self._transport.close()

    def _flush(self) -> None:
        """Write the state machine's pending output, and set the timer to its next deadline."""
        outgoing = self._machine.data_to_send()
        if outgoing and self._transport is not None and not self._transport.is_closing():
            self._transport.writelines(outgoing)

        deadline = self._machine.next_deadline()
        if self._timer is not None:
            if self._timer.when() == deadline:
                return
            self._timer.cancel()
            self._timer = None
        if deadline is not None:
            self._timer = self._loop.call_at(deadline, self._on_deadline)


class RetryingSession(IscsiSession):
    """A session that repeats a command after TASK SET FULL until its timeout, as the initiator of a host does.

    The command was not executed (SAM-5 5.3.1). An array returns that status under load, and while a pair is added to
    a logical unit or removed from it.
    """

    async def execute(
        self, lun: int, cdb: bytes, data_out: Buffer = b"", data_in_length: int = 0, timeout: float = 30.0
    ) -> ScsiOutcome:
        deadline = self._loop.time() + timeout
        while True:
            outcome = await super().execute(lun, cdb, data_out, data_in_length, timeout)
            timeout = deadline - self._loop.time() - _TASK_SET_FULL_RETRY_SECONDS
            if outcome.status != ScsiStatus.TASK_SET_FULL or timeout < _TASK_SET_FULL_RETRY_SECONDS:
                return outcome
            await asyncio.sleep(_TASK_SET_FULL_RETRY_SECONDS)


class _SessionProtocol(asyncio.Protocol):
    """The asyncio protocol that forwards transport callbacks to an IscsiSession."""

    def __init__(self, session: IscsiSession) -> None:
        self._session = session

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._session.connection_made(transport)

    def data_received(self, data: bytes) -> None:
        self._session.data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._session.connection_lost(f"the connection was lost: {exc}" if exc else "the target closed the connection")


async def discover(
    host: str,
    port: int,
    initiator_name: str = DEFAULT_INITIATOR_NAME,
    timeout: float = 5.0,
    chap: ChapCredentials | None = None,
) -> list[tuple[str, list[str]]]:
    """Run SendTargets=All and return each target's name and ``host:port,tpgt`` addresses (RFC 7143 appendix C).

    ``timeout`` is in seconds. Raises SessionError.
    """
    parameters = LoginParameters(initiator_name, DEFAULT_ISID, chap=chap)
    session = await IscsiSession.open(host, port, parameters, timeout)
    try:
        pairs = await session.text({"SendTargets": "All"}, timeout)
    finally:
        await session.logout()

    # Each TargetName is followed by the addresses of that target.
    targets: list[tuple[str, list[str]]] = []
    for key, value in pairs:
        if key == "TargetName":
            targets.append((value, []))
        elif key == "TargetAddress" and targets:
            targets[-1][1].append(value)
    return targets


async def _discover_single_target(
    host: str, port: int, initiator_name: str, timeout: float, chap: ChapCredentials | None
) -> str:
    targets = await discover(host, port, initiator_name, timeout, chap)
    if not targets:
        raise UserError(f"{Address(host, port)}: discovery returned no targets: {access_rule_hint(initiator_name)}")
    if len(targets) > 1:
        names = ", ".join(name for name, _ in targets)
        raise UserError(f"{Address(host, port)} has {len(targets)} targets ({names})", fix="specify one in the URL")
    return targets[0][0]


def describe_os_error(error: OSError) -> str:
    """Return the operating system's message for the error, without the text that asyncio adds."""
    return os.strerror(error.errno) if error.errno is not None and error.errno > 0 else str(error)


def parse_redirection(address: str) -> Address:
    """Parse a redirect's TargetAddress; the default port is 3260 (RFC 7143 §13.8). Raises RemoteProtocolError."""
    try:
        return split_address(address, ISCSI_PORT)
    except ValueError:
        raise RemoteProtocolError(f"invalid redirect address: {address!r}", 0) from None
