"""Generation exchange: the next handshake detects a rolled-back array, and a crash is never mistaken for one."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count

from storage_model.pair.generation import Generation
from storage_model.protocol.hello_frames import Hello
from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.volume import MediumFailure
from target.replication.link.generation_exchange import GenerationExchange

A = "30095"
B = "30096"


class Store:
    """Fake persistent store for the generation numbers of one array."""

    def __init__(self) -> None:
        self.counts = Generation()
        self.fails = False
        self.hold: asyncio.Event | None = None
        """Event that the next save waits for."""

    def load_generation(self, peer_serial: str) -> Generation:
        return self.counts

    async def save_generation(self, peer_serial: str, counts: Generation) -> None:
        hold = self.hold
        self.hold = None
        await (asyncio.sleep(0) if hold is None else hold.wait())
        if self.fails:
            raise MediumFailure("full")
        self.counts = counts


class Side:
    """One array's end of the exchange; releasing ``ticks`` triggers its next periodic check for new requests."""

    def __init__(self, serials: tuple[str, str], store: Store) -> None:
        self.serials = serials
        self.store = store
        self.requests = count()
        self.other: Side
        self.highest_sent = 0
        self.ticks = asyncio.Semaphore(0)
        self.exchange = GenerationExchange(store, serials, self, self._sleep)

    async def _sleep(self, seconds: float) -> None:
        await self.ticks.acquire()

    def next_request_id(self) -> int:
        return next(self.requests)

    def send(self, frame: Frame) -> None:
        self.highest_sent = max(self.highest_sent, frame.epoch)
        task = asyncio.create_task(self.other.exchange.receive(frame))
        task.add_done_callback(lambda done: done.result())

    def hello(self) -> Hello:
        return Hello(*self.serials, (), generation=self.exchange.generation)


async def quiet() -> None:
    for _ in range(30):
        await asyncio.sleep(0)


@asynccontextmanager
async def linked(a_store: Store, b_store: Store) -> AsyncIterator[tuple[Side, Side, frozenset[str]]]:
    """Connect two arrays; yield both and the serial numbers of those detected as rolled back."""
    a = Side((A, B), a_store)
    b = Side((B, A), b_store)
    a.other, b.other = b, a
    found = a.exchange.detect_rollback(b.hello())
    assert found == b.exchange.detect_rollback(a.hello()), "both must see the same"
    hellos = a.hello(), b.hello()
    a.exchange.on_link_up(hellos[1])
    b.exchange.on_link_up(hellos[0])
    await quiet()
    yield a, b, found
    for side in (a, b):
        side.exchange.on_link_down()
        await side.exchange.stop()


async def work(side: Side) -> None:
    """Simulate one request and the periodic check that notices it."""
    next(side.requests)
    side.ticks.release()
    await quiet()


async def test_rollback_to_before_a_connection_is_detected() -> None:
    a = Store()
    b = Store()
    async with linked(a, b):
        pass
    backup = b.counts
    async with linked(a, b) as (_, _, found):
        assert not found
    b.counts = backup
    async with linked(a, b) as (_, _, found):
        assert found == {B}
    async with linked(a, b) as (_, _, found):
        assert not found, "a rollback must be reported only once"


async def test_rollback_to_the_middle_of_a_connection_is_detected() -> None:
    a = Store()
    b = Store()
    async with linked(a, b) as (first, _, _):
        await work(first)
        snapshots = a.counts, b.counts
        await work(first)
        first.ticks.release()
        await quiet()
    for store, snapshot, serial in ((a, snapshots[0], A), (b, snapshots[1], B)):
        present = a.counts, b.counts
        store.counts = snapshot
        async with linked(a, b) as (_, _, found):
            assert found == {serial}
        a.counts, b.counts = present


async def test_rollback_is_detected_again_if_only_the_restored_array_had_connected() -> None:
    a = Store()
    b = Store()
    for _ in range(2):
        async with linked(a, b):
            pass
    b.counts = Generation()

    restored = Side((B, A), b)
    restored.other = Side((A, B), a)
    restored.exchange.on_link_up(restored.other.hello())
    await quiet()
    await work(restored)
    await restored.exchange.stop()

    async with linked(a, b) as (_, _, found):
        assert found == {B}


async def test_restored_array_jumps_past_the_generation_known_to_its_peer() -> None:
    a = Store()
    b = Store()
    for _ in range(5):
        async with linked(a, b):
            pass
    b.counts = Generation()
    async with linked(a, b):
        pass
    assert b.counts.own > 5


async def test_idle_link_does_not_advance_the_generation() -> None:
    a = Store()
    b = Store()
    async with linked(a, b) as (first, second, _):
        for side in (first, second):
            side.ticks.release()
        await quiet()
        before = a.counts, b.counts
        for side in (first, second) * 3:
            side.ticks.release()
            await quiet()
        assert (a.counts, b.counts) == before


async def test_generation_that_cannot_be_saved_is_not_sent() -> None:
    a = Store()
    b = Store()
    async with linked(a, b) as (first, _, _):
        a.fails = True
        known = b.counts.peer
        await work(first)
        assert b.counts.peer <= a.counts.own and b.counts.peer == known
        a.fails = False
        first.ticks.release()  # the save is retried without a new request
        await quiet()
        assert a.counts.own > known
    async with linked(a, b) as (_, _, found):
        assert not found


async def test_slow_save_does_not_overwrite_a_newer_generation() -> None:
    """Otherwise the next handshake would wrongly detect a rollback."""
    a = Store()
    b = Store()
    async with linked(a, b) as (_, second, _):
        second.ticks.release()
        await quiet()
        await second.exchange.receive(Frame(FrameType.GENERATION, epoch=100))
        b.hold = slow = asyncio.Event()
        second.ticks.release()
        await quiet()
        assert b.hold is None, "the received generation is being saved"
        asked = asyncio.create_task(second.exchange.receive(Frame(FrameType.GENERATION, epoch=101, flags=1)))
        await quiet()
        slow.set()
        await asked
        await quiet()
        assert b.counts.own == second.exchange.generation.own == second.highest_sent


async def test_replaced_peer_is_not_detected_as_rolled_back() -> None:
    a = Store()
    b = Store()
    async with linked(a, b) as (first, _, _):
        first.exchange.reset_peer()
        assert not first.exchange.detect_rollback(Hello(B, A, (), generation=Generation()))


def test_hello_carries_the_generation() -> None:
    hello = Hello(B, A, (), generation=Generation(3, 4))
    assert Hello.decode(hello.to_frame().payload) == hello


async def test_advance_requested_during_a_save_is_not_dropped() -> None:
    """If the link then stays idle, a backup from before the request would otherwise pass as current."""
    a = Store()
    b = Store()
    async with linked(a, b) as (first, second, _):
        await work(first)
        b.hold = saved = asyncio.Event()
        second.exchange.generation = Generation(b.counts.own)  # so that the next check saves the peer's number
        second.ticks.release()
        await quiet()
        assert b.hold is None, "a save must be in flight"
        before = b.counts.own
        await work(first)
        saved.set()
        await quiet()
        assert b.counts.own > before
