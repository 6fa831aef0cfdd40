"""The event loop's iteration. Each test also runs on asyncio's own loop, whose behaviour it must keep."""

import asyncio
import gc
import socket
import weakref
from collections.abc import Iterator
from contextlib import closing

import pytest

from target.runtime.lean_loop import LeanLoop, noop

Loop = asyncio.AbstractEventLoop


@pytest.fixture(params=[LeanLoop, asyncio.SelectorEventLoop])
def loop(request: pytest.FixtureRequest) -> Iterator[Loop]:
    with closing(request.param()) as loop:
        yield loop


def run_one_iteration(loop: Loop) -> None:
    loop.stop()
    loop.run_forever()


def test_callbacks_run_before_events_and_events_before_timers(loop: Loop) -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        order: list[str] = []
        theirs.send(b"x")
        loop.call_at(0, order.append, "timer")
        loop.add_reader(ours, order.append, "reader")
        loop.add_writer(ours, order.append, "writer")
        loop.call_soon(order.append, "callback")
        loop.call_soon(loop.call_soon, order.append, "next iteration")
        loop.call_soon(order.append, "cancelled").cancel()
        run_one_iteration(loop)
    assert order == ["callback", "reader", "writer", "timer"]


def test_reader_runs_only_for_data_or_a_hang_up(loop: Loop) -> None:
    ours, theirs = socket.socketpair()
    with ours:
        calls: list[str] = []
        loop.add_reader(ours, calls.append, "reader")
        loop.add_writer(ours, noop)
        run_one_iteration(loop)
        assert not calls
        theirs.close()
        run_one_iteration(loop)
    assert calls == ["reader"]


def test_timers_run_in_order_and_never_early(loop: Loop) -> None:
    start = loop.time()
    fired: list[tuple[float, float]] = []

    def record(delay: float) -> None:
        fired.append((delay, loop.time() - start))

    timers = {delay: loop.call_at(start + delay, record, delay) for delay in (0.03, 0.005, 0.02, 0.01)}
    timers[0.005].cancel()
    loop.call_at(start + 0.04, loop.stop)
    loop.run_forever()
    assert [delay for delay, _ in fired] == [0.01, 0.02, 0.03]
    assert all(elapsed >= delay - 1e-6 for delay, elapsed in fired)


def test_cancelled_timers_behind_a_live_one_are_freed(loop: Loop) -> None:
    loop.call_later(100, noop)
    timers = [loop.call_later(200, noop) for _ in range(1000)]
    references = list(map(weakref.ref, timers))
    while timers:
        timers.pop().cancel()
    run_one_iteration(loop)
    gc.collect()
    assert sum(reference() is not None for reference in references) <= 1


def test_exception_of_a_callback_is_reported_and_later_callbacks_run(loop: Loop) -> None:
    seen: list[object] = []
    loop.set_exception_handler(lambda _, context: seen.append(type(context["exception"])))
    loop.call_soon(divmod, 1, 0)
    loop.call_soon(seen.append, "later")
    run_one_iteration(loop)
    assert seen == [ZeroDivisionError, "later"]


def test_closed_loop_refuses_callbacks(loop: Loop) -> None:
    loop.close()
    with pytest.raises(RuntimeError, match="closed"):
        loop.call_soon(noop)
