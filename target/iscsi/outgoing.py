"""The send queue of one connection, which also assigns StatSN and adds digests."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from storage_model.standards.iscsi_stream import PADS, EncodablePdu, RawPdu, crc32c, encode_pdu
from storage_model.volume import Buffer, FileRange
from target.iscsi.session import CommandWindow
from target.runtime.sendable import Sendable


def _wrong_crc32c(*parts: Buffer) -> bytes:
    return bytes(byte ^ 0xFF for byte in crc32c(*parts))


class SendQueue:
    """Encoded PDUs waiting to be written. ``queued_bytes`` is their approximate total size."""

    def __init__(self, window: CommandWindow[RawPdu]) -> None:
        self.window = window
        self.header_digest = False
        self.data_digest = False
        self.stat_sn = 0
        self.queued_bytes = 0
        self._buffers: list[Sendable] = []
        self._header_crc = self._data_crc = crc32c

    def take_stat_sn(self) -> int:
        """Return the StatSN for a PDU that carries status, and increment it (RFC 7143 §4.2.2.2)."""
        stat_sn = self.stat_sn
        self.stat_sn = (stat_sn + 1) & 0xFFFFFFFF
        return stat_sn

    def send(self, pdu: EncodablePdu) -> None:
        for buffer in encode_pdu(pdu, self.header_digest, self.data_digest):
            self._buffers.append(buffer)
            self.queued_bytes += len(buffer)

    def send_raw(self, bhs: bytes, data: Sendable = b"") -> None:
        """Queue a PDU without an AHS, given as an encoded BHS and a data segment. Adds padding and digests."""
        if self.header_digest:
            bhs += self._header_crc(bhs)
        self._buffers.append(bhs)
        if data:
            self._buffers.append(data)
            if self.data_digest:
                assert not isinstance(data, FileRange)  # a digest needs the data in memory
                pad = PADS[len(data) & 3]
                self._buffers.append(pad + self._data_crc(data, pad))
            elif len(data) & 3:
                self._buffers.append(PADS[len(data) & 3])
        self.queued_bytes += len(bhs) + len(data)

    def send_many(self, buffers: Sequence[Buffer], *, has_data: bool) -> None:
        """Queue PDUs like :meth:`send_raw`. With ``has_data``, each BHS is followed by a segment of whole blocks."""
        if self.header_digest or self.data_digest:
            for index in range(0, len(buffers), 1 + has_data):
                self.send_raw(bytes(buffers[index]), buffers[index + 1] if has_data else b"")
        else:
            self._buffers += buffers if has_data else (b"".join(buffers),)
            self.queued_bytes += sum(map(len, buffers))

    @contextmanager
    def falsifying(self, digest: str) -> Iterator[None]:
        """Make :meth:`send_raw` send wrong digests of this kind, "header" or "data", within the block."""
        self._header_crc = _wrong_crc32c if digest == "header" else crc32c
        self._data_crc = _wrong_crc32c if digest == "data" else crc32c
        try:
            yield
        finally:
            self._header_crc = self._data_crc = crc32c

    def take(self) -> list[Sendable]:
        buffers = self._buffers
        self._buffers = []
        self.queued_bytes = 0
        return buffers
