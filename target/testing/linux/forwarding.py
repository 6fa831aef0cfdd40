"""Connections from this machine to a TCP port of a Linux host. [IO]

They pass through the agent, and so work whatever a test does to the host's network.
"""

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from storage_model.options.address import Address
from storage_model.process.local_users import find_tcp_user
from storage_model.process.loop_thread import LoopThread
from target.testing.linux import agent
from target.testing.linux.journal import Recorder
from target.testing.linux.machine import Command, Machine, Write


class Forwarder:
    """A listener on loopback, in ``thread``, for ``port`` of the machine that ``get_machine`` returns at the time.

    It admits only this process's user, because a service in a host often trusts whoever reaches it.
    """

    def __init__(self, thread: LoopThread, get_machine: Callable[[], Machine], port: int, recorder: Recorder) -> None:
        self._thread = thread
        self._get_machine = get_machine
        self._port = port
        self._recorder = recorder
        self._server = thread.run(asyncio.start_server(self._serve, "127.0.0.1", 0))
        self.address = Address(*self._server.sockets[0].getsockname())

    def close(self) -> None:
        self._thread.call(self._server.close)
        self._thread.call(self._server.abort_clients)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            if (user := find_tcp_user(writer.transport)) != os.geteuid():
                self._recorder.add(f"forward to port {self._port}: refused the user {user}")
            elif (machine := self._get_machine()).has_booted:
                with suppress(ConnectionError, asyncio.CancelledError):  # asyncio would log the latter
                    await self._relay(partial(machine.connect, self._port), reader, writer)
        finally:
            writer.close()

    async def _relay(
        self, connect: Callable[[Write, Write], Command], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        loop = asyncio.get_running_loop()
        chunks: asyncio.Queue[bytes] = asyncio.Queue()  # the agent limits those that are not acknowledged
        credit = asyncio.Semaphore(agent.WINDOW_CHUNKS)

        def call(function: Callable[..., object], *arguments: object) -> None:
            with suppress(RuntimeError):  # the network has been closed
                loop.call_soon_threadsafe(function, *arguments)

        def explain(reason: bytes) -> None:
            self._recorder.add(f"forward to port {self._port}: {reason.decode(errors='replace').strip()}")

        async def send() -> None:
            with suppress(ConnectionError):
                while await credit.acquire() and (data := await reader.read(agent.CHUNK_BYTES)):
                    connection.send(agent.INPUT, data)
            connection.send(agent.INPUT, b"")

        connection = connect(partial(call, chunks.put_nowait), explain)
        connection.on_consumed = partial(call, credit.release)
        connection.call_at_end(partial(call, chunks.shutdown))
        sender = asyncio.create_task(send())
        try:
            with suppress(asyncio.QueueShutDown):
                while True:
                    if data := await chunks.get():
                        writer.write(data)
                        await writer.drain()
                        connection.send(agent.CONSUMED, b"")
                    else:
                        writer.write_eof()
        finally:
            sender.cancel()
            connection.send(agent.KILL, b"")
