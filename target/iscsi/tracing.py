"""Connection tracing: one log line per SCSI command, a pcapng capture of all traffic, or both. [IO]

Command logging disables the fast path so that no command is missed. Untraced connections run none of this code.
"""

import asyncio
import logging
import time
from collections.abc import Iterable
from pathlib import Path
from typing import BinaryIO

from storage_model.errors import UserError
from storage_model.options.address import ISCSI_PORT
from storage_model.standards.pcapng import TcpConversation, file_header, packet_block
from storage_model.standards.scsi_cdb import cdb_length, decode_block_cdb
from storage_model.standards.scsi_sense import decode_sense, format_sense
from storage_model.standards.scsi_task import ScsiStatus
from target.iscsi.connection import Connection
from target.iscsi.transport import ConnectionOwner, PortalConnection
from target.runtime.sendable import Sendable
from target.runtime.socket_writing import FileRangeUnreadable, read_ranges
from target.scsi.commands.table import ROWS_BY_OPCODE
from target.scsi.unit.command_row import CommandRow
from target.scsi.unit.task import ScsiTask, TaskOutcome, TaskResult

log = logging.getLogger("pairvol.trace")

TRACE_CDB = "cdb"
"""The trace destination that logs one line per command. Any other destination is the path of a capture file."""


class Trace:
    """The destinations of a trace: the log, capture files, or both."""

    def __init__(self, destinations: Iterable[str]) -> None:
        """Create the capture files. Raises UserError if one cannot be written."""
        self.logs_commands = TRACE_CDB in destinations
        self.files = [_new_capture(Path(destination)) for destination in destinations if destination != TRACE_CDB]

    def create_connection(self, portal: ConnectionOwner, portal_group_tag: int) -> PortalConnection:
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
        file = path.open("wb", buffering=0)
        file.write(file_header())
    except OSError as error:
        raise UserError(f"--trace {path}: {error.strerror}") from None
    return file


class TracedConnection(PortalConnection):
    """A portal connection that captures its traffic, logs its SCSI commands, or both."""

    def __init__(self, portal: ConnectionOwner, portal_group_tag: int, trace: Trace) -> None:
        super().__init__(portal, portal_group_tag)
        self._trace = trace
        self._tcp_stream: TcpConversation | None = None
        self._last_buffer = memoryview(b"")
        if trace.logs_commands:
            self._begin = self._begin_traced

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        client, server = transport.get_extra_info("peername"), transport.get_extra_info("sockname")
        if self._trace.files and client and server:
            self._tcp_stream = TcpConversation(client[:2], (server[0], ISCSI_PORT))  # Wireshark detects iSCSI by port
            self._trace.write(self._tcp_stream.handshake())
        super().connection_made(transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        self._last_buffer = super().get_buffer(sizehint)
        return self._last_buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._capture(self._last_buffer[:nbytes])
        super().buffer_updated(nbytes)

    def _receive_into(self, buffer: memoryview) -> int:
        nbytes = super()._receive_into(buffer)
        self._capture(buffer[:nbytes])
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
        super()._write(buffers)

    def _capture(self, data: "bytes | memoryview", *, by_server: bool = False) -> None:
        if self._tcp_stream is not None and data:
            self._trace.write(self._tcp_stream.data(data, by_server=by_server))

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if self._tcp_stream is not None:
            self._trace.write([self._tcp_stream.end(by_server=False), self._tcp_stream.end(by_server=True)])

    def _open_fast_path(self, connection: Connection) -> None:
        if not self._trace.logs_commands:
            super()._open_fast_path(connection)

    def _begin_traced(self, task: ScsiTask) -> TaskResult:
        result, started_at = self._portal.scsi_target.begin(task), self._loop.time()
        if isinstance(result, TaskOutcome):
            self._log_command(task, result, started_at)
            return result

        async def finish() -> TaskOutcome:
            outcome = await result
            self._log_command(task, outcome, started_at)
            return outcome

        return finish()

    def _log_command(self, task: ScsiTask, outcome: TaskOutcome, started_at: float) -> None:
        milliseconds = (self._loop.time() - started_at) * 1e3
        log.info(
            "%s LUN %d %s: %s in %.1f ms",
            self._name,
            task.lun,
            _format_command(task),
            _format_outcome(outcome),
            milliseconds,
        )


def _format_command(task: ScsiTask) -> str:
    """Format the command's name, its LBA and block count if any, and the CDB in hexadecimal."""
    cdb = task.cdb
    entry = ROWS_BY_OPCODE[cdb[0]]
    row = entry if isinstance(entry, CommandRow) or entry is None else entry.get(cdb[1] & 0x1F)
    parts = ["unknown command" if row is None else row.name.replace("_", " ")]
    if row is not None and row.touches_medium and row.service_action is None:
        _, lba, blocks = decode_block_cdb(cdb)
        parts.append(f"LBA {lba}, {blocks} blocks")
    return " ".join([*parts, f"[{cdb[: cdb_length(cdb[0])].hex(' ')}]"])


def _format_outcome(outcome: TaskOutcome) -> str:
    if outcome.status is not ScsiStatus.CHECK_CONDITION:
        return outcome.status.name.replace("_", " ")
    sense = decode_sense(outcome.sense)
    return f"CHECK CONDITION, {format_sense(sense.sense_key, sense.asc_ascq)}"
