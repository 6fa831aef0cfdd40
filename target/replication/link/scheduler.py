"""Admission of bulk data to the replication link, by start-time fair queueing over the send window. [C]

Frames are never reordered, because a FLUSH, a STATE or a PROPOSE must follow the writes before it. Instead, bulk data
waits here, before it enters a write gate or takes a replica's range lock. Control frames are not admitted at all, so
they wait only for the short queue that the send window allows, and a pair change has few writes to drain.

Each pair has one queue per :class:`Traffic` class. All queues that have data waiting get equal shares of the link.
"""

from asyncio import Event
from enum import Enum, auto
from heapq import heappop, heappush

from target.replication.link.send_window import SendWindow


class Traffic(Enum):
    """The origin of bulk data."""

    LOCAL_HOSTS = auto()
    PEER_HOSTS = auto()
    """Data that results from commands that the peer has forwarded."""
    COPY = auto()


class _Queue:
    """The waiting transfers of one pair and traffic class, oldest first. Bounded by the LU's task set."""

    def __init__(self) -> None:
        self.waiting: list[tuple[int, Transfer]] = []
        self.virtual_time = 0
        """The number of bytes admitted, including those that the queue would have got while it was empty."""


class LinkScheduler:
    """The queues of all pairs for this array's direction of the link. It admits everything while the link is down."""

    def __init__(self) -> None:
        self._window: SendWindow | None = None
        self._queues: dict[tuple[str, Traffic], _Queue] = {}
        self._virtual_time = 0
        self._tickets = 0
        self._waiting_count = 0
        self._admitted_bytes = 0  # of the transfers that have not ended
        self._unsent_bytes = 0  # admitted, but still waiting for a lock or for the local disk

    def try_admit(self, length_bytes: int) -> bool:
        """Admit data that the caller sends at once, as one frame. Return False if it must use :meth:`transfer`."""
        window = self._window
        if window is None:
            return True
        if self._waiting_count or self._unsent_bytes >= window.free_bytes or length_bytes > window.piece_bytes:
            return False
        self._unsent_bytes += length_bytes
        return True

    def cancel_admission(self, length_bytes: int) -> None:
        """Undo a successful :meth:`try_admit`, because the data will not be sent."""
        self.on_sent(length_bytes)

    def transfer(self, pair: str, traffic: Traffic) -> Transfer:
        """Return a context manager for the bulk data of one operation of the pair named ``pair``."""
        return Transfer(self, (pair, traffic))

    def get_round_trip(self) -> float:
        """Return the least round trip of the link in seconds, or 0 if it is unknown."""
        return 0.0 if self._window is None else self._window.least_round_trip.seconds

    # Link events

    def set_window(self, window: SendWindow | None) -> None:
        """Use the send window of a new connection, or none after a link loss."""
        self._window = window
        self._unsent_bytes = 0
        self.admit_waiting()

    def on_sent(self, length_bytes: int) -> None:
        """Record that a frame with this much payload was sent, and so now counts against the send window."""
        self._unsent_bytes = self._unsent_bytes - length_bytes if self._unsent_bytes > length_bytes else 0

    def expire_unsent(self) -> None:
        """Stop reserving the link for admitted data that is still unsent, so that a stalled disk blocks no other."""
        self._unsent_bytes = 0
        self.admit_waiting()

    def admit_waiting(self) -> None:
        """Admit waiting transfers while the send window has space, always from the queue that has had the least."""
        window = self._window
        while self._waiting_count and (window is None or self._unsent_bytes < window.free_bytes):
            queue = min((each for each in self._queues.values() if each.waiting), key=lambda each: each.virtual_time)
            _, transfer = heappop(queue.waiting)
            self._waiting_count -= 1
            self._grant(transfer)
            self._virtual_time = queue.virtual_time
            queue.virtual_time += transfer.length_bytes
            transfer.admitted.set()
        if not self._waiting_count:
            self._queues.clear()

    # Called by Transfer

    def enqueue(self, transfer: Transfer) -> None:
        """Admit ``transfer`` at once, or add it to its queue. A transfer keeps its place for all of its pieces."""
        window = self._window
        if window is None or (not self._waiting_count and self._unsent_bytes < window.free_bytes):
            self._grant(transfer)
            transfer.admitted.set()
            return

        if not transfer.ticket:
            transfer.ticket = self._tickets = self._tickets + 1
        queue = self._queues.setdefault(transfer.key, _Queue())
        queue.virtual_time = max(queue.virtual_time, self._virtual_time)
        heappush(queue.waiting, (transfer.ticket, transfer))
        self._waiting_count += 1

    def withdraw(self, transfer: Transfer) -> None:
        """Remove ``transfer`` from its queue or, if it was admitted, end its reservation."""
        if not transfer.admitted.is_set():
            waiting = self._queues[transfer.key].waiting
            waiting.remove((transfer.ticket, transfer))
            waiting.sort()
            self._waiting_count -= 1
            transfer.admitted.set()
        elif transfer.reserved_bytes:
            self._admitted_bytes -= transfer.reserved_bytes
            self._unsent_bytes = min(self._unsent_bytes, self._admitted_bytes)
            transfer.reserved_bytes = 0

    def _grant(self, transfer: Transfer) -> None:
        if self._window is not None:
            if transfer.is_divisible:
                transfer.length_bytes = min(transfer.length_bytes, self._window.piece_bytes)
            transfer.reserved_bytes = transfer.length_bytes
            self._admitted_bytes += transfer.length_bytes
            self._unsent_bytes += transfer.length_bytes


class Transfer:
    """The bulk data of one operation, admitted piece by piece. Only the scheduler uses the attributes."""

    def __init__(self, scheduler: LinkScheduler, key: tuple[str, Traffic]) -> None:
        self._scheduler = scheduler
        self.key = key
        self.ticket = 0
        self.length_bytes = self.reserved_bytes = 0
        self.is_divisible = False
        self.admitted = Event()
        self.admitted.set()

    def __enter__(self) -> Transfer:
        return self

    def __exit__(self, *_: object) -> None:
        self.cancel()

    async def admit(self, length_bytes: int, *, is_divisible: bool = False) -> int:
        """Wait until the next piece may be sent, and return its length. The previous piece must have been sent.

        The piece has ``length_bytes``. With ``is_divisible`` it may instead have a smaller multiple of 64 KiB.
        """
        scheduler = self._scheduler
        scheduler.withdraw(self)
        self.length_bytes = length_bytes
        self.is_divisible = is_divisible
        self.admitted.clear()
        scheduler.enqueue(self)
        scheduler.admit_waiting()
        await self.admitted.wait()
        return self.length_bytes

    def cancel(self) -> None:
        """End the transfer. A waiting :meth:`admit` returns at once, and its caller must not send the piece."""
        self._scheduler.withdraw(self)
        self._scheduler.admit_waiting()
