"""The Ethernet switch between Linux hosts, with a filtered uplink to the fixtures. [IO]

Each network card is one end of a socket pair. The uplink is slirp4netns, which turns frames into ordinary connections
of this user, and in BESS mode needs neither a namespace nor /dev/net/tun. The switch gives it only TCP segments for the
addresses that a host may reach, so nothing that root does in a host opens another connection.

It also translates between the aliases of the storage network and the fixtures' addresses (RFC 3022).
"""

import asyncio
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from storage_model.options.address import Address
from storage_model.process.loop_thread import LoopThread
from target.emulator.storage_network import HostView, get_portal

MTU = 9000
GATEWAY = "10.0.2.2"
"""The address of slirp4netns."""
_UPLINK = "the uplink"  # no host has a space in its name
_ARP = b"\x08\x06"
_IPV4 = 0x0800
_HEADERS = struct.Struct("!12xH B5xHxB2x4s4s HH")  # Ethernet, IPv4 without options, and the ports of TCP
_IPV4_WITHOUT_OPTIONS = 0x45
_FRAGMENT_BITS = 0x3FFF
_SENDER, _RECEIVER = (26, 34), (30, 36)  # the offsets of an address and its port
_IP_CHECKSUM, _TCP_FLAGS, _TCP_CHECKSUM = 24, 47, 50
_MIN_SEGMENT_BYTES = 54
_SYN = 0x02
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
        self._views: dict[str, HostView] = {}
        self._aliases: dict[tuple[str, int, Address], Address] = {}  # by the host, its port, and the portal
        thread.call(partial(self._add, _UPLINK, uplink))

    def plug(self, name: str, view: HostView) -> socket.socket:
        """Return the socket for the network card of a host. It replaces the host's earlier card."""
        self._views[name] = view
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
            if name != source and known in (None, name) and (passed := self._pass(source, name, frame)):
                with suppress(OSError):  # like a real switch, drop the frame if the queue is full
                    end.send(passed, socket.MSG_NOSIGNAL)

    def _pass(self, source: str, destination: str, frame: bytes) -> bytes | bytearray | None:
        """Return the frame as ``destination`` gets it, or None if it is dropped."""
        if frame[12:14] == _ARP:  # even during a cut, or the sender would get EHOSTUNREACH instead of silence
            return frame
        if _UPLINK not in (source, destination):
            return None if frozenset((source, destination)) in self.cuts else frame
        if len(frame) < _MIN_SEGMENT_BYTES:
            return None

        kind, version, fragment, protocol, sender, receiver, from_port, to_port = _HEADERS.unpack_from(frame)
        if (kind, version, protocol) != (_IPV4, _IPV4_WITHOUT_OPTIONS, socket.IPPROTO_TCP) or fragment & _FRAGMENT_BITS:
            return None
        if source != _UPLINK:
            return self._pass_out(source, from_port, Address(socket.inet_ntoa(receiver), to_port), frame)

        address = Address(socket.inet_ntoa(sender), from_port)
        if not self._is_open(destination, address):
            return None
        alias = self._aliases.get((destination, to_port, address))
        return frame if alias is None else _translate(frame, _SENDER, alias)

    def _pass_out(self, host: str, port: int, address: Address, frame: bytes) -> bytes | bytearray | None:
        portal = get_portal(address)
        if not self._is_open(host, portal or address):
            return None

        if frame[_TCP_FLAGS] & _SYN:
            if portal is None:
                self._aliases.pop((host, port, address), None)
                self._views[host].aliased.discard(address)
            else:
                self._aliases[host, port, portal] = address
                self._views[host].aliased.add(portal)
        return frame if portal is None else _translate(frame, _RECEIVER, portal)

    def _is_open(self, host: str, address: Address) -> bool:
        return self._may_connect(host, address) and frozenset((host, address)) not in self.cuts


def _translate(frame: bytes, offsets: tuple[int, int], address: Address) -> bytearray:
    """Return a TCP segment with ``address`` at ``offsets``, and with its checksums adjusted as in RFC 1624."""
    result = bytearray(frame)

    def replace(offset: int, new: bytes, *checksums: int) -> None:
        # In ones' complement, a number is congruent to the sum of its 16-bit words.
        difference = int.from_bytes(frame[offset : offset + len(new)]) - int.from_bytes(new)
        result[offset : offset + len(new)] = new
        for at in checksums:
            result[at : at + 2] = ((int.from_bytes(result[at : at + 2]) + difference) % 0xFFFF).to_bytes(2)

    replace(offsets[0], socket.inet_aton(address.host), _IP_CHECKSUM, _TCP_CHECKSUM)
    replace(offsets[1], address.port.to_bytes(2), _TCP_CHECKSUM)
    return result
