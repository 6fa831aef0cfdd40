"""What the two arrays tell each other of their state counts (``storage_model.pair.generation``). [C]

While one of them sends requests, each may come to rely on what the other has made durable. So the sender counts on, and
has the other one do so, a few times a second: not with every flush, which would cost as much again.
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
    """Keeps the counts that an array shares with another one."""

    def load_generation(self, peer_serial: str) -> Generation:
        """Before the array serves."""
        ...

    async def save_generation(self, peer_serial: str, counts: Generation) -> None:
        """Durable on return; raises MediumFailure."""
        ...


class GenerationLink(Protocol):
    """The way to the other array."""

    def next_request_id(self) -> int:
        """One more than the number before, if no request was sent in between."""
        ...

    def send(self, frame: Frame) -> None:
        """See ``ReplicationLink``."""
        ...


class GenerationExchange:
    """``counts`` are durable; ``sleep`` waits for so many seconds."""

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
        self._tasks = BackgroundTasks("state counts")
        self._save_lock = Lock()
        self._peer_at_connect: Generation | None = None  # as it was when the link opened; None: no link
        self._peer_latest = 0
        self.generation = store.load_generation(self._peer_serial)
        self.pending_save: Generation | None = None
        """What is being made durable at this moment; an array that is at work counts on four times a second."""

    def detect_rollback(self, hello: Hello) -> frozenset[str]:
        """The serial numbers of the arrays that have an earlier state than they had."""
        own, other = self.generation.detect_rollback(hello.generation)
        return frozenset(({self._serial} if own else set()) | ({self._peer_serial} if other else set()))

    def reset_peer(self) -> None:
        """It is another array than the one that was met before: what that one has told means nothing."""
        self.generation, self._peer_latest = Generation(self.generation.own), 0

    def on_link_up(self, hello: Hello) -> None:
        """The pairs meet: from here on both arrays rely on each other."""
        self._peer_at_connect = hello.generation
        self._peer_latest = hello.generation.own
        self._tasks.add(create_task(self._advance_while_active(hello.generation)))

    def on_link_down(self) -> None:
        """Nothing is relied on any more."""
        self._peer_at_connect = None

    async def stop(self) -> None:
        """End what is under way."""
        await self._tasks.stop()

    async def _advance_while_active(self, other: Generation) -> None:
        relied = True
        while self._peer_at_connect is other:
            if relied:
                relied = not await self._advance(asks=True)
            elif self._peer_latest > self.generation.peer:
                async with self._save_lock:  # else a count that was told meanwhile would be taken back
                    await self._save(Generation(self.generation.own, self._peer_latest))
            before = self._link.next_request_id()
            await self._sleep(GENERATION_INTERVAL_SECONDS)
            relied |= self._link.next_request_id() != before + 1

    async def receive(self, frame: Frame) -> None:
        """The other array has counted on."""
        self._peer_latest = max(self._peer_latest, frame.epoch)
        if frame.flags and not self._save_lock.locked():
            await self._advance(asks=False)

    async def _advance(self, *, asks: bool) -> bool:
        """False if it has to be tried again."""
        async with self._save_lock:
            other = self._peer_at_connect
            if other is None:
                return True
            counts = Generation(self.generation.own, max(self.generation.peer, self._peer_latest)).advance(other)
            saved = await self._save(counts)
            if saved:  # not before: a count that was told must not be lost
                self._link.send(Frame(FrameType.GENERATION, epoch=counts.own, flags=int(asks)))
            return saved

    async def _save(self, counts: Generation) -> bool:
        self.pending_save = counts
        try:
            await self._store.save_generation(self._peer_serial, counts)
        except VolumeError as error:
            log.debug("%s", error)  # it is tried again, and whatever needs the same medium says more
            return False
        finally:
            self.pending_save = None
        self.generation = counts
        return True
