"""The destinations of ``--trace``: a log of commands, resets and the changes of pairs, and pcapng captures. [IO]"""

import logging
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path

from storage_model.protocol.pair_status import PairStatus
from storage_model.standards.pcapng import file_header, packet_block
from target.iscsi.captures import open_capture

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
            self._captures = [opened.enter_context(closing(open_capture(path, file_header(sites)))) for path in paths]
            opened.pop_all()

    @property
    def is_capturing(self) -> bool:
        return not all(capture.has_ended for capture in self._captures)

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
            for capture in self._captures:
                if not capture.has_ended:
                    capture.append(blocks)

    def close(self) -> None:
        with self._write_lock:
            for capture in self._captures:
                capture.close()
