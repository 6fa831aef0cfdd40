"""The test process's end of the program that ``worker.py`` runs in a Linux host. [IO]"""

import os
from collections.abc import Callable, Sequence
from queue import SimpleQueue
from typing import Any

from storage_model.errors import UserError
from storage_model.formats import decode_json, encode_json
from target.testing.crash_states import CrashState
from target.testing.linux import agent
from target.testing.linux.guest import PYTHON
from target.testing.linux.host import MACHINE_FILES, LinuxHost
from target.testing.linux.machine import Request


class StateDamaged(UserError):
    """Linux cannot recover the file system of a state."""


class WorkerClient:
    """A worker in ``host``, with the arguments of ``Worker``. Its calls raise UserError, and must not overlap."""

    def __init__(self, host: LinuxHost, fs: str, options: str, timeout: float) -> None:
        self.host = host
        self._machine = host.prepare()
        self._chunks: SimpleQueue[bytes] = SimpleQueue()
        self._received = bytearray()
        self._errors = bytearray()
        self._shown: CrashState | None = None

        arguments = PYTHON, "-I", "-m", "target.testing.crash.worker", fs, options, str(timeout)
        variables = {"PROJECT": os.getcwd(), "TERM": "dumb", "PAGER": "cat"}  # the workload prints to a terminal
        self._process = self._machine.start(Request(arguments, "/", variables), self._chunks.put, self._errors.extend)
        self._process.call_at_end(lambda: self._chunks.put(b""))

    def close(self) -> None:
        """End the worker with its commands and its mounts. A call that waits in another thread raises."""
        self._process.send(agent.KILL, b"")

    def call(self, *call: object, on_mark: Callable[[str], None] = lambda mark: None) -> Any:
        self._send(call)
        while "marks" in (reply := self._receive()):
            for mark in reply["marks"]:
                on_mark(mark)
            self._send(())
        if "error" in reply:
            raise UserError(reply["error"], fix="")
        return reply["result"]

    def show(self, state: CrashState) -> str:
        """Mount ``state``, and return a digest of its files. Raises StateDamaged."""
        record, pieces, is_first = state.list_changes(self._shown)
        self._shown = state
        digest, damage = self.call("show", MACHINE_FILES + os.path.realpath(record), pieces, is_first)
        if damage:
            raise StateDamaged(damage, fix="")
        return str(digest)

    def _send(self, message: Sequence[object]) -> None:
        self._process.send(agent.INPUT, encode_json(message) + b"\n")

    def _receive(self) -> dict[str, Any]:
        while not self._received.endswith(b"\n"):
            if not (chunk := self._chunks.get()):
                raise self._explain_end()
            self._received += chunk
        line, self._received = self._received, bytearray()
        return decode_json(dict[str, Any], line)

    def _explain_end(self) -> UserError:
        if self._process.status is None:
            return self._machine.explain_end()
        cause = self._errors.decode(errors="replace").strip().rpartition("\n")[2] or f"exit {self._process.status}"
        return UserError(f"host {self.host.name}: the worker of the crash test has ended: {cause}", fix="")
