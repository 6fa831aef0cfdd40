"""Simulated machines and in-memory TCP connections, with delays, partitions, resets and half-open connections.

As in TCP, a connection neither reorders nor drops data: data held up by a partition arrives when the partition heals.
There is no ordering between connections.
"""

import asyncio
import errno
import os
import socket
from collections import deque
from collections.abc import Callable
from contextlib import nullcontext
from math import inf
from random import Random
from typing import TYPE_CHECKING, Any

from tests.campaigns.simulation.event_loop import PROCESS, Process, VirtualLoop

if TYPE_CHECKING:
    from tests.campaigns.simulation.journal import Journal

UNIX_SOCKET_PORTS = (1, 2)
"""The ports that stand for Unix sockets, which need no address."""
_SYN_SECONDS = (1.0, 2.0, 4.0, 8.0)
_SEGMENT_SPLIT = 0.03
_SEGMENT_COALESCE = 0.7
_MAX_COALESCED_SECONDS = 20e-6
"""Data that takes longer to transmit is not appended to an earlier segment, because it would arrive too early."""
_SEGMENT_SECONDS = 0.1
"""Data that takes longer to transmit arrives in several segments."""
# distinguished from data by identity
_FIN = b"FIN"
_RESET = b"RST"


class Machine:
    """A machine, whose processes all lose power together."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.up = True
        self.boots = 0
        self.processes: list[Process] = []


class Path:
    """One direction between two machines."""

    def __init__(self, delay: float) -> None:
        self.delay = delay
        self.blocked = False
        self.refused = False
        self.max_segment_bytes = inf
        """Larger segments are dropped, as with a wrong MTU. Their connection then delivers nothing more."""
        self.bytes_per_second = 1e9
        self.stalled: dict[_Pipe, None] = {}


class _Socket:
    """A stub socket. Its file descriptor is invalid, so that all I/O must go through the transport."""

    def __init__(self, name: tuple[str, int]) -> None:
        self._name = name

    def fileno(self) -> int:
        return -1

    def getsockname(self) -> tuple[str, int]:
        return self._name

    def dup(self) -> Any:
        return nullcontext(self)

    def setsockopt(self, level: int, option: int, value: object) -> None:
        """Do nothing, because the network has no options."""

    def listen(self, backlog: int) -> None:
        """Do nothing, because every connection is accepted."""


class ConnectedSocket(_Socket):
    """A descriptor of a connection. While a duplicate is open, the connection outlives its transport."""

    family = socket.AF_INET

    def __init__(self, endpoint: Endpoint, name: tuple[str, int]) -> None:
        super().__init__(name)
        self._endpoint = endpoint

    def dup(self) -> ConnectedSocket:
        duplicate = ConnectedSocket(self._endpoint, self._name)
        self._endpoint.duplicates.add(duplicate)
        return duplicate

    def getpeername(self) -> Any:
        return self._endpoint.get_extra_info("peername")

    def getsockopt(self, level: int, option: int, length: int) -> bytes:
        """Return zeros, which as TCP_INFO mean that nothing is being retransmitted."""
        return bytes(length)

    def setblocking(self, is_blocking: bool) -> None:
        """Do nothing, because no call blocks."""

    def shutdown(self, how: int) -> None:
        self._endpoint.abort()

    def close(self) -> None:
        self._endpoint.duplicates.discard(self)
        if self._endpoint.protocol is None:
            self._endpoint.close()

    def attach(self, protocol: asyncio.BaseProtocol) -> Endpoint:
        """Give this descriptor to a new transport, with ``protocol``."""
        endpoint = self._endpoint
        endpoint.duplicates.discard(self)
        if endpoint.closed:
            raise ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))
        endpoint.accept(lambda: protocol)
        endpoint.resume_reading()
        return endpoint


class Listener:
    """A simulated ``asyncio.Server``."""

    def __init__(self, network: Network, process: Process, factory: Callable[[], Any], name: tuple[str, int]) -> None:
        self.process = process
        self.factory = factory
        self.name = name
        self.sockets = [_Socket(name)]
        self.is_serving = False
        self._network = network

    async def start_serving(self) -> None:
        self.is_serving = True

    def close(self) -> None:
        self._network.listeners.pop(self.name, None)


class _Pipe:
    """One direction of a connection."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.queue: deque[bytes] = deque()
        self.arrived = 0
        self.busy_until = 0.0
        """The time at which all data that was sent so far has been transmitted."""
        self.last_due = 0.0
        self.sent_at = -inf


class Endpoint(asyncio.Transport):
    """One end of a connection. ``gone`` is set once its process has been killed."""

    _start_tls_compatible = True  # required by loop.start_tls

    def __init__(self, network: Network, process: Process, own: tuple[str, int], peer: tuple[str, int]) -> None:
        super().__init__({"sockname": own, "peername": peer, "socket": ConnectedSocket(self, own)})
        self.network = network
        self.process = process
        self.protocol: Any = None
        self.duplicates: set[ConnectedSocket] = set()
        self.outgoing: _Pipe
        self.peer: Endpoint
        self.number = 0
        self.closed = False
        self.gone = False
        self.unheard = False
        self._reading = True
        self._has_sent_fin = False

    # --------------------------------------------------------------------------------------------------- the transport

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self.closed and data:
            self.network.send(self, bytes(data))

    def writelines(self, list_of_data: Any) -> None:
        self.write(b"".join(list_of_data))

    def write_eof(self) -> None:
        if not (self.closed or self._has_sent_fin):
            self._has_sent_fin = True
            self.network.send(self, _FIN)

    def is_closing(self) -> bool:
        return self.closed

    def is_reading(self) -> bool:
        return self._reading and not self.closed

    def pause_reading(self) -> None:
        self._reading = False

    def resume_reading(self) -> None:
        if not self._reading:
            self._reading = True
            self.network.loop.call_soon(self.drain, context=self.process.context)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing, because the send buffer is unlimited."""

    def get_write_buffer_size(self) -> int:
        return 0

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self.protocol = protocol

    def get_protocol(self) -> Any:
        return self.protocol

    def close(self) -> None:
        if self.closed:
            return
        if self.duplicates:
            self.pause_reading()
            self._notify_protocol(None)
            self.protocol = None
        else:
            self.write_eof()
            self._lose(None)

    def abort(self) -> None:
        if self._has_sent_fin:
            self.close()  # the kernel still delivers the data, for example after a partition
        else:
            self._force_close(None)

    def _force_close(self, error: Exception | None) -> None:
        """Reset the connection. asyncio's TLS layer calls this method by its name."""
        if not self.closed:
            self.network.reset(self.peer, self.outgoing)
            self._lose(error)

    def _lose(self, error: Exception | None) -> None:
        self.closed = True
        self.network.endpoints.pop(self, None)
        self._notify_protocol(error)

    def _notify_protocol(self, error: Exception | None) -> None:
        if self.protocol is not None:
            self.network.loop.call_soon(self.protocol.connection_lost, error, context=self.process.context)

    # ------------------------------------------------------------------------------------------------------ the network

    def accept(self, factory: Callable[[], Any]) -> None:
        """Create the protocol for an accepted connection. Runs in the listener's process."""
        self.protocol = factory()
        self.protocol.connection_made(self)

    def arrive(self) -> None:
        self.peer.outgoing.arrived += 1
        self.drain()

    def drain(self) -> None:
        """Deliver arrived data to the protocol, unless the path is blocked or reading is paused."""
        pipe = self.peer.outgoing
        while pipe.arrived and pipe.queue:
            if pipe.path.blocked or len(pipe.queue[0]) > pipe.path.max_segment_bytes:
                pipe.path.stalled[pipe] = None
                self.network.stalled[pipe] = self
                return
            if not self._reading and not self.closed:
                return
            pipe.arrived -= 1
            self._take(pipe.queue.popleft())

    def _take(self, data: bytes) -> None:
        if self.closed:
            if data is not _FIN and data is not _RESET:
                self.network.reset(self.peer, self.outgoing)  # data for a closed socket causes a reset
            return
        if data is _RESET:
            self._lose(ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET)))
        elif data is _FIN:
            if not self.protocol.eof_received():
                self.close()
        else:
            self.network.journal.note("net", self.number, len(data))
            self._receive(data)

    def _receive(self, data: bytes) -> None:
        protocol = self.protocol
        if not isinstance(protocol, asyncio.BufferedProtocol):
            protocol.data_received(data)
            return
        rest = memoryview(data)
        while rest and not self.closed:
            buffer = memoryview(protocol.get_buffer(-1))
            count = min(len(buffer), len(rest))
            buffer[:count] = rest[:count]
            rest = rest[count:]
            protocol.buffer_updated(count)


class Network:
    """All machines, paths and connections of one run."""

    def __init__(self, random: Random, journal: Journal) -> None:
        self.random = random
        self.journal = journal
        self.loop: VirtualLoop
        self.machines: dict[str, Machine] = {}
        self.paths: dict[tuple[str, str], Path] = {}
        self.listeners: dict[tuple[str, int], Listener] = {}
        self.aliases: dict[str, str] = {}
        """The name of the machine that has each further address."""
        self.missing_addresses: set[str] = set()
        """The addresses that their machines lack at present, so that no process can start to listen there."""
        self.endpoints: dict[Endpoint, None] = {}
        self.stalled: dict[_Pipe, Endpoint] = {}
        self._connections = 0

    def machine(self, name: str) -> Machine:
        machine = self.machines[name] = Machine(name)
        return machine

    def path(self, source: str, destination: str) -> Path:
        path = self.paths.get((source, destination))
        if path is None:
            path = self.paths[source, destination] = Path(0.00002 if source == destination else 0.0003)
        return path

    def listen(self, factory: Callable[[], Any], host: str, port: int) -> Listener:
        process = PROCESS.get()
        assert process is not None
        if host in self.missing_addresses and port not in UNIX_SOCKET_PORTS:
            raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
        if (host, port) in self.listeners:
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
        listener = self.listeners[host, port] = Listener(self, process, factory, (host, port))
        return listener

    async def connect(self, factory: Callable[[], Any], host: str, port: int) -> tuple[Endpoint, Any]:
        process = PROCESS.get()
        assert process is not None
        destination = self.aliases.get(host, host)
        there = self.path(process.machine.name, destination)
        back = self.path(destination, process.machine.name)
        for again in (*_SYN_SECONDS, None):
            await asyncio.sleep(self._delay(there) + self._delay(back))
            if self.machines[destination].up and not there.blocked and not back.blocked:
                break
            if again is None:
                raise OSError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))
            await asyncio.sleep(again)
        listener = self.listeners.get((host, port))
        if there.refused or listener is None or not (listener.is_serving and listener.process.alive):
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        return self._connected(process, listener, factory, there, back)

    def _connected(
        self, process: Process, listener: Listener, factory: Callable[[], Any], there: Path, back: Path
    ) -> tuple[Endpoint, Any]:
        self._connections += 1
        own = (process.machine.name, 32768 + self._connections)
        near = Endpoint(self, process, own, listener.name)
        far = Endpoint(self, listener.process, listener.name, own)
        near.peer, far.peer = far, near
        near.number = 2 * self._connections
        far.number = 2 * self._connections + 1
        near.outgoing, far.outgoing = _Pipe(there), _Pipe(back)
        self.endpoints[near] = self.endpoints[far] = None
        self.journal.note("connect", near.number, *own, *listener.name)
        self.loop.call_soon(far.accept, listener.factory, context=listener.process.context)
        near.protocol = factory()
        near.protocol.connection_made(near)
        return near, near.protocol

    def _delay(self, path: Path) -> float:
        return path.delay * (0.5 + self.random.random())

    def send(self, sender: Endpoint, data: bytes) -> None:
        """Queue data for in-order delivery, occasionally split into two segments."""
        receiver = sender.peer
        pipe = sender.outgoing
        if receiver.gone:
            receiver.unheard = True
            if receiver.process.machine.up:
                self.reset(sender, receiver.outgoing)
            return
        if self._try_coalesce(pipe, data):
            return
        path = pipe.path
        pieces = [data]
        pipe.sent_at = self.loop.now()
        if len(data) > (size := int(_SEGMENT_SECONDS * path.bytes_per_second)):
            pieces = [data[at : at + size] for at in range(0, len(data), size)]
        elif data is not _FIN and len(data) > 1 and self.random.random() < _SEGMENT_SPLIT:
            at = self.random.randrange(1, len(data))
            pieces = [data[:at], data[at:]]
        for piece in pieces:
            pipe.busy_until = max(pipe.busy_until, self.loop.now()) + len(piece) / path.bytes_per_second
            pipe.last_due = max(pipe.last_due, pipe.busy_until + self._delay(path))
            pipe.queue.append(piece)
            self.loop.happen_at(pipe.last_due, receiver.arrive, context=receiver.process.context)

    def _try_coalesce(self, pipe: _Pipe, data: bytes) -> bool:
        """Sometimes append ``data`` to a segment that was just sent, so that one receive contains several commands."""
        if pipe.sent_at != self.loop.now() or len(pipe.queue) <= pipe.arrived or pipe.path.max_segment_bytes < inf:
            return False
        if any(each is _FIN or each is _RESET for each in (data, pipe.queue[-1])):
            return False
        seconds = len(data) / pipe.path.bytes_per_second
        if seconds > _MAX_COALESCED_SECONDS or self.random.random() >= _SEGMENT_COALESCE:
            return False
        pipe.busy_until += seconds
        pipe.queue[-1] += data
        return True

    def reset(self, receiver: Endpoint, pipe: _Pipe) -> None:
        """Discard the data in flight and send a reset to the receiver."""
        pipe.queue.clear()
        pipe.arrived = 0
        if not receiver.gone:
            pipe.queue.append(_RESET)
            due = self.loop.now() + self._delay(pipe.path)
            self.loop.happen_at(due, receiver.arrive, context=receiver.process.context)

    # ----------------------------------------------------------------------------------------------------------- faults

    def block(self, source: str, destination: str) -> None:
        self.path(source, destination).blocked = True

    def refuse(self, one: str, other: str, *, refused: bool) -> None:
        """Start or stop refusing new connections between two machines."""
        self.path(one, other).refused = self.path(other, one).refused = refused

    def unblock(self, source: str, destination: str) -> None:
        """Unblock one direction and deliver the data that was held up."""
        path = self.path(source, destination)
        path.blocked = False
        path.max_segment_bytes = inf
        stalled = path.stalled
        path.stalled = {}
        for pipe in stalled:
            receiver = self.stalled.pop(pipe)
            self.loop.call_soon(receiver.drain, context=receiver.process.context)

    def reset_between(self, one: str, other: str) -> None:
        """Reset both ends of every connection between two machines."""
        for endpoint in list(self.endpoints):
            name = endpoint.process.machine.name
            peer = endpoint.peer.process.machine.name
            if {name, peer} == {one, other} and not endpoint.closed:
                self.reset(endpoint, endpoint.peer.outgoing)

    def kill(self, process: Process, *, power: bool) -> None:
        """Kill a process. Its peers get a FIN or a reset, unless the machine lost power."""
        process.kill()
        for name in [name for name, listener in self.listeners.items() if listener.process is process]:
            del self.listeners[name]
        for endpoint in [endpoint for endpoint in self.endpoints if endpoint.process is process]:
            endpoint.gone = endpoint.closed = True
            del self.endpoints[endpoint]
            pipe = endpoint.outgoing
            unread = endpoint.peer.outgoing
            if power:
                keep = max(pipe.arrived, self.random.randrange(len(pipe.queue) + 1))
                while len(pipe.queue) > keep:
                    pipe.queue.pop()
                endpoint.unheard = bool(unread.queue)
            elif unread.queue or self.random.random() < 0.5:
                self.reset(endpoint.peer, pipe)
            else:
                self.send(endpoint, _FIN)

    def boot(self, machine: Machine) -> None:
        """Power a machine on, and reset the old connections on which it was sent data while down."""
        machine.up = True
        machine.boots += 1
        for endpoint in list(self.endpoints):
            if endpoint.peer.gone and endpoint.peer.unheard and endpoint.peer.process.machine is machine:
                self.reset(endpoint, endpoint.peer.outgoing)
