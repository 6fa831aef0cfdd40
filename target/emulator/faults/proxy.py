"""A loopback TCP proxy for tests and drills that simulates network partitions, stalls and delay. [IO]"""

import asyncio
import contextlib
from enum import Enum

from storage_model.process.tcp import close_server
from target.runtime.background_tasks import RunningTasks

_READ_BYTES = 262144
_LIMITED_READ_BYTES = 32768
_BURST_SECONDS = 0.05
"""The time for which a rate-limited direction may catch up after a late timer."""
_MAX_CONNECTIONS = 64

type Address = tuple[str, int]
type _DelayLine = asyncio.Queue[tuple[float, bytes]]
"""Chunks in flight, each with the time at which it is due. An empty chunk ends the stream."""


class CutMode(Enum):
    """The way in which a simulated network partition appears to the endpoints."""

    SILENT = "data is dropped, so only a timeout detects the partition"
    RESET = "existing and new connections are reset"


class Direction(Enum):
    """A direction of traffic through the proxy."""

    TO_TARGET = "from the client to the target"
    FROM_TARGET = "from the target to the client"


class LinkProxy:
    """A TCP proxy to ``target`` with fault injection. ``target`` may be set after :meth:`listen`.

    Each direction is a delay line: data arrives ``delay`` seconds after it was sent, in order, and however much of it
    is in flight. Only a nonzero ``bytes_per_second`` limits the rate of each direction.
    """

    def __init__(self, target: Address | None = None) -> None:
        self.target = target
        self.delay = 0.0
        self.bytes_per_second = 0.0
        self._server: asyncio.Server | None = None
        self._accepting = asyncio.Event()
        self._accepting.set()
        self._forwarding = {direction: asyncio.Event() for direction in Direction}
        self._resume_all()
        self._cut_mode: CutMode | None = None
        self._relays = RunningTasks()

    async def listen(self, port: int = 0) -> Address:
        """Listen on loopback ``port`` (0: any free port) and return the address."""
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", port)
        return self.address

    @property
    def address(self) -> Address:
        assert self._server is not None, "listen() first"
        host, port = self._server.sockets[0].getsockname()[:2]
        return host, port

    @property
    def connections(self) -> int:
        """The number of proxied connections, including those stalled by a silent cut."""
        return len(self._relays)

    def cut(self, mode: CutMode) -> None:
        """Start a network partition, or change the mode of the current one."""
        self._cut_mode = mode
        self.hold(*Direction)
        if mode is CutMode.RESET:
            self._relays.cancel()

    def hold(self, *directions: Direction) -> None:
        """Silently stall traffic in ``directions``. Stalling only one direction simulates a half-open connection.

        New connections stall too, because they need both directions. Held data is delivered after :meth:`release`, and
        so is the end of a connection that its sender has closed.
        """
        self._accepting.clear()
        for direction in directions:
            self._forwarding[direction].clear()

    def release(self) -> None:
        """End :meth:`hold` and deliver the held data on the surviving connections, as TCP retransmission would."""
        self._cut_mode = None
        self._resume_all()

    def restore(self) -> None:
        """End the partition. Connections stalled by a silent cut are dropped, as their endpoints have timed out."""
        if self._cut_mode is CutMode.SILENT:
            self._relays.cancel()
        self.release()

    def _resume_all(self) -> None:
        self._accepting.set()
        for forwarding in self._forwarding.values():
            forwarding.set()

    async def close(self) -> None:
        if self._server is not None:
            # Not wait_closed(): it waits for every connection, also for one that is stalled.
            close_server(self._server)
        await self._relays.stop()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        is_full = len(self._relays) >= _MAX_CONNECTIONS
        if is_full and self._cut_mode is CutMode.SILENT:
            next(iter(self._relays)).cancel()  # a long cut must stay silent, and the oldest connection has timed out
        elif is_full or self._cut_mode is CutMode.RESET:
            writer.transport.abort()
            return

        relay = asyncio.create_task(self._relay(reader, writer))
        relay.add_done_callback(lambda _: writer.transport.abort())  # a cut can cancel it before its first step
        self._relays.add(relay)

    async def _relay(self, client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        target_writer: asyncio.StreamWriter | None = None
        try:
            await self._accepting.wait()
            assert self.target is not None, "the proxy accepted a connection before its target was set"
            target_reader, target_writer = await asyncio.open_connection(*self.target)
            await self._pump_both(client_reader, client_writer, target_reader, target_writer)
        except OSError:
            pass  # the target is down; the client's connection ends with this task
        finally:
            if target_writer is not None:
                target_writer.transport.abort()

    async def _pump_both(
        self,
        client_reader: asyncio.StreamReader,
        client_writer: asyncio.StreamWriter,
        target_reader: asyncio.StreamReader,
        target_writer: asyncio.StreamWriter,
    ) -> None:
        """Relay data until either side closes. Then flush the remaining data and close both sides."""
        pumps = {
            asyncio.create_task(self._pump(client_reader, target_writer, Direction.TO_TARGET)),
            asyncio.create_task(self._pump(target_reader, client_writer, Direction.FROM_TARGET)),
        }
        try:
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
            for writer in (client_writer, target_writer):
                writer.close()
            with contextlib.suppress(OSError, TimeoutError):
                async with asyncio.timeout(1.0):
                    await asyncio.gather(client_writer.wait_closed(), target_writer.wait_closed())
        finally:
            for pump in pumps:
                pump.cancel()
            await asyncio.gather(*pumps, return_exceptions=True)

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: Direction) -> None:
        """Relay one direction until either socket ends, and then until the data in flight has arrived."""
        line: _DelayLine = asyncio.Queue()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._deliver(line, writer, direction))
            with contextlib.suppress(OSError):
                await self._receive(reader, line, writer, direction)
            line.put_nowait((0.0, b""))

    async def _receive(
        self, reader: asyncio.StreamReader, line: _DelayLine, writer: asyncio.StreamWriter, direction: Direction
    ) -> None:
        clock = asyncio.get_running_loop().time
        busy_until = 0.0
        while data := await reader.read(_LIMITED_READ_BYTES if self.bytes_per_second else _READ_BYTES):
            if self.bytes_per_second:
                busy_until = max(busy_until, clock() - _BURST_SECONDS) + len(data) / self.bytes_per_second
                await asyncio.sleep(busy_until - clock())
            if self.delay:
                line.put_nowait((clock() + self.delay, data))
            else:  # the line would cost an iteration of the event loop, which a busy test may share
                await line.join()
                await self._forwarding[direction].wait()
                writer.write(data)

            # A hold or a receiver that does not read stops the sender, as TCP's flow control would.
            await self._forwarding[direction].wait()
            await writer.drain()

    async def _deliver(self, line: _DelayLine, writer: asyncio.StreamWriter, direction: Direction) -> None:
        clock = asyncio.get_running_loop().time
        while True:
            due_at, data = await line.get()
            if due_at > clock():
                await asyncio.sleep(due_at - clock())
            await self._forwarding[direction].wait()
            if not data:
                return
            if not writer.is_closing():
                writer.write(data)
            line.task_done()
