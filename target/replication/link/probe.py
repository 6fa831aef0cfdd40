"""The check that a new connection of the replication link would succeed, after its settings have changed. [IO]

A reload leaves the established connection alone. A certificate or address that does not match the peer's would
therefore go unnoticed until the next link flap. Instead, the connecting array opens a probe: a second connection that
completes the handshake and is then closed. Both arrays report a failed probe as a problem.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

from storage_model.pair.timeouts import LINK_PROBE_RETRY_SECONDS
from storage_model.protocol.link_frames import Frame, FrameType
from target.replication.link.protocol import sanitize_reason
from target.runtime.background_tasks import BackgroundTasks

log = logging.getLogger("pairvol.link")


class LinkProbe:
    """The probes of one link.

    ``connect`` opens a probe, and returns why it failed, or "". It is None at the listening array, which sends
    PROBE_REQUEST instead. ``send`` sends a frame on the established connection.
    """

    def __init__(self, connect: Callable[[], Awaitable[str]] | None, send: Callable[[Frame], None]) -> None:
        self._connect = connect
        self._send = send
        self._is_due = asyncio.Event()
        self._is_link_up = False
        self._lock = asyncio.Lock()
        self._tasks = BackgroundTasks("link probe")
        self._error = ""

    @property
    def problem(self) -> str:
        """A message for the operator if the latest probe failed; otherwise empty."""
        return self._error and (
            f"replication link: connected, but it could not reconnect after an interruption: {self._error}; check the"
            " firewall and the sites' DNS names, or make hand-written [remote_copy] settings match"
        )

    def request(self) -> None:
        """Have the link probed in the background, because its settings have changed at one of the arrays."""
        if self._connect is None:
            self._send(Frame(FrameType.PROBE_REQUEST))
        elif self._is_link_up:
            self._is_due.set()
            if not self._tasks:
                self._tasks.add(asyncio.create_task(self._probe_until_passed()))

    async def run(self) -> str:
        """Probe the link now, at the connecting array. Return why the probe failed, or ""."""
        assert self._connect is not None
        async with self._lock:
            self._is_due.clear()
            error = await self._connect() and await self._connect()  # one failure may be due to a reload in progress
            if self._is_link_up and not self._is_due.is_set():
                self._set_result(error)
                self._send(Frame(FrameType.PROBE_RESULT, payload=error.encode()))
            return error

    def receive(self, frame: Frame) -> None:
        """Handle a PROBE_REQUEST or PROBE_RESULT frame."""
        if frame.type is FrameType.PROBE_RESULT:
            self._set_result(sanitize_reason(bytes(frame.payload).decode(errors="replace")))
        elif self._connect is not None:
            self.request()

    def on_link_changed(self, *, is_up: bool) -> None:
        """Discard the result. From now on, the state of the link itself shows whether the settings match."""
        self._is_link_up = is_up
        self._error = ""

    async def stop(self) -> None:
        """Cancel the probe in flight."""
        await self._tasks.stop()

    async def _probe_until_passed(self) -> None:
        while self._is_link_up and (self._is_due.is_set() or self._error):
            await self.run()
            if self._error:
                with suppress(TimeoutError):
                    async with asyncio.timeout(LINK_PROBE_RETRY_SECONDS):
                        await self._is_due.wait()

    def _set_result(self, error: str) -> None:
        had_failed = bool(self._error)
        self._error = error
        if error and not had_failed:
            log.warning("%s", self.problem)
        elif had_failed and not error:
            log.info("replication link: the settings of both arrays match again")
