"""The Ethernet switch between Linux hosts, with a filtered uplink to the fixtures. [IO]

Each network card is one end of a socket pair. The uplink is slirp4netns, which turns frames into ordinary connections
of this user, and in BESS mode needs neither a namespace nor /dev/net/tun. The switch gives it only TCP segments for the
addresses that a host may reach, so nothing that root does in a host opens another connection.
"""

import asyncio
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from storage_model.options.address import Address
from storage_model.process.loop_thread import LoopThread

MTU = 9000
GATEWAY = "10.0.2.2"
"""The address of slirp4netns."""
_UPLINK = "the uplink"  # no host has a space in its name
_ARP = b"\x08\x06"
_IPV4 = 0x0800
_HEADERS = struct.Struct("!12xH B5xHxB2x4s4s HH")  # Ethernet, IPv4 without options, and the ports of TCP
_IPV4_WITHOUT_OPTIONS = 0x45
_FRAGMENT_BITS = 0x3FFF
_QUEUE_BYTES = 4 << 20
_FRAMES_PER_TURN = 64


class Switch:
    """A learning switch that runs in ``thread``. It takes over ``uplink``.

    ``may_connect`` gets the name of a host and an address on this machine. It is called for each frame of the uplink.
    """

    def __init__(self, thread: LoopThread, uplink: socket.socket, may_connect: Callable[[str, Address], bool]) -> None:
        self.cuts: set[frozenset[str | Address]] = set()
        """The pairs between which all frames vanish: two names of hosts, or a name and an address."""
        self._thread = thread
        self._may_connect = may_connect
        self._sockets: dict[str, socket.socket] = {}
        self._names: dict[bytes, str] = {}  # by MAC address
        thread.call(partial(self._add, _UPLINK, uplink))

    def plug(self, name: str) -> socket.socket:
        """Return the socket for the network card of a host. It replaces the host's earlier card."""
        ours, card = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        card.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _QUEUE_BYTES)
        self._thread.call(partial(self._add, name, ours))
        return card

    def close(self) -> None:
        for name in list(self._sockets):
            self._thread.call(partial(self._remove, name))

    def _add(self, name: str, end: socket.socket) -> None:
        self._remove(name)
        end.setblocking(False)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _QUEUE_BYTES)
        self._sockets[name] = end
        asyncio.get_running_loop().add_reader(end, self._receive, name, end)

    def _remove(self, name: str) -> None:
        if (end := self._sockets.pop(name, None)) is not None:
            asyncio.get_running_loop().remove_reader(end)
            end.close()

    def _receive(self, source: str, end: socket.socket) -> None:
        for _ in range(_FRAMES_PER_TURN):
            try:
                frame = end.recv(2 * MTU)
            except BlockingIOError:
                return
            except ConnectionError:
                frame = b""
            if not frame:  # the host is off
                self._remove(source)
                return
            self._forward(source, frame)

    def _forward(self, source: str, frame: bytes) -> None:
        self._names[frame[6:12]] = source
        known = self._names.get(frame[:6])
        for name, end in self._sockets.items():
            if name != source and known in (None, name) and self._may_pass(source, name, frame):
                with suppress(OSError):  # like a real switch, drop the frame if the queue is full
                    end.send(frame, socket.MSG_NOSIGNAL)

    def _may_pass(self, source: str, destination: str, frame: bytes) -> bool:
        if frame[12:14] == _ARP:  # even during a cut, or the sender would get EHOSTUNREACH instead of silence
            return True
        if _UPLINK not in (source, destination):
            return frozenset((source, destination)) not in self.cuts
        if len(frame) < _HEADERS.size:
            return False

        kind, version, fragment, protocol, sender, receiver, from_port, to_port = _HEADERS.unpack_from(frame)
        if (kind, version, protocol) != (_IPV4, _IPV4_WITHOUT_OPTIONS, socket.IPPROTO_TCP) or fragment & _FRAGMENT_BITS:
            return False
        if source == _UPLINK:
            host, address = destination, Address(socket.inet_ntoa(sender), from_port)
        else:
            host, address = source, Address(socket.inet_ntoa(receiver), to_port)
        return self._may_connect(host, address) and frozenset((host, address)) not in self.cuts
