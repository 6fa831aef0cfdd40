"""``wait_until``: polling with a timeout."""

import asyncio

import pytest

from target.testing.harness.waiting import WaitTimeout, wait_until


async def test_returns_the_first_truthy_value() -> None:
    values = iter([0, None, 7, 8])
    assert await wait_until(lambda: next(values)) == 7


async def test_awaits_a_coroutine_condition() -> None:
    done = asyncio.Event()
    asyncio.get_running_loop().call_soon(done.set)

    async def condition() -> bool:
        return done.is_set()

    assert await wait_until(condition) is True


async def test_timeout_names_the_condition() -> None:
    with pytest.raises(WaitTimeout, match=r"after 0\.05 s waiting for: the moon; last value 0"):
        await wait_until(lambda: 0, within=0.05, what="the moon")


async def test_only_listed_exceptions_are_retried() -> None:
    divisors = iter([0, 0, 1, 0])
    assert await wait_until(lambda: 7 // next(divisors), retry_on=(ZeroDivisionError,)) == 7
    with pytest.raises(ZeroDivisionError):
        await wait_until(lambda: 7 // next(divisors))
