"""A PDU reader that parses one PDU at a time during login, when digests may still be switched on.

A target may send its first full-feature PDU in the same TCP segment as the last Login Response. Whether that PDU has a
header digest is known only after the Login Response has been processed.
"""

from collections.abc import Callable, Iterator

from storage_model.standards.iscsi_stream import PduStream, RawPdu
from storage_model.volume import Buffer

_WORD_BYTES = 4


class PduReader:
    """A PduStream wrapper that parses only one PDU at a time during login, when digests may still be switched on.

    While ``in_login`` returns True, received data goes to the stream four bytes at a time; afterwards it goes in bulk.
    Every PDU is a multiple of four bytes long (RFC 7143 §11.1), so no step crosses a PDU boundary.
    """

    def __init__(self, stream: PduStream, in_login: Callable[[], bool]) -> None:
        self.stream = stream
        self._in_login = in_login
        self._fed_bytes = 0

    def receive_data(self, data: Buffer) -> Iterator[RawPdu]:
        """Yield the PDUs that ``data`` completes. The caller must process each PDU before requesting the next."""
        position = 0
        while position < len(data) and self._in_login():
            step = _WORD_BYTES - self._fed_bytes % _WORD_BYTES
            word = bytes(data[position : position + step])
            self._fed_bytes += len(word)
            position += len(word)
            yield from self.stream.receive_data(word)
        if position < len(data):
            yield from self.stream.receive_data(data[position:] if position else data)
