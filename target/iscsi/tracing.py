"""Connection tracing: a log line and a history record per SCSI command, and a pcapng capture of all traffic. [IO]

The same tap feeds the initiator checks.
The log and the history disable the fast path so that no command is missed. Untraced connections run none of this code.
"""

import asyncio
import logging
import os
import stat
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import BinaryIO

from storage_model.errors import UserError, fix_for_file
from storage_model.options.address import ISCSI_PORT
from storage_model.standards.pcapng import TcpConversation, file_header, packet_block
from storage_model.standards.scsi_cdb import cdb_length
from storage_model.volume import FileRange
from target.iscsi.connection import Connection
from target.iscsi.request_history import RequestHistory, RequestRecord, describe_command
from target.iscsi.transport import PortalConnection, PortalConnectionOwner
from target.runtime.sendable import Sendable
from target.runtime.socket_writing import FileRangeUnreadable, read_ranges
from target.scsi.unit.task import OUTCOME_UNKNOWN, InjectedOutcome, ScsiTask, TaskOutcome, TaskResult

log = logging.getLogger("pairvol.trace")

TRACE_CDB = "cdb"
"""The trace destination that logs one line per command. Any other destination is the path of a capture file."""
_UNKEPT_HISTORY = RequestHistory(time.time, limit=0)
"""The source of the records for the log, if the array keeps no history."""


class Trace:
    """The destinations of a trace: the log and capture files."""

    def __init__(self, destinations: Iterable[str]) -> None:
        """Create the capture files. Raises UserError if one cannot be written."""
        self.logs_commands = TRACE_CDB in destinations
        self.files = [_new_capture(Path(destination)) for destination in destinations if destination != TRACE_CDB]

    def create_connection(self, portal: PortalConnectionOwner, portal_group_tag: int) -> PortalConnection:
        """Create a traced connection, in place of an ordinary ``PortalConnection``."""
        return TracedConnection(portal, portal_group_tag, self)

    def write(self, packets: Iterable[bytes]) -> None:
        """Append packets with the current time to each capture file. Writes are unbuffered."""
        now = time.time()
        blocks = b"".join(packet_block(packet, now) for packet in packets)
        for file in self.files:
            file.write(blocks)

    def close(self) -> None:
        for file in self.files:
            file.close()


def _new_capture(path: Path) -> BinaryIO:
    try:
        file = open(path, "wb", buffering=0, opener=_open_private)  # noqa: SIM115 - Trace.close
        file.write(file_header())
    except OSError as error:
        raise UserError(f"--trace {path}: {error.strerror}", fix=fix_for_file(error)) from None
    return file


def _open_private(path: str, flags: int) -> int:
    """Open a capture for this user alone, because it has the hosts' data and their CHAP exchanges. Raises OSError."""
    descriptor = os.open(path, flags, 0o600)
    try:
        if stat.S_ISREG(os.fstat(descriptor).st_mode):  # not a device, or a pipe to Wireshark
            os.fchmod(descriptor, 0o600)  # an existing file would keep its mode
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


class TracedConnection(PortalConnection):
    """A portal connection that captures its traffic and logs or records its SCSI commands."""

    def __init__(self, portal: PortalConnectionOwner, portal_group_tag: int, trace: Trace) -> None:
        super().__init__(portal, portal_group_tag)
        self._trace = trace
        self._tcp_stream: TcpConversation | None = None
        self._last_buffer = memoryview(b"")
        self._observer = portal.hooks.create_observer(portal_group_tag)
        self._traces_commands = trace.logs_commands or portal.hooks.history is not None
        if self._traces_commands:
            self._begin = self._begin_traced

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        client = transport.get_extra_info("peername")
        server = transport.get_extra_info("sockname")
        if self._trace.files and client and server:
            self._tcp_stream = TcpConversation(client[:2], (server[0], ISCSI_PORT))  # Wireshark detects iSCSI by port
            self._trace.write(self._tcp_stream.handshake())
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

    def _observe(self, method: Callable[..., None], *data: "bytes | memoryview") -> None:
        try:
            method(*data, self._loop.time())
        except Exception:  # a bug in the checks must not affect the connection
            log.exception(
                "%s: internal error in the initiator checks; this connection is no longer checked", self._name
            )
            self._observer = None

    def _capture(self, data: "bytes | memoryview", *, by_server: bool = False) -> None:
        if self._tcp_stream is not None and data:
            self._trace.write(self._tcp_stream.data(data, by_server=by_server))

    def reset(self, reason: str = "injected fault") -> None:
        super().reset(reason)
        if self._observer is not None:
            self._observe(self._observer.observe_reset)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._observer is not None:
            self._observe(self._observer.close)
        super().connection_lost(exc)
        self._begin = self._portal.scsi_target.begin  # breaks a reference cycle
        if self._tcp_stream is not None:
            self._trace.write([self._tcp_stream.end(by_server=False), self._tcp_stream.end(by_server=True)])

    def _open_fast_path(self, connection: Connection) -> None:
        if not self._traces_commands:
            super()._open_fast_path(connection)

    def _begin_traced(self, task: ScsiTask) -> TaskResult:
        history = self._portal.hooks.history or _UNKEPT_HISTORY
        record = history.begin(describe_command(task), task.cdb[: cdb_length(task.cdb[0])])
        result = self._portal.scsi_target.begin(task)
        record.faults = task.faults or ()
        if isinstance(result, TaskOutcome):
            return self._end_traced(history, record, task, result)

        async def finish() -> TaskOutcome:
            return self._end_traced(history, record, task, await result)

        return finish()

    def _end_traced(
        self, history: RequestHistory, record: RequestRecord, task: ScsiTask, outcome: TaskOutcome
    ) -> TaskOutcome:
        is_unknown = outcome.status is OUTCOME_UNKNOWN and not isinstance(outcome, InjectedOutcome)
        if task.abort_outcome is not None:
            history.end(record, task.abort_outcome.status, task.abort_outcome.sense)
        elif task.is_aborted or is_unknown:
            history.end(record, None)
        else:
            history.end(record, outcome.status, outcome.sense)
        record.faults = task.faults or ()

        if self._trace.logs_commands:
            blocks = "" if record.lba is None else f" LBA {record.lba}, {record.blocks} blocks"
            command = f"LUN {task.lun} {record.full_name}{blocks} [{record.cdb.hex(' ')}]"
            log.info("%s %s: %s in %.1f ms", self._name, command, record.outcome, (record.duration or 0) * 1e3)
        return outcome
