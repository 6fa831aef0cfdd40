"""Reads of a stretched pair: told when the other array confirms them, or while a lease holds."""

import asyncio
import time
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from scripts.harness.waiting import wait_until
from storage_model.pair.states import PairState
from storage_model.pair.timeouts import LEASE_GRANT_SECONDS
from storage_model.protocol.link_frames import FrameType
from target.runtime.completion import Completion
from tests.support.fake_volumes import PlainVolume
from tests.support.pair_in_memory import BLOCK, Site, block
from tests.support.stretched_in_memory import Registers, Stretched, execute


async def _started(*, leased: bool) -> Stretched:
    pair = Stretched(Registers())
    for site in (pair.a, pair.b):
        site.disk.volume = PlainVolume()
        site.identity = replace(site.identity, uses_leases=leased)
    await pair.start()
    await pair.mirror()
    assert (await execute(pair.a, "2a000000000100000100", block("old"))).status == 0
    return pair


@pytest.fixture
async def pair() -> AsyncIterator[Stretched]:
    pair = await _started(leased=False)
    yield pair
    await pair.stop()


@pytest.fixture
async def leased() -> AsyncIterator[Stretched]:
    pair = await _started(leased=True)
    yield pair
    await pair.stop()


def asked(pair: Stretched) -> list[int]:
    """How long the payloads of the questions are that either array asks from now on."""
    seen: list[int] = []

    def note(frame: object) -> bool:
        if getattr(frame, "type", None) is FrameType.CONFIRM:
            seen.append(len(getattr(frame, "payload", b"")))
        return False

    pair.wire.cut_at(note, delivered=True)
    return seen


def soon(site: Site, lba: int) -> "Completion[str] | None":
    later = site.volume.submit_read(lba * BLOCK, BLOCK, lambda data: bytes(data).rstrip(b"\0").decode())
    assert later is None or isinstance(later, Completion)
    return later


async def text(later: "Completion[str] | None") -> str:
    assert later is not None
    return await later


async def texts(*reads: "Completion[str] | None") -> list[str]:
    return await asyncio.wait_for(asyncio.gather(*map(text, reads)), 10)


@pytest.mark.parametrize("name", ["a", "b"])
async def test_those_of_one_turn_are_one_question(pair: Stretched, name: str) -> None:
    site, questions = getattr(pair, name), asked(pair)
    assert await texts(*(soon(site, 1) for _ in range(5))) == ["old"] * 5
    assert questions == [0 if name == "a" else 5 * 12], "only the P-VOL's array knows of writes under way"


async def test_none_goes_beside_a_write_at_the_p_vol(pair: Stretched) -> None:
    held = await pair.a.replica.range_lock.acquire_exclusive(BLOCK, 2 * BLOCK)
    assert soon(pair.a, 1) is None and soon(pair.a, 2) is not None
    reading = asyncio.create_task(text(soon(pair.b, 1)))
    await pair.quiet()
    assert not reading.done()
    pair.a.replica.range_lock.release(held)
    assert await reading == "old"


@pytest.mark.parametrize("name", ["a", "b"])
async def test_one_that_is_not_confirmed_is_read_anew(pair: Stretched, name: str) -> None:
    """Of the array that goes on, or when both have met again."""
    site = getattr(pair, name)
    pair.registers.reach(site)
    pair.wire.cut_at(lambda frame: frame.type is FrameType.CONFIRM, delivered=False)
    reading = asyncio.create_task(text(soon(site, 1)))
    assert await asyncio.wait_for(reading, 10) == "old"
    assert site.replica.state is PairState.PSUE


async def test_a_lease_needs_no_question(leased: Stretched) -> None:
    questions = asked(leased)
    for site in (leased.a, leased.b):
        assert site.replica.peer.heartbeat is not None and site.volume.read_now(BLOCK, BLOCK) is None, (
            "nobody has promised yet"
        )
        site.replica.peer.heartbeat.on_ack(site.replica.peer.heartbeat.next_sequence())
        assert site.volume.read_now(BLOCK, BLOCK) == block("old")
    assert not questions
    held = await leased.a.replica.range_lock.acquire_exclusive(BLOCK, 2 * BLOCK)
    assert leased.a.volume.read_now(BLOCK, BLOCK) is None, "the S-VOL may not have it yet"
    assert leased.b.volume.read_now(BLOCK, BLOCK) == block("old"), "the S-VOL gets nothing that the P-VOL has not"
    leased.a.replica.range_lock.release(held)


class Clock:
    def __init__(self) -> None:
        self.now, self.asked = time.monotonic(), 0

    def __call__(self) -> float:
        self.asked += 1
        return self.now


async def test_nobody_goes_on_while_he_promises_not_to(leased: Stretched, monkeypatch: pytest.MonkeyPatch) -> None:
    beats, clock = leased.a.replica.peer.heartbeat, Clock()
    monkeypatch.setattr(beats, "_clock", clock)
    leased.registers.reach(leased.a)
    leased.wire.cut()
    await wait_until(lambda: clock.asked > 100, what="the moment at which it would ask the witness")
    assert not leased.registers.names
    clock.now += LEASE_GRANT_SECONDS
    await wait_until(lambda: leased.a.replica.state is PairState.PSUE, what="A goes on")
