"""The stream of systemd's journal out of one boot of a Linux host, so that a report has that of a dead host. [IO]"""

import re
import threading
import uuid
from contextlib import suppress

from target.testing.linux.journal import Recorder
from target.testing.linux.machine import Machine, Request

_FOLLOW = ("journalctl", "--boot", "--follow", "--no-tail", "--output=short-unix", "--no-hostname")
_LINE = re.compile(r"(\d+\.\d+) (.*)")
_MARK_TAG = "pairvol-mark"


class JournalStream:
    """The journal of ``machine``, which goes to ``recorder`` from the end of the boot."""

    def __init__(self, machine: Machine, recorder: Recorder) -> None:
        self._machine = machine
        self._recorder = recorder
        self._rest = b""
        self._time = 0.0
        self._marks: dict[str, threading.Event] = {}
        machine.call_after_boot(lambda: machine.start(Request(_FOLLOW), self._receive, lambda _: None))

    def catch_up(self, timeout: float) -> None:
        """Wait until all earlier lines have arrived, or for ``timeout`` seconds if the host hangs."""
        mark = uuid.uuid4().hex
        arrived = self._marks[mark] = threading.Event()
        request = Request(["systemd-cat", f"--identifier={_MARK_TAG}", "echo", mark])
        command = self._machine.start(request, lambda _: None, lambda _: None)
        command.call_at_end(lambda: None if command.status == 0 else arrived.set())
        arrived.wait(timeout)

    def _receive(self, data: bytes) -> None:
        *lines, self._rest = (self._rest + data).split(b"\n")
        for line in lines:
            text = line.decode(errors="replace")
            if found := _LINE.fullmatch(text):  # or it continues a message
                self._time, text = float(found[1]), found[2]

            if text.startswith(_MARK_TAG):
                with suppress(KeyError):
                    self._marks.pop(text.rpartition(" ")[2]).set()
            elif not text.startswith("kernel: "):  # the agent and the console have those
                self._recorder.add_system_line(self._time, text.strip())
