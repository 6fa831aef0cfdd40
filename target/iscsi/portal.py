"""The network portal: listens, admits connections, and keeps the sessions of the target. [IO]"""

import asyncio
import errno
import logging
import os
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.options.address import split_address
from storage_model.process.accepting import listen
from storage_model.process.connection_limits import ConnectionLimits, PortalLimits
from storage_model.process.log_rate_limit import PRE_LOGIN_LOG_BURSTS, SESSION_LOG_BURSTS, RateLimitedLog
from target.iscsi.access import AccessControl
from target.iscsi.events import Limits, ScsiTarget, TargetDescription
from target.iscsi.outstanding_commands import BufferUsage
from target.iscsi.portal_groups import PortalGroup, target_addresses
from target.iscsi.receive_buffers import ReceiveBuffers
from target.iscsi.session import SessionKey, SessionTable
from target.iscsi.transport import PortalConnection, socket_address
from target.runtime.memory_tuning import MallocTrimmer

if TYPE_CHECKING:
    from target.iscsi.tracing import Trace

log = logging.getLogger("pairvol.iscsi")

RESPONSE_BUFFER_BYTES = 1 << 20
_SOLE_SENDER_RECEIVES = 64
"""Who has received so often in a row is taken for the only one."""
# FirstBurstLength by the connections that there are, times their CmdSN windows 4 GiB each time: the more, the less may
# come unasked. Up to the first number a write of 256 KiB comes whole, without the round trip of an R2T.
FIRST_BURST_BY_CONNECTIONS = ((128, 262144), (512, 65536), (4096, 8192))
# Seconds for what still runs when the portal stops; a signal has to end the array within 2. The first is for initiators
# that were asked to log out, the second for their commands, the third for what hangs even when its connection is cut.
GRACEFUL_STOP_SECONDS, IMMEDIATE_STOP_SECONDS = (1.0, 0.4, 0.2), (0.0, 1.0, 0.5)


class IscsiPortal:
    """Serves one target node on one or more addresses, each in one of its portal groups.

    ``await start("127.0.0.1:0")`` listens and answers the bound ``host:port``; it may be called again for further
    addresses. ``await stop()`` ends every session and returns when all nexus are gone. ``trace`` has the words of
    ``traced_serving.Trace``.
    """

    def __init__(
        self,
        target: TargetDescription,
        scsi_port: ScsiTarget,
        limits: Limits | None = None,
        access: AccessControl | None = None,
        trace: Sequence[str] = (),
    ) -> None:
        self._trace = _open_trace(trace) if trace else None
        self.target = target
        self.scsi_target = scsi_port
        self.limits = limits or Limits()
        self.access = access or AccessControl()
        self.receive_buffers = ReceiveBuffers()
        self.response_buffer = memoryview(bytearray(RESPONSE_BUFFER_BYTES))
        """Where the answers of a run are made: one for all, since they leave at once."""
        self.buffer_usage = BufferUsage()
        self.groups: dict[int, PortalGroup] = {}
        self.sessions: SessionTable[PortalConnection] = SessionTable()
        self._servers: list[asyncio.Server] = []
        self._connections: set[PortalConnection] = set()
        self.logged_in: set[PortalConnection] = set()
        """Sessions, those for discovery included."""
        self._unauthenticated_log = RateLimitedLog(log, *PRE_LOGIN_LOG_BURSTS)
        self._session_log = RateLimitedLog(log, *SESSION_LOG_BURSTS)
        self._connection_limits: ConnectionLimits[PortalConnection] = ConnectionLimits(
            _to_connection_limits(self.limits), lambda serving: serving.is_unidentified, _evict
        )
        self._tasks: set[asyncio.Task[None]] = set()
        self._last_sender: PortalConnection | None = None  # that has received something, for so many times
        self._consecutive_receives = 0
        self._is_stopping = False
        self._heap_trimmer = MallocTrimmer()

    def is_sole_sender(self, serving: PortalConnection) -> bool:
        """It has received something; True when nobody else has for a while."""
        if serving is not self._last_sender:
            self._last_sender, self._consecutive_receives = serving, 0
        self._consecutive_receives += 1
        return self._consecutive_receives > _SOLE_SENDER_RECEIVES

    def reset_sole_sender(self) -> None:
        """It may be, but does not behave like it."""
        self._consecutive_receives = 0

    @property
    def addresses(self) -> list[str]:
        """``host:port`` of every portal, as bound."""
        return [address for group in self.groups.values() for address in group.addresses]

    async def start(self, address: str, tag: int = 1) -> str:
        """Listen for the portal group ``tag``; raises UserError when the address is malformed or taken."""
        try:
            host, port = split_address(address)
        except ValueError:
            raise UserError(f"portal {address}: not host:port") from None
        try:
            serving = PortalConnection if self._trace is None else self._trace.create_connection
            server = await listen(lambda: serving(self, tag), host, port)
        except OSError as error:
            # asyncio wraps the system's words in its own, with the address once more; the resolver's are below 0.
            number = error.errno or 0
            reason = os.strerror(number) if number > 0 else error.strerror or str(error)
            hint = f" (port 0: any that is free, as --portal {host}:0)" if number == errno.EADDRINUSE else ""
            raise UserError(f"portal {address}: cannot listen: {reason}{hint}") from None
        self._servers.append(server)
        bound = [socket_address(socket.getsockname()) for socket in server.sockets]
        self.groups.setdefault(tag, PortalGroup(tag)).addresses += bound
        return bound[0]

    def redirect(self, tag: int, address: str) -> None:
        """Send the logins of a group to ``host:port``, and ask the sessions it has to log out; "": serve them again."""
        group = self.groups.setdefault(tag, PortalGroup(tag))
        if group.redirect == address:
            return
        group.redirect = address
        log.info("portal group %d: %s", tag, f"logins go to {address}" if address else "logins are served here")
        if address:
            for serving in list(self._connections):
                if serving.portal_group_tag == tag:
                    serving.request_logout(self.limits.logout_timeout)

    def advertise(self, tag: int, addresses: tuple[str, ...]) -> None:
        """Tell initiators these ``host:port`` instead of where the group listens; empty: the truth."""
        self.groups.setdefault(tag, PortalGroup(tag)).advertised = addresses

    def describe_target(self, tag: int, reached: str) -> TargetDescription:
        """The target as it is seen through a portal group, by who has reached the address."""
        portals = target_addresses(self.groups.values(), tag, reached)
        return replace(self.target, tpgt=tag, portals=portals, redirect=self.groups[tag].redirect)

    def new_connection_limits(self) -> Limits:
        """For a connection that comes now."""
        first_burst = next(length for most, length in FIRST_BURST_BY_CONNECTIONS if len(self._connections) <= most)
        if first_burst >= self.limits.first_burst_length:
            return self.limits
        return replace(self.limits, first_burst_length=first_burst)

    async def stop(self, *, gracefully: bool = False) -> None:
        """Stops listening, drops the connections, waits for their commands to end.

        ``gracefully``: initiators are asked to log out first, and have a second for it.
        """
        self._is_stopping = True
        for server in self._servers:
            server.close()
        for_logouts, for_commands, for_the_rest = GRACEFUL_STOP_SECONDS if gracefully else IMMEDIATE_STOP_SECONDS
        if gracefully:
            for serving in list(self._connections):
                serving.request_logout(round(for_logouts))
            await self._wait_closed(for_logouts)
        for serving in list(self._connections):
            serving.drop("")
        await self._wait_closed(for_commands)
        for serving in list(self._connections):
            serving.abort()
        await self._wait_closed(for_the_rest)
        self._servers.clear()
        self._heap_trimmer.stop()
        if self._trace is not None:
            self._trace.close()

    async def _wait_closed(self, seconds: float) -> None:
        waiting = {asyncio.ensure_future(serving.closed.wait()) for serving in self._connections} | self._tasks
        if waiting:
            await asyncio.wait(waiting, timeout=seconds)

    # ------------------------------------------------------------------ used by Serving

    def admit(self, serving: PortalConnection) -> bool:
        if self._is_stopping:
            return False
        self._connections.add(serving)
        self._connection_limits.admit(serving.host, serving)
        return True

    def log_in(self, serving: PortalConnection, nexus: ITNexus | None, account: str) -> str:
        """Takes the session in and answers "", or says why there is no place for it. ``nexus`` None: for discovery."""
        refusal = self._connection_limits.admit_session(
            serving.host, serving, account, None if nexus is None else nexus.initiator_name
        )
        if not refusal:
            self.logged_in.add(serving)
        return refusal

    def can_log(self, serving: PortalConnection) -> bool:
        """Whether a line about the connection goes into the log: they are rationed, those of strangers more so."""
        rationed = self._session_log if serving in self.logged_in else self._unauthenticated_log
        return rationed.should_log(serving.host)

    def recheck_access(self, luns: Collection[int]) -> None:
        """The access rules were replaced: sessions that lose something by them are ended, the others hear what they
        have gained. ``luns`` are the units that were there before, and still are."""
        for serving in list(self._connections):
            serving.recheck_access(luns)

    def track_task(self, task: "asyncio.Task[None]") -> None:
        """Holds a reference while the task runs; asyncio itself has only a weak one."""
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def remove_connection(self, serving: PortalConnection) -> None:
        if serving is self._last_sender:
            self._last_sender = None
        self._connections.discard(serving)
        if serving in self.logged_in:
            self.logged_in.discard(serving)
            self._heap_trimmer.schedule_trim()
        self._connection_limits.release(serving.host, serving)

    def abort_queued_on_others(self, requester: PortalConnection, luns: Collection[int]) -> None:
        for serving in self._connections - {requester}:
            serving.abort_queued(luns)

    def abort_queued(self, nexuses: Collection[ITNexus], lun: int) -> None:
        """A PREEMPT AND ABORT: what these nexuses have begun to send for the unit will not be executed later."""
        for serving in list(self._connections):
            if serving.nexus in nexuses:
                serving.abort_queued((lun,))

    def probe_nexus(self, nexus: ITNexus) -> None:
        """A host that has come back as another nexus is refused for the sake of this one."""
        serving = self.sessions.get(SessionKey(nexus.initiator_name, nexus.isid, nexus.target_port))
        if serving is not None:
            serving.request_probe()

    def drop_all(self, reason: str) -> None:
        for serving in list(self._connections):
            serving.end(reason)


def _open_trace(words: Sequence[str]) -> "Trace":
    from target.iscsi.tracing import Trace  # few want one

    return Trace(words)


def _to_connection_limits(limits: Limits) -> PortalLimits:
    return PortalLimits(
        limits.connections,
        (limits.login_connections, limits.login_connections_per_address),
        (limits.discovery_sessions, limits.discovery_sessions_per_address),
    )


def _evict(serving: PortalConnection, reason: str) -> None:
    serving.end(reason)
    serving.abort()
