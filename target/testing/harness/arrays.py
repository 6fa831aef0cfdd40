"""An array or a shim as a child process that can be killed and restarted. [IO]"""

import asyncio
import signal
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Self
from urllib.parse import urlsplit

from initiator_shim.initiator.transport import DEFAULT_ISID, IscsiSession
from storage_model.pair.timeouts import STOP_MAX_WAIT_SECONDS
from target.testing.harness.processes import READY_SECONDS, ROOT, ChildProcess, ProcessFailed
from target.testing.harness.waiting import wait_until

_STOP_SECONDS = 8.0
"""Time between SIGTERM and SIGKILL. An array first requests its initiators to log out."""
_WAIT_MESSAGE = b"a second signal skips the wait"


@dataclass(frozen=True, slots=True)
class NamedTarget:
    """The TCP address and the name of an iSCSI target."""

    address: tuple[str, int]
    target_name: str

    @classmethod
    def from_urls(cls, name: str, lines: list[str]) -> NamedTarget:
        """Parse the first iscsi:// URL in ``lines``, the output of process ``name``. Raises ProcessFailed if none."""
        for line in lines:
            url = urlsplit(line)
            if url.scheme == "iscsi" and url.hostname and url.port:
                return cls((url.hostname, url.port), url.path.split("/")[1])
        raise ProcessFailed(f"{name} printed no iscsi:// URL: {lines}")


class Program:
    """A pairvol program that prints its URLs and then ``ready``. Its log is ``<directory>/<name>.log``.

    ``root`` is the checkout whose code runs, which may be an older version. ``wrapper`` is a command prefix that must
    exec the program, such as ``nsenter``. A change of ``module``, ``arguments`` or ``root`` applies to the next start.
    """

    module = "target"
    subcommand: str
    ready_seconds = READY_SECONDS

    def __init__(
        self, directory: Path, *arguments: str, name: str, root: Path = ROOT, wrapper: Sequence[str] = ()
    ) -> None:
        self.directory = directory
        self.arguments = list(arguments)
        self.name = name
        self.root = root
        self.installed_command: Sequence[str] = ()
        """The command of another installation, which then runs instead of ``module``."""
        self.urls: list[str] = []
        """The lines that the program printed before ``ready``."""
        self._wrapper = wrapper
        self._process: ChildProcess | None = None

    async def start(self) -> Self:
        """Start or restart the program and wait for ``ready``. Raises ProcessFailed, leaving no process behind."""
        program = self.installed_command or (sys.executable, "-m", self.module, self.subcommand)
        command = [*self._wrapper, *program, *self.arguments]
        self._process = await ChildProcess.start(self.name, command, self.directory, self.root)
        try:
            self.urls = await self._process.until_ready(self.ready_seconds)
        except BaseException:
            await self._process.kill()
            raise
        return self

    async def kill(self) -> None:
        """Send SIGKILL and wait until the process has exited."""
        await self.process.kill()

    async def stop(self) -> None:
        """Shut the program down with SIGTERM, even if SIGSTOP has paused it. Safe to call in any state."""
        if self._process is not None:
            if self.running:
                self._process.send_signal(signal.SIGCONT)
            await self._process.end(_STOP_SECONDS)

    async def connect(self, initiator_name: str, isid: bytes = DEFAULT_ISID) -> IscsiSession:
        """Log in at the first portal. Raises SessionError."""
        return await IscsiSession.connect(*self.address, self.iqn, initiator_name, isid)

    @property
    def process(self) -> ChildProcess:
        """The process of the latest start, which may have exited."""
        assert self._process is not None, f"{self.name} has not been started"
        return self._process

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.running

    @property
    def log(self) -> str:
        """The log of all runs so far."""
        return self.process.log.read_text(errors="replace")

    @property
    def portal(self) -> NamedTarget:
        """The first portal."""
        return NamedTarget.from_urls(self.name, self.urls)

    @property
    def address(self) -> tuple[str, int]:
        return self.portal.address

    @property
    def port(self) -> int:
        return self.address[1]

    @property
    def iqn(self) -> str:
        return self.portal.target_name


class ArrayProgram(Program):
    """``pairvol serve``."""

    subcommand = "serve"

    async def stop(self) -> None:
        """Shut the array down with SIGTERM, and send a second one if it begins to wait for its peer."""
        skipping = asyncio.create_task(self._skip_wait(self._measure_log()))
        try:
            await super().stop()
        finally:
            skipping.cancel()

    async def stop_service(self) -> None:
        """Shut the array down as ``systemctl stop`` does, which includes its wait for a resync."""
        self.process.send_signal(signal.SIGCONT)
        await self.process.end(STOP_MAX_WAIT_SECONDS + _STOP_SECONDS)

    def _measure_log(self) -> int:
        return self.process.log.stat().st_size if self.running and self.process.log.exists() else 0

    async def _skip_wait(self, log_offset: int) -> None:
        with suppress(OSError), self.process.log.open("rb") as log:
            log.seek(log_offset)
            await wait_until(lambda: _WAIT_MESSAGE in log.read(), within=STOP_MAX_WAIT_SECONDS)
            self.process.send_signal(signal.SIGTERM)


class Shim(Program):
    """``pairvol shim``."""

    subcommand = "shim"
