"""The shim's iSCSI portal: accepts host connections, relays them to the array, and runs the arbitrations. [IO]"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

from initiator_shim.arbitration import Decision, arbitrate, describe_decision, withdraw_claim
from initiator_shim.config import TraceLevel
from initiator_shim.control_session import ControlSession
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.transport import parse_redirection
from initiator_shim.port_holder import is_port_held
from initiator_shim.relay.connection import RelayedConnection
from initiator_shim.relay.relay import ArbitrationNeeded, Event, LoginStarted, Redirected, ReserveRefused, ResetSent
from initiator_shim.relay.splice import SplicePipe
from initiator_shim.tracing import ShimTrace
from storage_model.errors import PairvolError, UserError, fix_for_listening
from storage_model.event_marks import STEP, EventMarks
from storage_model.nexus import ITNexus, normalise_name, shorten_name
from storage_model.options.address import Address
from storage_model.process.connection_limits import ConnectionLimits, PortalLimits
from storage_model.process.input_throttle import InputThrottle
from storage_model.process.listening_sockets import ListeningSocket, Purpose, describe_listen_error
from storage_model.process.log_rate_limit import PRE_LOGIN_LOG_BURSTS, SESSION_LOG_BURSTS, RateLimitedLog
from storage_model.protocol.pair_cdb import is_host_name

# Each host connection also needs a socket to the array. Together they stay below the usual limit of 1024 file
# descriptors. Few discovery sessions are needed, because each lasts only milliseconds.
CONNECTION_LIMITS = PortalLimits(sessions=256, logins=(128, 96), discovery_sessions=(32, 24))
RECEIVE_BUFFER_BYTES = 256 << 10
MAX_REDIRECTS = 64
MAX_TARGETS = 64
_REDIRECT_SECONDS = 10.0
_MAX_PENDING_WITHDRAWALS = 64
_MAX_REMEMBERED_REFUSALS = 256
_WITHDRAW_RETRY_SECONDS = 1.0
_STOP_TIMEOUT_SECONDS = 6.0
_CONNECT_TIMEOUT_SECONDS = 5.0
_log = logging.getLogger(__name__)

type DecisionListener = Callable[[Decision, ITNexus, int], None]
type ControlFactory = Callable[[str], ControlSession]
type _ClaimKey = tuple[str, ITNexus, int]
type _HostKey = tuple[str, str, int]


class LoopDeadline:
    """The deadline for arbitrating one RESERVE, measured on the event loop's clock."""

    def __init__(self, seconds: float) -> None:
        self._loop = asyncio.get_running_loop()
        self._at = self._loop.time() + seconds

    def remaining(self) -> float:
        return self._at - self._loop.time()


@dataclass(slots=True)
class _ClaimLock:
    """A lock that serializes the arbitrations of one host for one logical unit.

    Without this lock, an older arbitration could withdraw a claim that a newer one has won. The host is identified by
    its initiator name, because it may log in again as a different I_T nexus.
    """

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    users: int = 0


class _Redirect(NamedTuple):
    """The address for a host's next login, until the event loop's time ``expires_at``."""

    address: Address
    expires_at: float


class ShimPortal:
    """The listener for the host's initiator. ``controls`` has the started control sessions, by normalised target name.

    Every user of the host can connect, so a connection changes no shared state until the array has authenticated it.

    ``advertise`` is the address given to hosts; if it is None, the local address of each connection is used.
    ``served_host`` is the initiator name of the shim's own host, or "" if the shim has no token. ``deadline`` is the
    time limit of one RESERVE, in seconds. The last three arguments are those of ``ShimConfig``.
    """

    def __init__(
        self,
        array: Address,
        deadline: float,
        controls: dict[str, ControlSession],
        new_control: ControlFactory,
        on_decision: DecisionListener | None = None,
        advertise: Address | None = None,
        served_host: str = "",
        trace: TraceLevel = TraceLevel.OFF,
        source_address: str | None = None,
        *,
        is_quorum_only: bool = False,
    ) -> None:
        self._array = array
        self._deadline = deadline
        self._controls = controls
        self._new_control = new_control
        self._on_decision = on_decision
        self._advertise = advertise
        self._served_host = served_host
        self.trace = ShimTrace(trace)
        self._source_address = source_address
        self.is_quorum_only = is_quorum_only

        self.receive_buffer = memoryview(bytearray(RECEIVE_BUFFER_BYTES))  # shared by all connections
        self._splice_pipe: SplicePipe | None = None
        self._socket: ListeningSocket | None = None
        self._is_stopping = False
        self._connections: set[RelayedConnection] = set()
        self._limits: ConnectionLimits[RelayedConnection] = ConnectionLimits(
            CONNECTION_LIMITS, lambda connection: not connection.relay.initiator_name, RelayedConnection.evict
        )

        self._request_throttle = InputThrottle()
        self.reply_throttle = InputThrottle()
        self._unauthenticated_log = RateLimitedLog(_log, *PRE_LOGIN_LOG_BURSTS)
        self._session_log = RateLimitedLog(_log, *SESSION_LOG_BURSTS)
        self._conflict_log = RateLimitedLog(_log, *PRE_LOGIN_LOG_BURSTS)
        self._last_refusals: dict[_HostKey, Decision] = {}  # to recognize a repeated refusal when logging

        self._tasks: set[asyncio.Task[None]] = set()
        self._claim_locks: dict[_HostKey, _ClaimLock] = {}
        self._withdrawals: set[_ClaimKey] = set()  # the lost claims whose WITHDRAW is being retried
        self._redirects: dict[str, _Redirect] = {}  # by initiator name

    async def listen(self, address: Address, option: str = "--listen") -> Address:
        """Start accepting connections, and return the bound address. Raises UserError, which names ``option``."""
        self._socket = ListeningSocket(Purpose.SHIM, address, self._accept, is_shared=is_port_held())
        await self._socket.accept()
        if error := await self._socket.try_bind():
            raise UserError(f"{option} {address}: {describe_listen_error(error)}", fix=fix_for_listening(error))

        self._socket.follow()
        return self._socket.bound[0]

    async def stop(self) -> None:
        """Close every connection, then wait a bounded time for running arbitrations to withdraw their claims."""
        self._is_stopping = True
        if self._socket is not None:
            self._socket.close()
        self._withdrawals.clear()
        for connection in list(self._connections):
            connection.close("shutting down")

        if self._tasks:
            _, late = await asyncio.wait(self._tasks, timeout=_STOP_TIMEOUT_SECONDS)
            for task in late:
                task.cancel()
            if late:
                await asyncio.wait(late)

        if self._splice_pipe is not None:
            self._splice_pipe.close()

    @property
    def splice_pipe(self) -> SplicePipe:
        """The pipe that all connections use to splice long data segments; created on first use."""
        if self._splice_pipe is None:
            self._splice_pipe = SplicePipe()
        return self._splice_pipe

    def _accept(self) -> asyncio.BaseProtocol:
        connection = RelayedConnection(self, self._advertise, self._served_host)
        return self._request_throttle.wrap(connection.host_side)

    def admit(self, connection: RelayedConnection) -> None:
        self._connections.add(connection)
        self._limits.admit(connection.host, connection)
        if self._is_stopping:  # it was accepted just before the stop
            connection.close("shutting down")

    def admit_session(self, connection: RelayedConnection) -> str:
        """Count a host's new session against the session limits. Return "" if it is admitted, else the reason why not.

        Called only after the array has accepted the login, so that a client cannot use up another host's quota.
        """
        relay = connection.relay
        name = None
        if not relay.is_discovery:
            name = relay.nexus.initiator_name
            if self._source_address is not None and not is_host_name(name):  # it would count as the others' shim
                return "the initiator name is that of a shim or of pairvol's commands"
            self._redirects.pop(relay.initiator_name, None)
        return self._limits.admit_session(connection.host, connection, relay.chap_user, name)

    def may_log(self, connection: RelayedConnection) -> bool:
        """Return True if the log rate limit allows a line about the connection. Only hosts share the higher limit."""
        relay = connection.relay
        log = self._unauthenticated_log if relay.in_login or relay.is_discovery else self._session_log
        return log.should_log(connection.host)

    def connection_closed(self, connection: RelayedConnection) -> None:
        self._connections.discard(connection)
        self._limits.release(connection.host, connection)

    def handle(self, connection: RelayedConnection, event: Event) -> None:
        match event:
            case LoginStarted():
                self._spawn(self._on_login_started(connection, event))
            case Redirected():
                self._on_redirected(event)
            case ArbitrationNeeded():
                self._spawn(self._arbitrate(connection, event))
            case ReserveRefused(lun, status, sense):
                self.trace.on_refused(connection.relay.initiator_name, lun, status, sense)
            case ResetSent(function, lun):
                self.trace.on_reset(connection.relay.initiator_name, function, lun)

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()):
            _log.error("internal error in a background task of the shim", exc_info=error)

    async def _on_login_started(self, connection: RelayedConnection, event: LoginStarted) -> None:
        address = self._array
        redirect = self._redirects.get(event.initiator_name)
        if redirect is not None and asyncio.get_running_loop().time() < redirect.expires_at:
            address = redirect.address

        try:
            await connection.connect_array(address, _CONNECT_TIMEOUT_SECONDS, self._source_address)
        except (OSError, TimeoutError) as error:
            connection.close(f"the array at {address} is unreachable: {str(error) or 'connection timed out'}")

    async def open_control_session(self, target_name: str) -> ControlSession:
        """Return the shim's own session with a target, and log in if it has none yet. Raises SessionError."""
        key = normalise_name(target_name)
        if key in self._controls:
            return self._controls[key]
        if len(self._controls) >= MAX_TARGETS:
            raise SessionError(f"the shim already serves {MAX_TARGETS} targets")

        control = self._new_control(target_name)
        await control.start()

        # Another task may have opened a session with the same target during the await.
        if self._controls.setdefault(key, control) is not control:
            await control.stop()
        return self._controls[key]

    def _on_redirected(self, event: Redirected) -> None:
        """Remember the address to which the array redirected a login (RFC 7143 §11.13.5).

        The array does so only after the authentication. The shim relays the connections with that initiator name to
        this address, until one of them logs in.
        """
        try:
            address = parse_redirection(event.address)
        except PairvolError as error:
            _log.warning("login redirect from the array ignored: %s", error)
            return

        if len(self._redirects) >= MAX_REDIRECTS:
            self._redirects.pop(next(iter(self._redirects)))
        expires_at = asyncio.get_running_loop().time() + _REDIRECT_SECONDS
        self._redirects[event.initiator_name] = _Redirect(address, expires_at)

    async def _arbitrate(self, connection: RelayedConnection, event: ArbitrationNeeded) -> None:
        """Arbitrate a RESERVE whose response the relay is holding, then send the host GOOD or RESERVATION CONFLICT.

        Any earlier arbitration for the same host and LUN must finish first. That wait counts toward the deadline.
        """
        deadline = LoopDeadline(self._deadline)
        relay = connection.relay
        target_name = normalise_name(relay.target_name or "")
        self.trace.on_held(relay.initiator_name, event.lun)

        async with self._lock_claim((target_name, event.nexus, event.lun)):
            try:
                control = await self.open_control_session(target_name)
            except PairvolError as error:
                text = "RESERVE of LUN %d refused: no control session with %s: %s; closing the connection"
                _log.error(text, event.lun, target_name, error)
                connection.close("a RESERVE could not be arbitrated")  # the array drops the nexus and its reservation
                return

            nexus = replace(event.nexus, target_port=control.target_port)
            key = (target_name, nexus, event.lun)
            self._withdrawals.discard(key)  # this arbitration replaces any pending WITHDRAW retry
            is_wanted = partial(relay.is_reserve_pending, event.itt)
            decision = await arbitrate(self.trace.watch(control), nexus, event.lun, deadline, is_wanted)
            self.trace.on_decision(relay.initiator_name, event.lun, decision)
            # No await may come before the response, or the host could abort a RESERVE that has already won.
            connection.on_decision(event.itt, decision)
            if not decision.is_withdrawn:
                # The host has lost, and the array has not confirmed the WITHDRAW that releases its reservation. A new
                # login aborts the unanswered commands, so that they cannot take effect after a later claim.
                control.reset()

        self._log_decision(key, decision)
        if self._on_decision is not None and decision.is_arbitrated:
            self._on_decision(decision, nexus, event.lun)

        # The array may still hold the reservation for the loser, and so block the other hosts.
        if not decision.is_withdrawn and len(self._withdrawals) < _MAX_PENDING_WITHDRAWALS:
            self._withdrawals.add(key)
            self._spawn(self._retry_withdraw(control, key, decision))
        await self.trace.log_new_state(control, event.lun, decision)

    def _log_decision(self, claimed: _ClaimKey, decision: Decision) -> None:
        """Log a decision. A refusal that repeats the host's previous one is routine, because a challenger polls."""
        target_name, nexus, lun = claimed
        key = target_name, nexus.initiator_name, lun
        is_repeated = self._last_refusals.pop(key, None) == decision
        if not decision.has_won:
            if len(self._last_refusals) >= _MAX_REMEMBERED_REFUSALS:
                self._last_refusals.pop(next(iter(self._last_refusals)))
            self._last_refusals[key] = decision

        text = describe_decision(decision, nexus, lun)
        if is_repeated or decision.is_renewal or not decision.is_arbitrated:
            _log.debug("%s", text)
        elif decision.has_won:
            _log.info("%s", text, extra=STEP)  # the arrays log the new owner
        elif self._conflict_log.should_log(nexus.initiator_name):
            brief = f"RESERVE of LUN {lun} by {shorten_name(nexus.initiator_name)}: refused: {decision.reason}"
            _log.warning("%s", text, extra=EventMarks(brief=brief))

    async def _retry_withdraw(self, control: ControlSession, key: _ClaimKey, lost: Decision) -> None:
        """Resend WITHDRAW until the array confirms that it has released the reservation of a host that lost.

        The host has already received RESERVATION CONFLICT. The retries also end at shutdown, or when a new arbitration
        starts for the same nexus and LUN.
        """
        _, nexus, lun = key
        while key in self._withdrawals:
            async with self._lock_claim(key):
                if key not in self._withdrawals:  # cancelled during the wait for the lock
                    return

                decision = await withdraw_claim(self.trace.watch(control), nexus, lun, lost)
                if decision.is_withdrawn:
                    self._withdrawals.discard(key)
                    _log.info(
                        "RESERVE of LUN %d by %s: local reservation released on retry", lun, nexus.initiator_port_name
                    )
                    return

                # A new login aborts the unanswered WITHDRAW, so that it cannot undo a later claim.
                control.reset()
            await asyncio.sleep(_WITHDRAW_RETRY_SECONDS)

    @asynccontextmanager
    async def _lock_claim(self, claimed: _ClaimKey) -> AsyncIterator[None]:
        """Hold the lock of the claim's host and LUN. The lock exists only while a task holds it or waits for it."""
        target_name, nexus, lun = claimed
        key = target_name, nexus.initiator_name, lun
        claim = self._claim_locks.setdefault(key, _ClaimLock())

        claim.users += 1
        try:
            async with claim.lock:
                yield
        finally:
            claim.users -= 1
            if not claim.users:
                del self._claim_locks[key]
