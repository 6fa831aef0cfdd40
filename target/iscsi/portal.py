"""The network portal: listens for TCP connections, admits them, and holds the target's session table. [IO]"""

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from time import monotonic

from storage_model.event_marks import EventMarks
from storage_model.nexus import ITNexus, normalise_name
from storage_model.options.address import Address, parse_address
from storage_model.process.connection_limits import ConnectionLimits, PortalLimits
from storage_model.process.input_throttle import InputThrottle
from storage_model.process.listening_sockets import ListeningSocket, ListeningSockets, Purpose
from storage_model.process.log_rate_limit import PRE_LOGIN_LOG_BURSTS, SESSION_LOG_BURSTS, RateLimitedLog
from storage_model.process.tcp import close_server
from storage_model.protocol.pair_cdb import is_host_name, is_shim_name
from storage_model.protocol.pair_status import PairStatus
from target.iscsi.access import AccessControl, AccessRule
from target.iscsi.events import Limits, ScsiTarget, TargetDescription
from target.iscsi.fast_path import ResponseBuffer
from target.iscsi.login_refusals import REFUSAL_CAUSE, LoginRefusals
from target.iscsi.outstanding_commands import BufferUsage
from target.iscsi.portal_groups import PortalGroup, target_addresses
from target.iscsi.portal_hooks import PortalHooks
from target.iscsi.receive_buffers import ReceiveBuffers
from target.iscsi.session import SessionKey, SessionTable
from target.iscsi.session_losses import LIKELY_CAUSES, SessionLosses
from target.iscsi.trace_output import Trace
from target.iscsi.tracing import TracedConnection
from target.iscsi.transport import PortalConnection, socket_address
from target.network.unix_socket import bind_private_socket, find_peer_user, remove_socket
from target.runtime.background_tasks import RunningTasks
from target.scsi.unit.lun_mask import LunMask, Role

log = logging.getLogger("pairvol.iscsi")
_event_log = logging.getLogger("pairvol.array")  # unlike logins, its lines are kept for pairvol events

RESPONSE_BUFFER_BYTES = 1 << 20
_SOLE_SENDER_RECEIVES = 64
"""A connection with more consecutive receives than this is assumed to be the only active one."""
_CONTENTION_SECONDS = 0.02
"""How long connections take turns after a long command has followed a short command to another volume."""
# (Maximum connections, FirstBurstLength). Each product times the CmdSN window is 4 GiB, which bounds unsolicited data.
# With up to 128 connections, a 256 KiB write needs no R2T round trip.
FIRST_BURST_BY_CONNECTIONS = ((128, 262144), (512, 65536), (4096, 8192))
# Shutdown waits in seconds: for requested logouts, for running commands, and for tasks that hang even after their
# connection is aborted. The array must exit within 2 s of a signal.
GRACEFUL_STOP_SECONDS = (1.0, 0.4, 0.2)
IMMEDIATE_STOP_SECONDS = (0.0, 1.0, 0.5)


class AdminConnection(PortalConnection):
    """A connection on the Unix socket. Neither access rules nor redirections apply to it.

    The file's mode restricts it to the array's user and root, who could change the configuration anyway.
    """

    def _identify(self, transport: asyncio.BaseTransport) -> tuple[str, TargetDescription, AccessControl] | None:
        self.local_user = find_peer_user(transport.get_extra_info("socket"))
        self.host = self.peer = "local socket"
        address = "localhost:0"
        target = replace(self._portal.describe_target(self.portal_group_tag, address), portals=(), redirect="")
        return address, target, AccessControl([AccessRule(mask=LunMask(role=Role.ADMIN))])


class IscsiPortal:
    """The server for one iSCSI target node, listening on one or more addresses, each in a portal group.

    ``await start("127.0.0.1:0")`` listens and returns the bound ``host:port``; call it again for further addresses.
    ``await stop()`` ends all sessions. ``trace`` has the destinations of the trace, whose lines name ``site``.
    ``on_session_changed`` gets the access rights of each session that begins or ends. ``on_bound_late`` is called when
    a portal that was unavailable starts to listen.
    """

    def __init__(
        self,
        target: TargetDescription,
        scsi_target: ScsiTarget,
        limits: Limits | None = None,
        access: AccessControl | None = None,
        trace: Sequence[str] = (),
        site: str = "",
        hooks: PortalHooks | None = None,
        on_session_changed: Callable[[LunMask], None] = lambda mask: None,
        sockets: ListeningSockets | None = None,
        on_bound_late: Callable[[], None] = lambda: None,
    ) -> None:
        self._sockets = sockets or ListeningSockets()
        self._on_session_changed = on_session_changed
        self._on_bound_late = on_bound_late
        self.hooks = hooks or PortalHooks()
        self._site = site
        self._trace = self.hooks.trace
        if self._trace is None and (trace or self.hooks.history is not None):
            self._trace = Trace(trace, [site])

        self.down_groups: set[int] = set()
        """The tags of the portal groups that reset every new connection, to simulate an outage."""
        self.target = target
        self.scsi_target = scsi_target
        self.limits = limits or Limits()
        self.access = access or AccessControl()

        self.receive_buffers = ReceiveBuffers()
        self.response_buffer = ResponseBuffer(RESPONSE_BUFFER_BYTES)
        self.buffer_usage = BufferUsage()

        self.groups: dict[int, PortalGroup] = {}
        self.peer_portals: Mapping[str, int] = {}
        """The group tags of this target's portals at another array, by address. SendTargets reports them last."""
        self.sessions: SessionTable[PortalConnection] = SessionTable()
        self.session_losses = SessionLosses()
        self.login_refusals = LoginRefusals()
        self._servers: list[asyncio.Server] = []
        self._listeners: dict[ListeningSocket, int] = {}  # the portal group tag of each
        self._unix_socket: Path | None = None

        self._connections: set[PortalConnection] = set()
        self.logged_in: set[PortalConnection] = set()
        """The connections that have logged in, including discovery sessions."""
        self._throttle = InputThrottle()
        self._unauthenticated_log = RateLimitedLog(log, *PRE_LOGIN_LOG_BURSTS)
        self._session_log = RateLimitedLog(log, *SESSION_LOG_BURSTS)
        self._connection_limits: ConnectionLimits[PortalConnection] = ConnectionLimits(
            _to_connection_limits(self.limits), lambda connection: connection.is_unidentified, _evict
        )

        self._tasks = RunningTasks()
        self._last_sender: PortalConnection | None = None  # the connection that most recently received data
        self._consecutive_receives = 0
        self._seen_contentions = 0
        self._contended_until = 0.0
        self._is_stopping = False

    def is_contended(self, now: float) -> bool:
        """Return True while the long commands of one volume compete with the short commands of another.

        Each connection then gets only one receive per event-loop iteration.
        """
        contentions = self.scsi_target.activity.contentions
        if contentions != self._seen_contentions:
            self._seen_contentions = contentions
            self._contended_until = now + _CONTENTION_SECONDS
        return now < self._contended_until

    def is_sole_sender(self, connection: PortalConnection) -> bool:
        """Count a receive on ``connection``. Return True if many receives in a row were on this connection alone.

        The caller then busy-polls that connection's socket, because no other initiator is active.
        """
        if connection is not self._last_sender:
            self._last_sender = connection
            self._consecutive_receives = 0
        self._consecutive_receives += 1
        return self._consecutive_receives > _SOLE_SENDER_RECEIVES

    def reset_sole_sender(self) -> None:
        """Restart the count of consecutive receives, because busy-polling found no further command."""
        self._consecutive_receives = 0

    @property
    def addresses(self) -> list[str]:
        """The bound ``host:port`` of every portal."""
        return [address for group in self.groups.values() for address in group.addresses]

    async def start(self, address: str, tag: int = 1) -> str:
        """Listen on ``address`` in portal group ``tag``; return the bound ``host:port``. Raises UserError."""
        listener = await self._listen(parse_address(address, "portal"), tag)
        return socket_address(listener.bound[0]) if listener.bound else address

    async def set_listeners(self, wanted: Sequence[tuple[Address, int]]) -> None:
        """Listen on exactly these (address, tag). Established connections stay open. Raises UserError."""
        missing = list(wanted)
        for listener, tag in list(self._listeners.items()):  # close first, because a new address may overlap an old one
            if (listener.address, tag) in missing:
                missing.remove((listener.address, tag))
            else:
                listener.close()
                del self._listeners[listener]
        self._update_addresses()

        for address, tag in missing:
            await self._listen(address, tag)

        # A shim's token has the first portal, so the order must be the same as after a restart.
        ordered = sorted(self._listeners.items(), key=lambda each: wanted.index((each[0].address, each[1])))
        self._listeners = dict(ordered)
        self._update_addresses()

    async def _listen(self, address: Address, tag: int) -> ListeningSocket:
        factory: Callable[[IscsiPortal, int], PortalConnection] = PortalConnection
        if self._trace is not None:
            factory = partial(TracedConnection, trace=self._trace, site=self._site)
        listener = await self._sockets.open(
            Purpose.PORTAL,
            address,
            lambda: self._throttle.wrap(factory(self, tag)),
            on_bound_late=self._add_late_address,
        )
        self._listeners[listener] = tag
        self.groups.setdefault(tag, PortalGroup(tag))
        self._update_addresses()
        return listener

    def _add_late_address(self) -> None:
        self._update_addresses()
        self._on_bound_late()

    def _update_addresses(self) -> None:
        for group in self.groups.values():
            listeners = (listener for listener, tag in self._listeners.items() if tag == group.tag)
            group.addresses = [socket_address(address) for listener in listeners for address in listener.bound]

    async def start_unix_socket(self, path: Path) -> None:
        """Listen on the Unix socket at ``path``, as part of the first portal group. A failure is only logged."""
        tag = min(self.groups)
        loop = asyncio.get_running_loop()
        try:
            listener = bind_private_socket(path)
        except OSError as error:
            log.warning("%s: cannot listen: %s; pairvol cci must connect to a portal", path, error.strerror or error)
            return

        self._unix_socket = path
        self._servers.append(await loop.create_server(lambda: AdminConnection(self, tag), sock=listener, backlog=1024))

    def redirect(self, tag: int, address: str) -> None:
        """Redirect a portal group's logins to ``host:port`` and request logout of its sessions; "" ends redirection."""
        group = self.groups.setdefault(tag, PortalGroup(tag))
        if group.redirect == address:
            return

        group.redirect = address
        log.info(
            "portal group %d: %s",
            tag,
            f"logins are redirected to {address}" if address else "logins are no longer redirected",
        )

        if address:
            for connection in list(self._connections):
                if connection.portal_group_tag == tag and connection.local_user is None:
                    connection.request_logout(self.limits.logout_timeout)

    def advertise(self, tag: int, addresses: tuple[str, ...]) -> None:
        """Set the ``host:port`` list that SendTargets reports for a group. If empty, report the bound addresses."""
        self.groups.setdefault(tag, PortalGroup(tag)).advertised = addresses

    def describe_target(self, tag: int, local_address: str) -> TargetDescription:
        """Describe the target for an initiator that connected to ``local_address`` in portal group ``tag``."""
        portals = dict(target_addresses(self.groups.values(), tag, local_address))
        for address, peer_tag in self.peer_portals.items():
            portals.setdefault(address, peer_tag)  # this array may have taken over an address of its lost peer
        return replace(self.target, tpgt=tag, portals=tuple(portals.items()), redirect=self.groups[tag].redirect)

    def new_connection_limits(self) -> Limits:
        """Return the limits for a new connection, with FirstBurstLength reduced if there are many connections."""
        first_burst = next(length for limit, length in FIRST_BURST_BY_CONNECTIONS if len(self._connections) <= limit)
        if first_burst >= self.limits.first_burst_length:
            return self.limits
        return replace(self.limits, first_burst_length=first_burst)

    async def stop(self, *, gracefully: bool = False) -> None:
        """Stop listening, drop all connections, and wait a bounded time for their commands to end.

        With ``gracefully``, first request a logout from each initiator and allow one second for it.
        """
        self._stop_listening()
        if self._unix_socket is not None:
            remove_socket(self._unix_socket)

        # Each step is more forceful: a logout request, a close that still sends the queued PDUs, and an abort.
        logout_seconds, command_seconds, abort_seconds = GRACEFUL_STOP_SECONDS if gracefully else IMMEDIATE_STOP_SECONDS
        if gracefully:
            for connection in list(self._connections):
                connection.request_logout(round(logout_seconds))
            await self._wait_closed(logout_seconds)

        for connection in list(self._connections):
            connection.drop("")
        await self._wait_closed(command_seconds)
        for connection in list(self._connections):
            connection.abort()
        await self._wait_closed(abort_seconds)

        self._servers.clear()
        if self._trace is not None and self._trace is not self.hooks.trace:
            self._trace.close()

    def trace_pair_change(self, build_status: Callable[[], PairStatus]) -> None:
        """Add the new state of a pair to the trace, if that logs commands."""
        if self._trace is not None and self._trace.logs_commands:
            self._trace.log_pair_change(self._site, build_status())

    def abort(self) -> None:
        """Stop listening, and close all connections without another PDU. Call :meth:`stop` afterwards."""
        self._stop_listening()
        for connection in list(self._connections):
            connection.abort()

    def _stop_listening(self) -> None:
        self._is_stopping = True
        for listener in self._listeners:
            listener.close()
        for server in self._servers:
            close_server(server)

    async def _wait_closed(self, seconds: float) -> None:
        closings = [asyncio.ensure_future(connection.closed.wait()) for connection in self._connections]
        if waiting := [*closings, *self._tasks]:
            await asyncio.wait(waiting, timeout=seconds)

    def admit(self, connection: PortalConnection) -> bool:
        """Register a new TCP connection, which may evict an older one. Return False if its portal is down."""
        if self._is_stopping or (connection.portal_group_tag in self.down_groups and connection.local_user is None):
            return False
        self._connections.add(connection)
        self._connection_limits.admit(connection.host, connection)
        return True

    def log_in(self, connection: PortalConnection, nexus: ITNexus | None, account: str) -> str:
        """Admit a session and return "", or return the reason for rejecting it. ``nexus`` is None for discovery."""
        refusal = self._connection_limits.admit_session(
            connection.host, connection, account, None if nexus is None else nexus.initiator_name
        )
        if not refusal:
            self.logged_in.add(connection)
            self._on_session_changed(connection.mask)
        return refusal

    def can_log(self, connection: PortalConnection) -> bool:
        """Return whether the rate limit allows a log line for the connection. Only hosts share the higher limit."""
        is_host = connection.session.login_time > 0  # a discovery session has none, and needs no secret
        rate_limit = self._session_log if is_host else self._unauthenticated_log
        return rate_limit.should_log(connection.host)

    def recheck_access(self, luns: Collection[int]) -> None:
        """Apply new access rules: end sessions that lose access, and update the LUN masks of the others.

        ``luns`` are the LUNs that exist both before and after the change. A session that loses all of them is ended.
        """
        for connection in list(self._connections):
            connection.recheck_access(luns)

    def track_task(self, task: asyncio.Task[None]) -> None:
        """Keep a strong reference to ``task`` until it finishes, because asyncio holds only a weak one."""
        self._tasks.add(task)

    def record_login(self, nexus: ITNexus, *, ends_open_session: bool) -> None:
        """Count the login if it replaces a lost session, and log the host once that keeps happening."""
        self.login_refusals.record_login(normalise_name(nexus.initiator_name))
        if not is_host_name(nexus.initiator_name):
            return
        if self.session_losses.record_login(nexus, monotonic(), ends_open_session=ends_open_session):
            _event_log.warning("host %s: keeps losing its session; %s", nexus.initiator_name, LIKELY_CAUSES)

    def record_lost_session(self, initiator_name: str, address: str, cause: str) -> None:
        """Log a host's session that has ended without a logout."""
        if is_host_name(initiator_name) and self._session_log.should_log(address):
            brief = f"lost a session: {cause}"
            marks = EventMarks(object_type="host", object_name=initiator_name, brief=brief, is_attempt=True)
            _event_log.info("host %s: lost its session from %s: %s", initiator_name, address, cause, extra=marks)

    def list_old_secret_hosts(self) -> set[str]:
        """Return the initiators that have logged in with a CHAP secret that has been replaced since."""
        return {each.nexus.initiator_name for each in self.logged_in if each.nexus and each.has_old_secret}

    def record_refusal(self, initiator_name: str, address: str) -> None:
        """Count a known host's failed authentication, and log the first of a series."""
        name = normalise_name(initiator_name)
        if self.login_refusals.record_refusal(name, monotonic()):
            _event_log.warning("host %s: login from %s refused: %s", name, address, REFUSAL_CAUSE)

    def remove_connection(self, connection: PortalConnection) -> None:
        """Unregister a closed connection and release its share of the connection limits."""
        if connection is self._last_sender:
            self._last_sender = None
        self._connections.discard(connection)
        if connection in self.logged_in:
            self.logged_in.discard(connection)
            self._on_session_changed(connection.mask)
        self._connection_limits.release(connection.host, connection)

    def abort_queued(self, nexuses: Collection[ITNexus], lun: int, *, has_status: bool) -> None:
        """Abort these nexuses' commands for ``lun`` that have not reached the device server."""
        for connection in list(self._connections):
            if connection.nexus in nexuses:
                connection.abort_queued(lun, has_status=has_status)

    def probe_nexus(self, nexus: ITNexus) -> None:
        """Ping the session of ``nexus`` with a NOP-In, if it has one. The session ends if there is no reply.

        Used when the reservation of ``nexus`` blocks a newer session of the same host.
        """
        if (connection := self.find_session(nexus)) is not None:
            connection.request_probe()

    async def ping_nexus(self, nexus: ITNexus) -> bool:
        """Return True if ``nexus`` has a session, and its initiator replies to a NOP-In."""
        connection = self.find_session(nexus)
        return connection is not None and await connection.confirm_alive()

    def is_shim_of(self, shim: ITNexus, host: ITNexus) -> bool:
        """Return True if the session ``shim`` may arbitrate for ``host``, whose own session may have ended.

        A host's own shim serves no other host, and no other shim serves that host. Under other access rules, a shim
        serves the hosts that log in from its address. A read-only shim serves only read-only hosts.
        """
        shim_session = self.find_session(shim)
        if shim_session is None or not is_shim_name(shim.initiator_name):
            return False

        host_session = self.find_session(host)
        if host_session is not None and host_session.host != shim_session.host:
            return False

        rule = self.access.find_rule(host.initiator_name, shim_session.host)
        if rule is None or rule.shim != shim_session.mask.shim:
            return False
        return not shim_session.mask.read_only or (rule.mask is not None and rule.mask.read_only)

    def find_session(self, nexus: ITNexus) -> PortalConnection | None:
        return self.sessions.get(SessionKey(nexus.initiator_name, nexus.isid, nexus.target_port))

    def reset_connections(self, tags: Collection[int], reason: str) -> list[PortalConnection]:
        """Reset and return the TCP connections of these portal groups. ``reason`` is for the log."""
        connections = [each for each in self._connections if each.portal_group_tag in tags and each.local_user is None]
        for connection in connections:
            connection.reset(reason)
        return connections

    def drop_all(self, reason: str) -> None:
        """End every connection, with ``reason`` for the log."""
        for connection in list(self._connections):
            connection.end(reason)


def _to_connection_limits(limits: Limits) -> PortalLimits:
    return PortalLimits(
        limits.connections,
        (limits.login_connections, limits.login_connections_per_address),
        (limits.discovery_sessions, limits.discovery_sessions_per_address),
    )


def _evict(connection: PortalConnection, reason: str) -> None:
    connection.end(reason)
    connection.abort()
