"""An automatic resync waits until the peer's disk works, and backs off across connections."""

from collections.abc import AsyncIterator
from unittest.mock import AsyncMock

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import FenceLevel, PairState, PairVerb, Side
from storage_model.pair.timeouts import RESYNC_STABLE_SECONDS
from storage_model.protocol.link_frames import FrameType
from target.replication.control import auto_resync
from target.replication.replica import record_changes
from target.testing.harness.waiting import wait_until
from tests.support.two_sites.array import sleep
from tests.support.two_sites.pairs import Pair

pytestmark = pytest.mark.sample("one case")


class Timer:
    """A clock that a test sets, and a sleep function that records its delays and returns almost at once."""

    def __init__(self) -> None:
        self.now = 0.0
        self.delays: list[float] = []

    async def sleep(self, seconds: float) -> None:
        self.delays.append(seconds)
        await sleep(seconds / 1000)


@pytest.fixture
def timer() -> Timer:
    return Timer()


@pytest.fixture
async def pair(request: pytest.FixtureRequest, timer: Timer) -> AsyncIterator[Pair]:
    async with Pair(getattr(request, "param", FenceLevel.NEVER), quorum=False) as pair:
        pair.a.array.enable_auto_resync(timer.sleep)
        pair.a.replica.peer.clock = lambda: timer.now
        await pair.mirror()
        yield pair


async def flap(pair: Pair) -> None:
    pair.wire.cut()
    await pair.until(PairState.PSUE)
    await pair.connect()
    await pair.until(PairState.PAIR)


async def test_first_flap_resyncs_at_once_and_further_ones_back_off(pair: Pair, timer: Timer) -> None:
    await flap(pair)
    assert timer.delays == []
    for _ in range(5):
        await flap(pair)
    assert timer.delays == [2, 4, 8, 10, 10]
    timer.now += RESYNC_STABLE_SECONDS + 1
    await flap(pair)
    assert len(timer.delays) == 5


@pytest.mark.parametrize("pair", [FenceLevel.DATA], indirect=True)
async def test_resync_is_not_delayed_if_hosts_cannot_write_without_it(pair: Pair, timer: Timer) -> None:
    for _ in range(3):
        await flap(pair)
    assert timer.delays == []


async def test_writes_stay_unreplicated_until_the_peers_disk_completes_a_write(pair: Pair, timer: Timer) -> None:
    pair.wire.cut()
    await pair.until(PairState.PSUE)
    assert await pair.a.write(3, "alone")
    pair.b.disk.volume.fail("write")
    pair.wire.delivered.clear()
    await pair.connect()
    await wait_until(lambda: len(timer.delays) >= 3, what="several failed probes")
    assert not any(frame.type is FrameType.PROPOSE for frame in pair.wire.delivered)
    pair.b.disk.volume.repair()
    await pair.until(PairState.PAIR)
    assert pair.b.stored(3) == "alone"


async def test_probe_does_not_change_the_s_vol(pair: Pair) -> None:
    assert await pair.a.write(3, "mirrored")
    pair.wire.cut()
    await pair.until(PairState.PSUE)
    assert await pair.a.write(3, "alone")
    await pair.wire.connect()
    pair.wire.cut_at(lambda frame: frame.type is FrameType.PROPOSE, delivered=False)
    await wait_until(lambda: not pair.wire.up, what="the resync's proposal")
    assert any(frame.type is FrameType.DISK_PROBE for frame in pair.wire.delivered)
    assert pair.b.stored(3) == "mirrored"


async def return_without_room(pair: Pair) -> AsyncMock:
    """Reconnect a peer that lacks one region, and has no room for it. Return its ``measure_room``."""
    await pair.disconnect()
    assert await pair.a.write(3, "alone")
    room = pair.b.array.snapshots.measure_room = AsyncMock(return_value=REGION_BYTES - 1)
    await pair.connect()
    return room


@pytest.mark.parametrize("end", ["space", "operator"])
async def test_long_resync_waits_for_room_for_its_image(
    pair: Pair, timer: Timer, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    monkeypatch.setattr(auto_resync, "MAX_UNPROTECTED_BYTES", REGION_BYTES - 1)
    room = await return_without_room(pair)
    await wait_until(lambda: len(timer.delays) >= 3, what="several queries")
    assert (pair.b.replica.state, pair.a.replica.peer.lacks_image_room) == (PairState.PSUE, True)
    if end == "space":
        room.return_value = REGION_BYTES
    else:
        await pair.a.do(PairVerb.RECOVER, good_side=Side.P_VOL)
    await pair.until(PairState.PAIR)
    assert (pair.b.stored(3), pair.a.replica.peer.lacks_image_room) == ("alone", False)


async def test_short_resync_does_not_wait_for_room(pair: Pair) -> None:
    await return_without_room(pair)
    await pair.until(PairState.PAIR)


async def test_resync_to_a_damaged_replica_does_not_wait_for_room(pair: Pair) -> None:
    await pair.split()
    pair.b.array.snapshots.measure_room = AsyncMock(return_value=0)
    assert await pair.b.control.measure_image_room() == 0
    await record_changes.save_lost_writes(pair.b.replica, [pair.b.serial])
    assert await pair.b.control.measure_image_room() > REGION_BYTES
