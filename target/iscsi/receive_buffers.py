"""Where connections receive: in one buffer, which all share, since most of what arrives is dealt with at once. [C]

Of a plain command that is not whole yet the beginning is kept: a short one is copied, and goes before what comes next;
the rest of a long one comes to where its beginning is, and others get another buffer meanwhile.
"""

from typing import Final

from storage_model.standards.iscsi_codes import BHS_LENGTH

BUFFER_BYTES: Final = BHS_LENGTH + (256 << 10)
"""A write of FirstBurstLength. With digests only shorter ones are awaited."""
_MAX_SHORT_PDU_BYTES: Final = 8 << 10
_RECEIVE_BYTES: Final = 128 << 10
"""What is asked for at a time; where long writes come, as many whole ones as fit in, and one at least."""
_MAX_SPARE_BUFFERS: Final = 4


class ReceiveBuffers:
    """Of one portal. A connection that never logs in costs none."""

    def __init__(self) -> None:
        self._spare: list[memoryview] = []
        self.shared = _new_buffer()

    def take(self) -> memoryview:
        """The shared one; there is another from now on."""
        taken, self.shared = self.shared, self._spare.pop() if self._spare else _new_buffer()
        return taken

    def release(self, buffer: memoryview) -> None:
        """What is in it may still be looked at in this callback."""
        if len(buffer) == BUFFER_BYTES and len(self._spare) < _MAX_SPARE_BUFFERS:
            self._spare.append(buffer)

    def replace_all(self) -> None:
        """A disk holds up a callback, which may still look at any of them."""
        self._spare.clear()
        self.shared = _new_buffer()


def _new_buffer() -> memoryview:
    return memoryview(bytearray(BUFFER_BYTES))


class ConnectionBuffer:
    """Of one connection."""

    def __init__(self, buffers: ReceiveBuffers) -> None:
        self._buffers = buffers
        self._receive_bytes = _RECEIVE_BYTES
        self._short_partial = b""  # the beginning of a short command
        self._long_partial: memoryview | None = None  # where a long one is, of which so much has come, and so much will
        self._filled_bytes = self._pdu_bytes = 0

    def get_buffer(self) -> memoryview:
        """For the next bytes."""
        if self._long_partial is not None:
            return self._long_partial[self._filled_bytes : self._pdu_bytes]
        buffer, kept = self._buffers.shared[: self._receive_bytes], self._short_partial
        if not kept:
            return buffer
        buffer[: len(kept)] = kept
        return buffer[len(kept) :]

    def commit(self, count: int) -> memoryview | None:
        """What there is to be looked at, after so many bytes have come; None: the rest of a long write is missing."""
        if self._long_partial is None:
            kept, self._short_partial = self._short_partial, b""
            return self._buffers.shared[: len(kept) + count]
        self._filled_bytes += count
        if self._filled_bytes < self._pdu_bytes:
            return None
        own, self._long_partial = self._long_partial, None
        self._buffers.release(own)
        return own[: self._pdu_bytes]

    def save_partial(self, beginning: memoryview, whole: int) -> None:
        """Of a command that has ``whole`` bytes; the last of what :meth:`received` has answered."""
        if whole <= _MAX_SHORT_PDU_BYTES:
            self._short_partial, self._receive_bytes = bytes(beginning), _RECEIVE_BYTES
            return
        own = self._buffers.take() if whole > BUFFER_BYTES // 2 else memoryview(bytearray(whole))
        self._long_partial, self._filled_bytes, self._pdu_bytes = own, len(beginning), whole
        self._long_partial[: self._filled_bytes] = beginning
        self._receive_bytes = max(_RECEIVE_BYTES // whole, 1) * whole
