"""Exchange of generation numbers between the arrays, to detect rollback (``storage_model.pair.generation``). [C]

While requests flow, each array may come to depend on data that its peer has persisted. The sender of the requests
therefore increments its generation number a few times per second and has the peer do the same. Incrementing on every
flush would double the cost of a flush.
"""

import logging
from asyncio import Lock, create_task
from collections.abc import Awaitable, Callable
from typing import Protocol

from storage_model.pair.generation import Generation
from storage_model.pair.timeouts import GENERATION_INTERVAL_SECONDS
from storage_model.protocol.hello_frames import Hello
from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.volume import VolumeError
from target.runtime.background_tasks import BackgroundTasks

log = logging.getLogger("pairvol.pair")


class GenerationStore(Protocol):
    """Persistent storage for the generation numbers that an array shares with a peer."""

    def load_generation(self, peer_serial: str) -> Generation:
        """Load the stored generation numbers. Called at startup, before the array serves I/O."""
        ...

    async def save_generation(self, peer_serial: str, generation: Generation) -> None:
        """Store the generation numbers durably before returning. Raises MediumFailure."""
        ...


class GenerationLink(Protocol):
    """The part of the replication link that ``GenerationExchange`` needs."""

    def next_request_id(self) -> int:
        """Allocate a request ID without sending a request, to detect whether the link is idle.

        Two calls return consecutive IDs only if no request was sent in between.
        """
        ...

    def send(self, frame: Frame) -> None:
        """Send a notification to the peer, or drop it if the link is down."""
        ...


class GenerationExchange:
    """The task that advances, persists and announces generation numbers while the link is up.

    ``generation`` holds the persisted numbers. ``serials`` is (local, peer), and ``sleep`` takes seconds.
    """

    def __init__(
        self,
        store: GenerationStore,
        serials: tuple[str, str],
        link: GenerationLink,
        sleep: Callable[[float], Awaitable[None]],
    ) -> None:
        self._store = store
        self._serial, self._peer_serial = serials
        self._link = link
        self._sleep = sleep
        self._tasks = BackgroundTasks("generation numbers")
        self._save_lock = Lock()
        self._peer_at_connect: Generation | None = None  # from the peer's HELLO; None while the link is down
        self._peer_latest = 0
        self._is_advance_queued = False
        self.generation = store.load_generation(self._peer_serial)

    def detect_rollback(self, hello: Hello) -> frozenset[str]:
        """Return the serial numbers of the arrays (this one, the peer, both or none) that were rolled back.

        An array was rolled back if its generation number is lower than the one that its peer remembers for it.
        ``hello`` carries the peer's numbers.
        """
        own, peer = self.generation.detect_rollback(hello.generation)
        return frozenset(({self._serial} if own else set()) | ({self._peer_serial} if peer else set()))

    def reset_peer(self) -> None:
        """Discard the peer's generation number, because the peer was replaced by a different array."""
        self.generation = Generation(self.generation.own)
        self._peer_latest = 0

    def on_link_up(self, hello: Hello) -> None:
        """Start advancing the generation number, because the arrays depend on each other's state from now on."""
        self._peer_at_connect = hello.generation
        self._peer_latest = hello.generation.own
        self._tasks.add(create_task(self._advance_while_active(hello.generation)))

    def on_link_down(self) -> None:
        """Stop advancing the generation number until the link is up again."""
        self._peer_at_connect = None

    async def stop(self) -> None:
        """Stop the background task."""
        await self._tasks.stop()

    async def _advance_while_active(self, peer: Generation) -> None:
        needs_advance = True
        while self._peer_at_connect is peer:
            if needs_advance:
                needs_advance = not await self._advance(request_peer_advance=True)
            elif self._peer_latest > self.generation.peer:
                async with self._save_lock:  # otherwise this could overwrite a newer number that was already announced
                    await self._save(Generation(self.generation.own, self._peer_latest))

            # A gap between the two IDs shows that a request was sent during the sleep.
            before = self._link.next_request_id()
            await self._sleep(GENERATION_INTERVAL_SECONDS)
            needs_advance |= self._link.next_request_id() != before + 1

    async def receive(self, frame: Frame) -> None:
        """Record the peer's GENERATION frame, and advance the local number too if the frame requests it."""
        self._peer_latest = max(self._peer_latest, frame.epoch)
        if frame.flags and not self._is_advance_queued:
            await self._advance(request_peer_advance=False)

    async def _advance(self, *, request_peer_advance: bool) -> bool:
        """Increment, persist and announce the local generation number. Return False if that must be retried."""
        self._is_advance_queued = True
        async with self._save_lock:
            self._is_advance_queued = False
            peer = self._peer_at_connect
            if peer is None:
                return True
            if self._would_hide_rollback(peer):
                return False

            generation = Generation(self.generation.own, max(self.generation.peer, self._peer_latest)).advance(peer)
            saved = await self._save(generation)
            if saved:  # announce only after saving, because an announced number must survive a crash
                self._link.send(Frame(FrameType.GENERATION, epoch=generation.own, flags=int(request_peer_advance)))
            return saved

    def _would_hide_rollback(self, peer: Generation) -> bool:
        """Return True if only this array was rolled back, and the peer may not have recorded that yet.

        The connection may be up at this end only. The peer announces a new number once it has saved the rollback.
        """
        is_rolled_back, is_peer_rolled_back = self.generation.detect_rollback(peer)
        return is_rolled_back and not is_peer_rolled_back and self._peer_latest == peer.own

    async def _save(self, generation: Generation) -> bool:
        try:
            await self._store.save_generation(self._peer_serial, generation)
        except VolumeError as error:
            log.debug("%s", error)  # the save is retried, and SelfFencing reports the failure
            return False
        self.generation = generation
        return True
