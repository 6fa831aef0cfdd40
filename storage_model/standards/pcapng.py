"""Packet captures of TCP connections in pcapng format, for Wireshark (IETF draft-ietf-opsawg-pcapng).

The caller supplies only the payload. This module synthesises IPv4 or IPv6 and TCP headers with consistent sequence
numbers. Checksums are 0.
"""

from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address
from struct import Struct
from typing import Final

from storage_model.volume import Buffer

_SECTION: Final = Struct("<IIIHHqI")  # type, length, byte-order magic, version 1.0, length of the section: unknown
_INTERFACE: Final = Struct("<IIHHI")  # type, length, link type, reserved, snapshot length: any
_OPTION: Final = Struct("<HH")  # code, length
_INTERFACE_NAME: Final = 2  # if_name
_PACKET: Final = Struct("<IIIIIII")  # type, length, interface, time in µs: high, low; captured and original length
_RAW_IP: Final = 101  # LINKTYPE_RAW
_MAGIC: Final = 0x1A2B3C4D
_IPV4: Final = Struct(">BBHHHBBH4s4s")
_IPV6: Final = Struct(">IHBB16s16s")
_TCP: Final = Struct(">HHIIBBHHH")
_SYN = 0x02
_ACK = 0x10
_PUSH = 0x08
_FIN = 0x01
_SEGMENT_BYTES: Final = 32 << 10


def file_header(interface_names: Sequence[str]) -> bytes:
    """Return the file header: one section, and interfaces that carry raw IP packets. A name may be empty."""
    section = _SECTION.pack(0x0A0D0D0A, 28, _MAGIC, 1, 0, -1, 28)
    return section + b"".join(_interface_block(name.encode()) for name in interface_names)


def _interface_block(name: bytes) -> bytes:
    options = b""
    if name:
        options = _OPTION.pack(_INTERFACE_NAME, len(name)) + name + bytes(-len(name) % 4) + _OPTION.pack(0, 0)
    length = _INTERFACE.size + len(options) + 4
    return _INTERFACE.pack(1, length, _RAW_IP, 0, 0) + options + length.to_bytes(4, "little")


def packet_block(packet: bytes, time: float, interface: int = 0) -> bytes:
    """Wrap a packet in a pcapng block. ``time`` is in seconds since the Unix epoch, and ``interface`` counts from 0."""
    microseconds = int(time * 1e6)
    padding = -len(packet) % 4
    length = _PACKET.size + len(packet) + padding + 4
    head = _PACKET.pack(6, length, interface, *divmod(microseconds, 1 << 32), len(packet), len(packet))
    return head + packet + bytes(padding) + length.to_bytes(4, "little")


class TcpConversation:
    """A generator of synthetic packets for one TCP connection. Client and server are (host, port) pairs."""

    def __init__(self, client: tuple[str, int], server: tuple[str, int]) -> None:
        self._endpoints = tuple((ip_address(host), port) for host, port in (client, server))
        self._next_seq = [1, 1]  # next sequence numbers of client and server

    def handshake(self) -> Iterator[bytes]:
        """Yield the packets of the TCP three-way handshake."""
        self._next_seq = [0, 0]
        yield self._packet(0, _SYN)
        self._next_seq[0] = 1
        yield self._packet(1, _SYN | _ACK)
        self._next_seq[1] = 1
        yield self._packet(0, _ACK)

    def data(self, data: Buffer, *, by_server: bool) -> Iterator[bytes]:
        """Yield the packets that carry ``data`` in one direction."""
        side = int(by_server)
        whole = memoryview(data)
        for start in range(0, len(whole), _SEGMENT_BYTES):
            part = whole[start : start + _SEGMENT_BYTES]
            yield self._packet(side, _ACK | _PUSH, bytes(part))
            self._next_seq[side] = (self._next_seq[side] + len(part)) & 0xFFFFFFFF

    def end(self, *, by_server: bool) -> bytes:
        """Return the FIN packet of one side."""
        return self._packet(int(by_server), _ACK | _FIN)

    def _packet(self, side: int, flags: int, data: bytes = b"") -> bytes:
        source, source_port = self._endpoints[side]
        target, target_port = self._endpoints[1 - side]
        acknowledged = self._next_seq[1 - side] if flags & _ACK else 0
        tcp = (
            _TCP.pack(source_port, target_port, self._next_seq[side], acknowledged, 5 << 4, flags, 0xFFFF, 0, 0) + data
        )
        if isinstance(source, IPv4Address) and isinstance(target, IPv4Address):
            return _IPV4.pack(0x45, 0, 20 + len(tcp), 0, 0x4000, 64, 6, 0, source.packed, target.packed) + tcp
        return _IPV6.pack(0x60000000, len(tcp), 6, 64, _v6(source), _v6(target)) + tcp


def _v6(address: IPv4Address | IPv6Address) -> bytes:
    return address.packed if isinstance(address, IPv6Address) else b"\0" * 10 + b"\xff\xff" + address.packed
