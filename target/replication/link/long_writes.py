"""The limit on a pair's long writes in flight while another volume is in use, or reads await confirmation. [C]

The link scheduler divides only a full link. On any other link, a short write waits behind all the long writes that were
sent before it: in the socket, and in the event loops of both arrays. While a pair *yields*, its long writes are
therefore divided into pieces, and only a window of them is in flight.

The window follows the pair's round trip, as in FAST TCP. It is sized so that a piece takes about three times the least
round trip of a small piece, which is measured periodically, like BBR's ProbeRTT. That round trip includes the disks,
so neither a long link nor a slow disk starves the pair. Each pair has its own window, so a slow disk delays no other.

Yielding is counted in bytes and not in seconds. It therefore outlasts any queue that was there before it began.
"""

from asyncio import Event
from bisect import insort
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from operator import attrgetter
from typing import Final

from target.replication.link.scheduler import Transfer
from target.replication.link.send_window import MAX_WINDOW_BYTES, MIN_WINDOW_BYTES

YIELD_BYTES_PER_COMMAND: Final = 4 << 20
"""The data that a pair writes in pieces for each short command to another volume. A rare command thus costs little."""
MAX_YIELD_BYTES: Final = 16 << 20
"""The data that a pair still writes in pieces after the other volumes have become idle."""
WINDOW_STEP_BYTES: Final = 2 * MIN_WINDOW_BYTES
"""The smallest window, and the unit of larger ones. With smaller pieces, the cost per frame would dominate."""

_ROUND_TRIPS_PER_PIECE: Final = 3
_PROCESSING_SECONDS: Final = 0.001
"""Subtracted from a piece's target time. A very short round trip is CPU time, which a larger window cannot overlap."""
_PROBE_PIECES: Final = 4
"""The number of small pieces that measure the round trip, one at a time. The first may wait behind earlier writes."""
_PROBE_INTERVAL_SECONDS: Final = 10.0
"""All pairs measure at the same multiples of this time. Otherwise each would take the others' queues for distance."""
_MIN_PIECES_BETWEEN_PROBES: Final = 32


@dataclass(slots=True)
class _Piece:
    """A piece that occupies the window. ``sent_at`` is None until the link scheduler has admitted it too."""

    length_bytes: int
    is_probe: bool
    sent_at: float | None = None


class LongWriteWindow:
    """The long writes of one pair that yield. The waiting ones are bounded by the LU's task set.

    ``count_neighbour_commands`` returns the number of short commands to other volumes so far. ``is_replicating``
    returns whether the pair's writes cross the link. ``get_link_round_trip`` returns its least round trip in seconds.
    """

    def __init__(
        self,
        clock: Callable[[], float],
        count_neighbour_commands: Callable[[], int],
        is_replicating: Callable[[], bool],
        get_link_round_trip: Callable[[], float],
    ) -> None:
        self.clock = clock
        self._count_neighbour_commands = count_neighbour_commands
        self._is_replicating = is_replicating
        self._get_link_round_trip = get_link_round_trip

        self._seen_commands = 0  # short commands to other volumes, as of the last check
        self._yield_bytes = 0  # still to be written in pieces
        self._waiting: list[YieldingTransfer] = []  # oldest first
        self._tickets = 0  # numbers the transfers in order of arrival
        self._in_flight_bytes = 0

        # The window's size follows the least round trip, which small pieces (probes) measure periodically.
        self._size_bytes = WINDOW_STEP_BYTES
        self._least_round_trip = inf
        self._probes_left = _PROBE_PIECES
        self._next_probe_at = 0.0
        self._pieces_since_probe = 0

    def must_yield(self) -> bool:
        """Return True if a long write must use :meth:`transfer` now."""
        count = self._count_neighbour_commands()
        earned = (count - self._seen_commands) * YIELD_BYTES_PER_COMMAND
        self._seen_commands = count
        self._yield_bytes = min(self._yield_bytes + earned, MAX_YIELD_BYTES)
        return self._yield_bytes > 0 and self._is_replicating()

    def stop_yielding(self) -> None:
        """Disregard the short commands so far, because no more of their kind will follow."""
        self._seen_commands = self._count_neighbour_commands()
        self._yield_bytes = 0

    def transfer(self, link: Transfer) -> YieldingTransfer:
        """Return a context manager for one long write, whose pieces wait for the window and then for ``link``."""
        self._tickets += 1
        return YieldingTransfer(self, link, self._tickets)

    def on_link_down(self) -> None:
        """Admit the waiting writes, because a tiebreak may hold the pieces in flight. The next route may differ."""
        self._start_probing()
        self.admit_waiting()

    # Called by YieldingTransfer

    def enqueue(self, transfer: YieldingTransfer) -> None:
        """Add ``transfer`` to the queue. It keeps its place for all of its pieces."""
        insort(self._waiting, transfer, key=attrgetter("ticket"))

    def withdraw(self, transfer: YieldingTransfer) -> None:
        """Remove ``transfer`` from the queue or, if it was admitted, remove its piece from the window."""
        if not transfer.admitted.is_set():
            self._waiting.remove(transfer)
            transfer.admitted.set()
        elif transfer.piece is not None:
            self._in_flight_bytes -= transfer.piece.length_bytes
            transfer.piece = None

    def admit_waiting(self) -> None:
        """Admit waiting writes while the window has space, or all of them if the pair no longer yields."""
        while self._waiting:
            transfer = self._waiting[0]
            if self.must_yield():
                transfer.piece = self._take_piece(transfer.length_bytes)
                if transfer.piece is None:
                    return
                transfer.length_bytes = transfer.piece.length_bytes
            del self._waiting[0]
            transfer.admitted.set()

    def on_sent(self, piece: _Piece, length_bytes: int) -> None:
        """Record that the link scheduler has admitted ``length_bytes`` of ``piece``, which may be less than all."""
        self._in_flight_bytes -= piece.length_bytes - length_bytes
        self._yield_bytes = max(0, self._yield_bytes - length_bytes)
        piece.length_bytes = length_bytes
        piece.sent_at = self.clock()

    def on_written(self, piece: _Piece) -> None:
        """Adjust the window to the round trip of ``piece``, which both replicas have now."""
        if piece.sent_at is None or not self._is_replicating():
            return

        now = self.clock()
        # A piece that is left to the resync ends without crossing the link, and must not make the link look short.
        round_trip = max(now - piece.sent_at, self._get_link_round_trip(), 1e-6)
        self._least_round_trip = min(self._least_round_trip, round_trip)

        if piece.is_probe:
            self._probes_left -= 1
            self._next_probe_at = (now // _PROBE_INTERVAL_SECONDS + 1) * _PROBE_INTERVAL_SECONDS
        elif not self._probes_left:
            self._resize(piece.length_bytes, round_trip)
            self._pieces_since_probe += 1
            if now >= self._next_probe_at and self._pieces_since_probe >= _MIN_PIECES_BETWEEN_PROBES:
                self._start_probing()

    def _take_piece(self, length_bytes: int) -> _Piece | None:
        """Return the next piece of a write, or None if the window is full. It may overdraw it by less than a step."""
        is_probe = self._probes_left > 0
        size_bytes = MIN_WINDOW_BYTES if is_probe else self._size_bytes // WINDOW_STEP_BYTES * WINDOW_STEP_BYTES
        if self._in_flight_bytes >= size_bytes or (is_probe and self._in_flight_bytes):
            return None
        free_bytes = size_bytes - self._in_flight_bytes // WINDOW_STEP_BYTES * WINDOW_STEP_BYTES
        piece = _Piece(min(length_bytes, free_bytes), is_probe)
        self._in_flight_bytes += piece.length_bytes
        return piece

    def _resize(self, length_bytes: int, round_trip: float) -> None:
        """Scale the part of the window that one piece has used. A window that is half unused does not grow."""
        target = _ROUND_TRIPS_PER_PIECE * self._least_round_trip - _PROCESSING_SECONDS
        max_factor = 2 if 2 * self._in_flight_bytes > self._size_bytes else 1
        factor = min(max(target / round_trip, 0), max_factor)
        size_bytes = self._size_bytes + int((factor - 1) * length_bytes)
        self._size_bytes = min(max(size_bytes, WINDOW_STEP_BYTES), MAX_WINDOW_BYTES)

    def _start_probing(self) -> None:
        self._probes_left = _PROBE_PIECES
        self._pieces_since_probe = 0
        self._least_round_trip = inf


class YieldingTransfer:
    """One long write, admitted piece by piece like a :class:`Transfer`. Only the window uses the attributes.

    A piece occupies the window until the next :meth:`admit` or the end of the ``with`` block, so the caller must wait
    for its outcome first.
    """

    def __init__(self, window: LongWriteWindow, link: Transfer, ticket: int) -> None:
        self._window = window
        self._link = link
        self._is_cancelled = False
        self.ticket = ticket
        self.length_bytes = 0
        self.piece: _Piece | None = None
        self.admitted = Event()
        self.admitted.set()

    def __enter__(self) -> YieldingTransfer:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is None and self.piece is not None:
            self._window.on_written(self.piece)
        self.cancel()

    async def admit(self, length_bytes: int, *, is_divisible: bool = False) -> int:
        """Wait until the next piece may be sent, and return its length: ``length_bytes``, or a multiple of 64 KiB."""
        assert is_divisible  # the parameter exists to match Transfer.admit
        window = self._window

        # The caller has completed the previous piece, if any. Record its round trip and free its part of the window.
        if self.piece is not None:
            window.on_written(self.piece)
        window.withdraw(self)

        # Wait for space in the pair's window, which may set self.piece and reduce self.length_bytes.
        self.length_bytes = length_bytes
        self.admitted.clear()
        window.enqueue(self)
        window.admit_waiting()
        await self.admitted.wait()
        if self._is_cancelled:
            return self.length_bytes

        # Then wait for the link, which all pairs share. It may shorten the piece again.
        length_bytes = await self._link.admit(self.length_bytes, is_divisible=True)
        if self.piece is not None:
            window.on_sent(self.piece, length_bytes)
        return length_bytes

    def cancel(self) -> None:
        """End the transfer. A waiting :meth:`admit` returns at once, and its caller must not send the piece."""
        self._is_cancelled = True
        self._link.cancel()
        self._window.withdraw(self)
        self._window.admit_waiting()
