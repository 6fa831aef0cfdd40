"""Non-blocking scatter-gather and zero-copy sends of buffers and file ranges. [IO]"""

import asyncio
import os
import socket
import struct
from asyncio.trsock import TransportSocket
from collections.abc import Sequence
from contextlib import suppress
from typing import cast

from storage_model.volume import Buffer, FileRange
from target.runtime.sendable import Sendable, slice_sendable

_IOV_MAX = 1024  # IOV_MAX


class FileRangeUnreadable(Exception):
    """A file range cannot be sent after its header was, because the file was truncated or the read failed."""


def send_now(sock: TransportSocket, descriptor: int, buffers: Sequence[Sendable]) -> list[Buffer]:
    """Send as much as the socket accepts without blocking, and return the remainder as memory buffers.

    ``descriptor`` is the file descriptor of ``sock``. Raises FileRangeUnreadable.
    """
    try:
        sent = os.writev(descriptor, buffers[:_IOV_MAX])  # type: ignore[arg-type]
    except TypeError:  # the list contains a FileRange; catching this is cheaper than checking each item
        return _send_with_ranges(sock, descriptor, buffers)
    except OSError:  # buffer full or connection lost: the transport handles both
        sent = 0
    return [] if sent == sum(map(len, buffers)) else read_ranges(_skip_bytes(buffers, sent))


def _send_with_ranges(sock: TransportSocket, descriptor: int, buffers: Sequence[Sendable]) -> list[Buffer]:
    """Send with TCP_CORK, so that a PDU header does not wake the receiver with a packet of its own."""
    if sock.family is socket.AF_UNIX:  # a local administrator
        return read_ranges(_send_in_order(descriptor, buffers))
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
    try:
        return read_ranges(_send_in_order(descriptor, buffers))
    finally:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)


def _send_in_order(descriptor: int, buffers: Sequence[Sendable]) -> Sequence[Sendable]:
    """Send file ranges with sendfile, and the buffers between them with writev. Return the unsent remainder."""
    index = 0
    count = len(buffers)
    while index < count:
        first = buffers[index]
        try:
            if isinstance(first, FileRange):
                end = index + 1
                sent = os.sendfile(descriptor, first.descriptor, first.offset_bytes, first.length_bytes)
                if not sent:
                    raise FileRangeUnreadable(f"the volume's file ends before byte {first.offset_bytes}")
            else:
                next_range = next((i for i in range(index, count) if isinstance(buffers[i], FileRange)), count)
                end = min(next_range, index + _IOV_MAX)
                sent = os.writev(descriptor, cast("list[Buffer]", buffers[index:end]))
        except OSError:  # buffer full or connection lost
            return buffers[index:]

        if sent < sum(map(len, buffers[index:end])):
            return _skip_bytes(buffers[index:], sent)
        index = end
    return []


def _skip_bytes(buffers: Sequence[Sendable], sent: int) -> list[Sendable]:
    """Return the buffers without their first ``sent`` bytes."""
    for index, buffer in enumerate(buffers):
        length = len(buffer)
        if sent < length:
            return [slice_sendable(buffer, sent, length), *buffers[index + 1 :]]
        sent -= length
    return []


def read_ranges(buffers: Sequence[Sendable]) -> list[Buffer]:
    """Replace each file range with its data, so that it can be queued. Raises FileRangeUnreadable."""
    return [_read_range(buffer) if isinstance(buffer, FileRange) else buffer for buffer in buffers]


def _read_range(wanted: FileRange) -> bytes:
    try:
        data = os.pread(wanted.descriptor, wanted.length_bytes, wanted.offset_bytes)
    except OSError as error:
        raise FileRangeUnreadable(f"the volume's file, byte {wanted.offset_bytes}: {error.strerror}") from error
    if len(data) != wanted.length_bytes:
        raise FileRangeUnreadable(f"the volume's file ends before byte {wanted.offset_bytes + wanted.length_bytes}")
    return data


def reset_connection(transport: asyncio.Transport) -> None:
    """Close a connection with a TCP reset instead of a FIN, and discard the unsent data."""
    with suppress(OSError):  # the socket is already closed
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    transport.abort()
