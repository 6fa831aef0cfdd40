"""The in-memory buffers of READ BUFFER and WRITE BUFFER, which hold no volume data (SPC-4 6.18, 6.49)."""

from storage_model.nexus import ITNexus

DATA_BUFFER_BYTES = 64 << 10
ECHO_BUFFER_BYTES = 4096
MAX_ECHO_BUFFERS = 64
"""Maximum number of echo buffers per logical unit. A further nexus evicts the oldest buffer."""


class DiagnosticBuffers:
    """The data buffer of one logical unit, allocated on the first write, and one echo buffer per I_T nexus."""

    __slots__ = ("_data", "_echoes", "_overwritten")

    def __init__(self) -> None:
        self._data = bytearray()
        self._echoes: dict[ITNexus, bytes] = {}
        self._overwritten: dict[ITNexus, None] = {}

    def write_data(self, offset: int, data: bytes) -> None:
        """Write to the data buffer. ``offset + len(data)`` must not exceed ``DATA_BUFFER_BYTES``."""
        if not self._data:
            self._data = bytearray(DATA_BUFFER_BYTES)
        self._data[offset : offset + len(data)] = data

    def read_data(self, offset: int, length: int) -> bytes:
        """Read from the data buffer, at most to its end. Bytes that were never written are zero.

        Both arguments are in bytes.
        """
        length = min(length, DATA_BUFFER_BYTES - offset)
        return bytes(self._data[offset : offset + length]) if self._data else bytes(length)

    def write_echo(self, nexus: ITNexus, data: bytes) -> None:
        """Replace the echo buffer of the nexus. ``data`` must not be longer than ``ECHO_BUFFER_BYTES``."""
        self._overwritten.pop(nexus, None)
        if nexus not in self._echoes and len(self._echoes) >= MAX_ECHO_BUFFERS:
            oldest = next(iter(self._echoes))
            del self._echoes[oldest]
            self._overwritten[oldest] = None
            if len(self._overwritten) > MAX_ECHO_BUFFERS:
                del self._overwritten[next(iter(self._overwritten))]
        self._echoes[nexus] = data

    def read_echo(self, nexus: ITNexus) -> bytes | None:
        """Return the echo buffer of the nexus, or None if it was never written or has been evicted."""
        return self._echoes.get(nexus)

    def take_overwritten_flag(self, nexus: ITNexus) -> bool:
        """Return whether the echo buffer of the nexus was evicted, and clear that flag."""
        if nexus not in self._overwritten:
            return False
        del self._overwritten[nexus]
        return True

    def remove_nexus(self, nexus: ITNexus) -> None:
        """Discard the echo buffer of a lost nexus."""
        self._echoes.pop(nexus, None)
        self._overwritten.pop(nexus, None)
