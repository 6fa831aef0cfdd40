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
from functools import lru_cache, partial
from ipaddress import IPv4Address

from storage_model.options.address import Address
from storage_model.process.loop_thread import LoopThread
from target.emulator.storage_network import HostView, get_portal

MTU = 32000
"""Two such frames fill slirp's TCP window, and one fits a buffer of 32 KiB in a host's driver."""
GATEWAY = "10.0.2.2"
"""The address of slirp4netns."""
_UPLINK = "the uplink"  # no host has a space in its name
_ARP, _IPV4 = 0x0806, 0x0800
_ETHERNET = struct.Struct("!6s6sH")
_HEADERS = struct.Struct("!14x B5xHxB2xII HH")  # IPv4 without options, and the ports of TCP
_TRANSLATED = struct.Struct("!H II HH 12s H")  # from the checksum of IPv4, over the addresses and ports, to that of TCP
_IPV4_WITHOUT_OPTIONS = 0x45
_FRAGMENT_BITS = 0x3FFF
_SENDER, _RECEIVER = 0, 1
_IP_CHECKSUM, _TCP_FLAGS = 24, 47
_CACHED_ADDRESSES = 256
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
        self._buffer = memoryview(bytearray(2 * MTU))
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
        buffer = self._buffer
        for _ in range(_FRAMES_PER_TURN):
            try:
                length = end.recv_into(buffer)
            except BlockingIOError:
                return
            except ConnectionError:
                length = 0
            if not length:  # the host is off
                self._remove(source)
                return
            if length >= _ETHERNET.size:
                self._forward(source, buffer[:length])

    def _forward(self, source: str, frame: memoryview) -> None:
        receiver, sender, kind = _ETHERNET.unpack_from(frame)
        self._names[sender] = source
        if (known := self._names.get(receiver)) is not None:
            self._deliver(source, known, kind, frame)
            return
        for name in self._sockets:
            self._deliver(source, name, kind, memoryview(bytearray(frame)))  # a translation changes the frame

    def _deliver(self, source: str, destination: str, kind: int, frame: memoryview) -> None:
        if destination == source or (end := self._sockets.get(destination)) is None:
            return
        if kind == _ARP:  # even during a cut, or the sender would get EHOSTUNREACH instead of silence
            is_passed = True
        elif _UPLINK in (source, destination):
            is_passed = kind == _IPV4 and self._pass_uplink(source, destination, frame)
        else:
            is_passed = frozenset((source, destination)) not in self.cuts

        if is_passed:
            try:  # noqa: SIM105 - suppress() would cost three calls for each frame
                end.send(frame, socket.MSG_NOSIGNAL)
            except OSError:
                pass  # like a real switch, drop the frame if the queue is full

    def _pass_uplink(self, source: str, destination: str, frame: memoryview) -> bool:
        """Return True if an IPv4 packet may pass between a host and the uplink, and translate it in place."""
        if len(frame) < _MIN_SEGMENT_BYTES:
            return False
        version, fragment, protocol, sender, receiver, from_port, to_port = _HEADERS.unpack_from(frame)
        if version != _IPV4_WITHOUT_OPTIONS or protocol != socket.IPPROTO_TCP or fragment & _FRAGMENT_BITS:
            return False
        if source != _UPLINK:
            return self._pass_out(source, from_port, _decode_address(receiver, to_port), frame)

        address = _decode_address(sender, from_port)
        if (alias := self._aliases.get((destination, to_port, address))) is not None:
            _translate(frame, _SENDER, alias)
        return self._is_open(destination, address)

    def _pass_out(self, host: str, port: int, address: Address, frame: memoryview) -> bool:
        portal = get_portal(address)
        if not self._is_open(host, portal or address):
            return False

        if frame[_TCP_FLAGS] & _SYN:
            if portal is None:
                self._aliases.pop((host, port, address), None)
                self._views[host].aliased.discard(address)
            else:
                self._aliases[host, port, portal] = address
                self._views[host].aliased.add(portal)
        if portal is not None:
            _translate(frame, _RECEIVER, portal)
        return True

    def _is_open(self, host: str, address: Address) -> bool:
        return self._may_connect(host, address) and not (self.cuts and frozenset((host, address)) in self.cuts)


@lru_cache(_CACHED_ADDRESSES)
def _decode_address(number: int, port: int) -> Address:
    return Address(str(IPv4Address(number)), port)


@lru_cache(_CACHED_ADDRESSES)
def _encode_host(host: str) -> int:
    return int(IPv4Address(host))


def _translate(frame: memoryview, side: int, address: Address) -> None:
    """Make ``address`` the sender or the receiver of a TCP segment, and adjust its checksums as in RFC 1624."""
    ip_checksum, *ends, middle, tcp_checksum = _TRANSLATED.unpack_from(frame, _IP_CHECKSUM)
    number = _encode_host(address.host)

    # In ones' complement, a number is congruent to the sum of its 16-bit words.
    ip_checksum = (ip_checksum + ends[side] - number) % 0xFFFF
    tcp_checksum = (tcp_checksum + ends[side] - number + ends[2 + side] - address.port) % 0xFFFF
    ends[side::2] = number, address.port
    _TRANSLATED.pack_into(frame, _IP_CHECKSUM, ip_checksum, *ends, middle, tcp_checksum)
