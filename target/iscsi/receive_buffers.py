"""The buffers into which the connections of a portal receive their PDUs."""

from typing import Final

from storage_model.standards.iscsi_codes import BHS_LENGTH

BUFFER_BYTES: Final = BHS_LENGTH + (256 << 10)
"""The size of a receive buffer: one BHS and 256 KiB of immediate data. Digests reduce the data that fits."""
_MAX_SHORT_PDU_BYTES: Final = 8 << 10
_RECEIVE_BYTES: Final = 32 * (BHS_LENGTH + 4096) + (4 << 10)
"""The default receive size, for 32 writes of 4 KiB. For long writes it is rounded down to whole PDUs, at least one."""
_MAX_SPARE_BUFFERS: Final = 4


class ReceiveBuffers:
    """The receive buffer pool of one portal. A connection that never logs in takes no buffer from it."""

    def __init__(self) -> None:
        self._spare: list[memoryview] = []
        self.shared = _new_buffer()

    def take(self) -> memoryview:
        """Hand the shared receive buffer to the caller for private use, and install another as the shared one."""
        taken = self.shared
        self.shared = self._spare.pop() if self._spare else _new_buffer()
        return taken

    def release(self, buffer: memoryview) -> None:
        """Return a buffer to the pool. Its contents stay valid until the current event-loop callback returns."""
        if len(buffer) == BUFFER_BYTES and len(self._spare) < _MAX_SPARE_BUFFERS:
            self._spare.append(buffer)

    def replace_all(self) -> None:
        """Replace all buffers, because a callback that is stalled on disk I/O may still read the old ones."""
        self._spare.clear()
        self.shared = _new_buffer()


def _new_buffer() -> memoryview:
    return memoryview(bytearray(BUFFER_BYTES))


class ConnectionBuffer:
    """One connection's receive state: the incomplete PDU, if any, and the size of the next receive.

    Only an incomplete fast-path command must be retained. A short one is copied aside and prepended to the next
    receive. A long one gets a private buffer, into which its remainder is received.
    """

    def __init__(self, buffers: ReceiveBuffers) -> None:
        self._buffers = buffers
        self._receive_bytes = _RECEIVE_BYTES
        self._short_partial = b""  # the start of an incomplete short PDU
        self._long_partial: memoryview | None = None  # private buffer of an incomplete long PDU
        self._filled_bytes = self._pdu_bytes = 0

    def get_buffer(self) -> memoryview:
        """Return the buffer into which the next bytes must be received."""
        if self._long_partial is not None:
            return self._long_partial[self._filled_bytes : self._pdu_bytes]
        buffer = self._buffers.shared[: self._receive_bytes]
        partial = self._short_partial
        if not partial:
            return buffer
        buffer[: len(partial)] = partial
        return buffer[len(partial) :]

    def commit(self, count: int) -> memoryview | None:
        """Record ``count`` received bytes and return the data to process, or None if a long PDU is still incomplete."""
        if self._long_partial is None:
            partial = self._short_partial
            self._short_partial = b""
            return self._buffers.shared[: len(partial) + count]

        self._filled_bytes += count
        if self._filled_bytes < self._pdu_bytes:
            return None

        private = self._long_partial
        self._long_partial = None
        self._buffers.release(private)
        return private[: self._pdu_bytes]

    def save_partial(self, beginning: memoryview, pdu_bytes: int) -> None:
        """Keep ``beginning``, the received part of an incomplete PDU, until the rest arrives.

        ``pdu_bytes`` is the length of the whole PDU.
        """
        if pdu_bytes <= _MAX_SHORT_PDU_BYTES:
            self._short_partial = bytes(beginning)
            self._receive_bytes = _RECEIVE_BYTES
            return

        private = self._buffers.take() if pdu_bytes > BUFFER_BYTES // 2 else memoryview(bytearray(pdu_bytes))
        self._long_partial = private
        self._filled_bytes = len(beginning)
        self._pdu_bytes = pdu_bytes
        self._long_partial[: self._filled_bytes] = beginning

        # If more PDUs of this length follow, the next receive ends at a PDU boundary.
        self._receive_bytes = max(_RECEIVE_BYTES // pdu_bytes, 1) * pdu_bytes
