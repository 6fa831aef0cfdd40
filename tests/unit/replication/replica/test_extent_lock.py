"""The range lock of a replica: exclusion, all-or-nothing batches, and grants in order of arrival."""

import asyncio

from hypothesis import given
from hypothesis import strategies as st

from target.replication.replica.extent_lock import ExtentLock, Extents

_EXTENTS = st.lists(st.tuples(st.integers(0, 30), st.integers(1, 5)), min_size=1, max_size=4)


def list_bytes(extents: Extents) -> list[int]:
    return [each for offset, length in extents for each in range(offset, offset + length)]


@given(st.lists(_EXTENTS | st.integers(0, 10), max_size=40))
def test_lock_agrees_with_a_set_of_bytes(steps: list[Extents | int]) -> None:
    lock = ExtentLock()
    held: list[Extents] = []
    for step in steps:
        if isinstance(step, int):
            if held:
                lock.release(held.pop(step % len(held)))
            continue
        wanted = list_bytes(step)
        locked = {each for extents in held for each in list_bytes(extents)}
        assert lock.is_free(step) is locked.isdisjoint(wanted)
        is_possible = locked.isdisjoint(wanted) and len(set(wanted)) == len(wanted)
        assert lock.try_acquire(step) is is_possible
        held += [step] * is_possible


async def start(lock: ExtentLock, offset: int, length: int) -> asyncio.Task[Extents]:
    task = asyncio.create_task(lock.acquire(offset, length))
    await asyncio.sleep(0)
    return task


async def test_waiting_request_is_not_overtaken() -> None:
    lock = ExtentLock()
    left = await lock.acquire(0, 1)
    right = await lock.acquire(1, 1)
    wide = await start(lock, 0, 3)
    narrow = await start(lock, 1, 1)
    assert not lock.try_acquire([(2, 1)]) and lock.try_acquire([(3, 1)])
    lock.release(right)
    await asyncio.sleep(0)
    assert not narrow.done()
    lock.release(left)
    lock.release(await wide)
    assert await narrow == [(1, 1)]


async def test_cancelled_request_unblocks_later_ones() -> None:
    lock = ExtentLock()
    await lock.acquire(0, 1)
    wide = await start(lock, 0, 2)
    narrow = await start(lock, 1, 1)
    wide.cancel()
    assert await narrow == [(1, 1)]


async def test_request_that_is_cancelled_after_its_grant_holds_nothing() -> None:
    lock = ExtentLock()
    held = await lock.acquire(0, 1)
    waiting = await start(lock, 0, 1)
    lock.release(held)
    waiting.cancel()
    await asyncio.wait([waiting])
    assert lock.is_free([(0, 1)])
