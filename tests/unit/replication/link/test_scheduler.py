"""The link scheduler and its send window, on a simulated link with a limited rate, under virtual time."""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import pytest

from target.replication.link.long_writes import LongWriteWindow
from target.replication.link.scheduler import LinkScheduler, Traffic
from target.replication.link.send_window import MIN_WINDOW_BYTES, TARGET_DELAY_SECONDS, SendWindow
from tests.campaigns.simulation.event_loop import VirtualLoop

pytestmark = pytest.mark.sample("one case")

KIB = 1 << 10
MIB = 1 << 20
PEER_CLOCK_OFFSET = -12345.0


class Direction:
    """One direction of a link with an unlimited buffer. It drives the scheduler as ``LinkConnection`` does."""

    def __init__(self, rate: float, latency: float) -> None:
        self.rate = rate
        self.latency = latency
        self.back: Direction = self
        self.scheduler = LinkScheduler()
        self.window = SendWindow()
        self.delivered: Counter[tuple[str, Traffic]] = Counter()
        self.longest_queue_seconds = 0.0
        self.long_writes: dict[str, LongWriteWindow] = {}
        self.disk_seconds: dict[str, float] = {}
        self._loop = asyncio.get_running_loop()
        self._busy_until = 0.0
        self._tasks: list[asyncio.Task[None]] = []

    def connect(self, back: Direction) -> None:
        self.back = back
        self._probe()
        self.scheduler.set_window(self.window)
        self._housekeeping()

    def _housekeeping(self) -> None:
        if self.window.decay():
            self._probe()
        self.scheduler.expire_unsent()
        self._loop.call_later(0.5, self._housekeeping)

    def carry(self, length_bytes: int, on_arrival: Callable[[], object]) -> None:
        now = self._loop.time()
        self._busy_until = max(self._busy_until, now) + length_bytes / self.rate
        self.longest_queue_seconds = max(self.longest_queue_seconds, self._busy_until - now)
        self._loop.call_at(self._busy_until + self.latency, on_arrival)

    def _probe(self, *, is_leading: bool = False) -> None:
        def on_answer(arrived_at: float) -> None:
            if self.window.on_probe_answered(arrived_at, self._loop.time()):
                self._probe()
            self.scheduler.admit_waiting()

        def on_arrival() -> None:
            self.back.carry(0, partial(on_answer, self._loop.time() + PEER_CLOCK_OFFSET))

        self.window.on_probe_sent(self._loop.time(), is_leading=is_leading)
        self.carry(0, on_arrival)

    async def write(self, pair: str, traffic: Traffic, length_bytes: int) -> None:
        link = self.scheduler.transfer(pair, traffic)
        window = self.long_writes.get(pair)
        with window.transfer(link) if window is not None and window.must_yield() else link as transfer:
            while length_bytes:
                piece = await transfer.admit(length_bytes, is_divisible=True)
                acknowledged = asyncio.Event()
                if piece >= MIN_WINDOW_BYTES and self.window.needs_leading_probe(piece):
                    self._probe(is_leading=True)
                self.carry(piece, partial(self.back.carry, 0, acknowledged.set))
                self.scheduler.on_sent(piece)
                if self.window.on_sent(piece):
                    self._probe()
                await acknowledged.wait()
                await asyncio.sleep(self.disk_seconds.get(pair, 0))
                self.delivered[pair, traffic] += piece
                length_bytes -= piece

    def load_beside_neighbour(self, pair: str, depth: int, commands_per_second: float) -> None:
        """Keep ``depth`` long writes in flight, while another volume receives short commands."""
        clock = self._loop.time
        self.long_writes[pair] = LongWriteWindow(
            clock, lambda: int(clock() * commands_per_second), lambda: True, self.scheduler.get_round_trip
        )
        self.load(pair, Traffic.LOCAL_HOSTS, depth, MIB)

    def load(self, pair: str, traffic: Traffic, depth: int, length_bytes: int) -> None:
        """Keep ``depth`` writes in flight."""

        async def write_forever() -> None:
            while True:
                await self.write(pair, traffic, length_bytes)

        self._tasks += [asyncio.create_task(write_forever()) for _ in range(depth)]

    async def measure(self, seconds: float) -> dict[tuple[str, Traffic], float]:
        """Return the fraction of the link that each queue gets during ``seconds``."""
        self.delivered.clear()
        self.longest_queue_seconds = 0.0
        await asyncio.sleep(seconds)
        return {key: count / seconds / self.rate for key, count in self.delivered.items()}


def make_link(rate: float, latency: float) -> tuple[Direction, Direction]:
    out = Direction(rate, latency)
    back = Direction(rate, latency)
    out.connect(back)
    back.connect(out)
    return out, back


def run(test: Coroutine[Any, Any, None]) -> None:
    with asyncio.Runner(loop_factory=lambda: VirtualLoop(print, print)) as runner:
        runner.run(test)


@pytest.mark.parametrize("rate", [0.5e6, 5e6, 50e6])
def test_queues_share_a_full_link_equally_and_control_frames_wait_briefly(rate: float) -> None:
    async def test() -> None:
        out, back = make_link(rate, 0.005)
        out.load("data0", Traffic.LOCAL_HOSTS, 32, MIB)
        out.load("data0", Traffic.PEER_HOSTS, 128, int(rate / 100))
        out.load("data0", Traffic.COPY, 4, MIB)
        out.load("data1", Traffic.LOCAL_HOSTS, 8, 4 * MIB)
        back.load("data0", Traffic.LOCAL_HOSTS, 32, MIB)
        await out.measure(6)
        shares, back_shares = await asyncio.gather(out.measure(10), back.measure(10))
        assert len(shares) == 4
        assert min(shares.values()) > 0.15
        assert min(sum(shares.values()), sum(back_shares.values())) > 0.7
        assert max(out.longest_queue_seconds, back.longest_queue_seconds) < 4 * TARGET_DELAY_SECONDS

    run(test())


@pytest.mark.parametrize("initial_latency", [0.001, 0.15])
def test_link_with_high_latency_is_filled_even_if_the_latency_rose_after_connecting(initial_latency: float) -> None:
    async def test() -> None:
        out, back = make_link(125e6, initial_latency)
        await out.measure(1)
        out.latency = back.latency = 0.15
        out.load("data0", Traffic.LOCAL_HOSTS, 128, MIB)
        await out.measure(6)
        shares = await out.measure(10)
        assert sum(shares.values()) > 0.85

    run(test())


@pytest.mark.parametrize("latency", [0.03, 0.1, 1.0])
@pytest.mark.parametrize("lengths_kib", [(1024, 1024), (64, 64, 64, 1024), (4, 200, 1024, 512)])
def test_writes_right_after_a_rise_in_latency_take_one_round_trip(latency: float, lengths_kib: tuple[int, ...]) -> None:
    async def test() -> None:
        clock = asyncio.get_running_loop().time
        out, back = make_link(1e9, 0.0001)
        await out.measure(0.1)
        out.latency = back.latency = latency
        for length_kib in lengths_kib:
            began = clock()
            await out.write("data0", Traffic.LOCAL_HOSTS, length_kib * KIB)
            assert round((clock() - began) / (2 * latency)) == 1

    run(test())


@pytest.mark.parametrize("length_bytes", [4 * KIB, 64 * KIB, MIB])
def test_bursts_on_a_slow_link_do_not_hide_its_queue(length_bytes: int) -> None:
    async def test() -> None:
        out, _ = make_link(0.5e6, 0.005)
        for _ in range(5):
            await out.measure(1)
            writes = (out.write("data0", Traffic.LOCAL_HOSTS, length_bytes) for _ in range(2 * MIB // length_bytes))
            await asyncio.gather(*writes)
        assert out.longest_queue_seconds < 4 * TARGET_DELAY_SECONDS

    run(test())


def test_window_of_a_fast_link_is_not_used_after_the_link_has_become_slow_while_idle() -> None:
    async def test() -> None:
        out, _ = make_link(1e9, 0.0001)
        await asyncio.gather(*(out.write("data0", Traffic.COPY, 4 * MIB) for _ in range(64)))
        assert out.scheduler.try_admit(4 * MIB)
        await out.measure(1.5)
        out.rate = 5e6
        out.load("data0", Traffic.LOCAL_HOSTS, 32, MIB)
        shares = await out.measure(10)
        assert out.longest_queue_seconds < 0.5
        assert sum(shares.values()) > 0.9

    run(test())


def test_admitted_writes_that_wait_for_a_stalled_disk_do_not_block_other_pairs() -> None:
    async def test() -> None:
        out, _ = make_link(5e6, 0.005)
        with out.scheduler.transfer("stalled", Traffic.LOCAL_HOSTS) as transfer:
            await transfer.admit(32 * MIB)
            await asyncio.wait_for(out.write("data0", Traffic.LOCAL_HOSTS, 4 * KIB), 1)

    run(test())


@pytest.mark.parametrize(("rate", "latency"), [(25e6, 0.0001), (125e6, 0.001), (25e6, 0.05)])
@pytest.mark.parametrize("pair_count", [1, 3])
def test_yielding_pairs_use_the_link_with_a_short_queue(rate: float, latency: float, pair_count: int) -> None:
    async def test() -> None:
        out, _ = make_link(rate, latency)
        for number in range(pair_count):
            out.load_beside_neighbour(f"data{number}", 32, 1000)
        await out.measure(11)
        shares = await out.measure(4)
        assert sum(shares.values()) > 0.7
        assert out.longest_queue_seconds < 7 * latency + pair_count * 400 * KIB / rate

    run(test())


@pytest.mark.parametrize(("rate", "latency"), [(125e6, 0.0005), (25e6, 0.05)])
def test_one_short_command_per_second_costs_long_writes_little(rate: float, latency: float) -> None:
    async def test() -> None:
        out, _ = make_link(rate, latency)
        out.load_beside_neighbour("data0", 32, 1)
        await out.measure(5)
        assert sum((await out.measure(10)).values()) > 0.85

    run(test())


def test_write_that_is_left_to_the_resync_does_not_shrink_the_window() -> None:
    async def test() -> None:
        out, _ = make_link(25e6, 0.02)
        out.load_beside_neighbour("data0", 8, 1000)
        await out.measure(2)
        with out.long_writes["data0"].transfer(out.scheduler.transfer("data0", Traffic.LOCAL_HOSTS)) as transfer:
            await transfer.admit(MIB, is_divisible=True)  # the piece ends without crossing the link
        await out.measure(1)
        assert sum((await out.measure(3)).values()) > 0.7

    run(test())


def test_window_follows_a_latency_that_rises() -> None:
    async def test() -> None:
        out, back = make_link(25e6, 0.0001)
        out.load_beside_neighbour("data0", 32, 1000)
        await out.measure(1)
        out.latency = back.latency = 0.02
        await out.measure(11)
        assert sum((await out.measure(5)).values()) > 0.7

    run(test())


@pytest.mark.parametrize(("disk_seconds", "slow_share"), [(0.01, 0.3), (60, 0)])
def test_yielding_pair_with_a_slow_disk_starves_neither_itself_nor_another(
    disk_seconds: float, slow_share: float
) -> None:
    async def test() -> None:
        out, _ = make_link(125e6, 0.001)
        out.disk_seconds["slow"] = disk_seconds
        out.load_beside_neighbour("slow", 8, 1000)
        await out.measure(1)
        assert sum((await out.measure(1)).values()) >= slow_share
        out.load_beside_neighbour("fast", 8, 1000)
        await out.measure(1)
        assert (await out.measure(1))["fast", Traffic.LOCAL_HOSTS] > 0.3

    run(test())


async def test_cancelled_transfer_and_link_loss_end_the_wait() -> None:
    scheduler = LinkScheduler()
    scheduler.set_window(SendWindow())
    assert scheduler.try_admit(MIB)
    transfers = [scheduler.transfer("data0", Traffic.LOCAL_HOSTS) for _ in range(2)]
    cancelled, waiting = (asyncio.create_task(transfer.admit(KIB)) for transfer in transfers)
    await asyncio.sleep(0)
    transfers[0].cancel()
    await cancelled
    assert not waiting.done()
    scheduler.set_window(None)
    await waiting
    assert scheduler._waiting_count == 0
