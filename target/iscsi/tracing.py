"""Connection tracing: a log line and a history record per SCSI command, and a pcapng capture of all traffic. [IO]

The same tap feeds the initiator checks.
The log and the history disable the fast path so that no command is missed. Untraced connections run none of this code.
"""

import asyncio
import time
from collections.abc import Callable
from functools import partial

from storage_model.options.address import ISCSI_PORT
from storage_model.requests import format_outcome
from storage_model.standards.pcapng import TcpConversation
from storage_model.standards.scsi_cdb import RESERVE_OPCODES
from storage_model.standards.scsi_task import ScsiStatus, TaskFunctionResponse
from storage_model.volume import FileRange
from target.iscsi.command_records import CommandRecords
from target.iscsi.connection import Connection
from target.iscsi.events import TaskManagementReceived
from target.iscsi.request_history import RequestHistory, RequestRecord
from target.iscsi.task_management import TARGET_RESETS
from target.iscsi.trace_output import Trace, log
from target.iscsi.transport import PortalConnection, PortalConnectionOwner
from target.runtime.sendable import Sendable
from target.runtime.socket_writing import FileRangeUnreadable, read_ranges

_UNKEPT_HISTORY = RequestHistory(time.time, limit=0)
"""The source of the records for the log, if the array keeps no history."""


class TracedConnection(PortalConnection):
    """A portal connection that captures its traffic and logs or records its SCSI commands."""

    def __init__(self, portal: PortalConnectionOwner, portal_group_tag: int, trace: Trace, site: str) -> None:
        super().__init__(portal, portal_group_tag)
        self._trace = trace
        self._site = site
        self._tcp_stream: TcpConversation | None = None
        self._last_buffer = memoryview(b"")
        self._observer = portal.hooks.create_observer(portal_group_tag)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        client = transport.get_extra_info("peername")
        server = transport.get_extra_info("sockname")
        if self._trace.is_capturing and client and server:
            self._tcp_stream = TcpConversation(client[:2], (server[0], ISCSI_PORT))  # Wireshark detects iSCSI by port
            self._trace.write(self._site, self._tcp_stream.handshake())
        super().connection_made(transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        self._last_buffer = super().get_buffer(sizehint)
        return self._last_buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._tap_received(self._last_buffer[:nbytes])
        super().buffer_updated(nbytes)

    def _receive_into(self, buffer: memoryview) -> int:
        nbytes = super()._receive_into(buffer)
        self._tap_received(buffer[:nbytes])
        return nbytes

    def _write(self, buffers: list[Sendable]) -> None:
        if self._tcp_stream is not None:
            try:
                data = b"".join(read_ranges(buffers))
            except FileRangeUnreadable:
                pass  # the base class handles the error
            else:
                self._capture(data, by_server=True)
                buffers = [data]

        if self._observer is not None and not self._transport.is_closing():
            # The checks ignore read data, so a file range stays unread.
            sent = b"".join(bytes(len(each)) if isinstance(each, FileRange) else each for each in buffers)
            self._observe(self._observer.observe_target, sent)
        super()._write(buffers)

    def _tap_received(self, data: memoryview) -> None:
        self._capture(data)
        if self._observer is not None and data:
            self._observe(self._observer.observe_initiator, data)

    def _observe(self, method: Callable[..., None], *data: bytes | memoryview) -> None:
        try:
            method(*data, self._loop.time())
        except Exception:  # a bug in the checks must not affect the connection
            log.exception(
                "%s: internal error in the initiator checks; this connection is no longer checked", self._name
            )
            self._observer = None

    def _capture(self, data: bytes | memoryview, *, by_server: bool = False) -> None:
        if self._tcp_stream is not None and data:
            self._trace.write(self._site, self._tcp_stream.data(data, by_server=by_server))

    def reset(self, reason: str = "injected fault") -> None:
        super().reset(reason)
        if self._observer is not None:
            self._observe(self._observer.observe_reset)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._observer is not None:
            self._observe(self._observer.close)
        super().connection_lost(exc)
        if self._tcp_stream is not None:
            self._trace.write(self._site, [self._tcp_stream.end(by_server=False), self._tcp_stream.end(by_server=True)])

    def _open_fast_path(self, connection: Connection) -> None:
        history = self._portal.hooks.history
        if history is None and not self._trace.logs_commands:
            super()._open_fast_path(connection)
            return

        assert self.nexus is not None
        # Not a method of self, which would create a reference cycle.
        log_command = partial(_log_command, self._trace, self._site, self._name, self.mask.is_relayed)
        records = CommandRecords(history or _UNKEPT_HISTORY, self.nexus, log_command)
        connection.trace_commands(records)
        self._begin = partial(records.begin, self._portal.scsi_target.begin)

    def _on_task_management_done(self, event: TaskManagementReceived, response: TaskFunctionResponse) -> None:
        lun = "" if event.function in TARGET_RESETS else f"LUN {event.lun} "
        function = event.function.name.replace("_", " ")
        self._trace.log_line(self._site, f"{self._name} {lun}{function}: {format_outcome(response, None)}")
        super()._on_task_management_done(event, response)


def _log_command(trace: Trace, site: str, session: str, is_relayed: bool, record: RequestRecord) -> None:
    if not trace.logs_commands:
        return

    blocks = "" if record.lba is None else f" LBA {record.lba}, {record.blocks} blocks"
    command = f"LUN {record.lun} {record.full_name}{blocks} [{record.cdb.hex(' ')}]"
    text = f"{session} {command}: {record.outcome} in {(record.duration or 0) * 1e3:.1f} ms"

    # The loser of a race gets GOOD here too.
    is_granted = record.cdb[0] in RESERVE_OPCODES and record.status is ScsiStatus.GOOD
    if is_granted and is_relayed:
        text += ", to the shim"
    if record.cause:
        text += f"; {record.cause}"
    trace.log_line(site, "; fault ".join((text, *record.faults)))
