"""The destinations of ``--trace``: a log of commands, resets and the changes of pairs, and pcapng captures. [IO]"""

import logging
import os
import stat
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import BinaryIO

from storage_model.errors import UserError, fix_for_file
from storage_model.protocol.pair_status import PairStatus
from storage_model.standards.pcapng import file_header, packet_block

log = logging.getLogger("pairvol.trace")

TRACE_CDB = "cdb"
"""The trace destination that logs one line per command. Any other destination is the path of a capture file."""


class Trace:
    """The destinations of the trace of one or two sites: the log and capture files. It can outlive its arrays.

    Each of ``sites`` is one interface of the captures. An array without a site has the name "". Raises UserError if a
    capture file cannot be written.
    """

    def __init__(self, destinations: Sequence[str], sites: Sequence[str] = ("",)) -> None:
        self.logs_commands = TRACE_CDB in destinations
        self.is_log_paused = False
        self._sites = sites
        self._write_lock = threading.Lock()
        self._pair_states: dict[tuple[str, str], str] = {}  # the latest summary, by site and pair

        with ExitStack() as opened:
            paths = [Path(destination) for destination in destinations if destination != TRACE_CDB]
            self.files = [opened.enter_context(_new_capture(path, sites)) for path in paths]
            opened.pop_all()

    def log_line(self, site: str, text: str) -> None:
        if self.logs_commands and not self.is_log_paused:
            log.info("%s%s", f"array at {site}: " if site else "", text)

    def log_pair_change(self, site: str, status: PairStatus) -> None:
        """Log a change of a pair's role, state or owner."""
        old = self._pair_states.get((site, status.pair_name), "started")
        self._pair_states[site, status.pair_name] = status.summary
        if status.summary != old:
            self.log_line(site, f"pair {status.pair_name}: {old} -> {status.summary}")

    def write(self, site: str, packets: Iterable[bytes]) -> None:
        """Append packets with the current time to each capture file, and end a capture that fails. Thread-safe."""
        now = time.time()
        interface = self._sites.index(site)
        blocks = b"".join(packet_block(packet, now, interface) for packet in packets)
        with self._write_lock:  # a pipe would mix the long writes of two sites
            for file in self.files.copy():
                self._append(file, blocks)

    def _append(self, file: BinaryIO, blocks: bytes) -> None:
        written = 0
        try:
            while written < len(blocks):  # a write is short if the disk fills up
                written += file.write(blocks[written:])
        except OSError as error:
            log.error("--trace %s: %s; the capture has ended, and hosts are not affected", file.name, error.strerror)
            self.files.remove(file)
            with suppress(OSError), file:  # a pipe cannot be truncated
                file.truncate(file.tell() - written)  # Wireshark would call a file with half a packet damaged

    def close(self) -> None:
        for file in self.files:
            file.close()


def _new_capture(path: Path, sites: Sequence[str]) -> BinaryIO:
    try:
        file = open(path, "wb", buffering=0, opener=_open_private)  # noqa: SIM115 - Trace.close
        file.write(file_header(sites))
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
