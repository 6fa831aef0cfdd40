"""Event-loop handoff: another thread runs the loop while a callback blocks on a disk.

Callbacks must still run one at a time, and exactly once.
"""

import asyncio
import contextvars
import random
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from time import sleep
from typing import Any

import pytest

from target.runtime import loop_handoff
from target.runtime.loop_handoff import HANDOFF_AFTER_SECONDS, HandoffLoop
from target.testing.harness.waiting import wait_until
from tests.support.handoff_loop import Disk, call_blocking, run


def test_loop_keeps_running_while_a_disk_hangs() -> None:
    async def main(loop: HandoffLoop) -> list[str]:
        disk = Disk()
        done = asyncio.Event()
        events: list[str] = []

        def write() -> None:
            events.append(call_blocking(loop, disk.write, "written"))
            done.set()

        loop.call_soon(write)
        await asyncio.sleep(0)
        for number in range(3):
            await asyncio.to_thread(str)
            events.append(f"tick {number}")
        disk.released.set()
        await done.wait()
        return events

    assert run(main) == ["tick 0", "tick 1", "tick 2", "written"]


def test_on_handoff_runs_before_callbacks_that_are_already_queued() -> None:
    async def main(loop: HandoffLoop) -> list[str]:
        disk = Disk()
        done = asyncio.Event()
        events: list[str] = []

        def write() -> None:
            loop.call_soon(events.append, "later")
            loop.on_handoff = lambda: events.append("rest")
            events.append(call_blocking(loop, disk.write, "written"))
            done.set()

        loop.call_soon(write)
        await wait_until(lambda: len(events) == 2, what="the rest and the later callback")
        disk.released.set()
        await done.wait()
        return events

    assert run(main) == ["rest", "later", "written"]


def test_disk_error_is_raised_in_the_blocked_callback() -> None:
    async def main(loop: HandoffLoop) -> str:
        disk = Disk()
        error_text = loop.create_future()

        def fail() -> None:
            disk.write("")
            raise OSError("worn out")

        def write() -> None:
            try:
                call_blocking(loop, fail)
            except OSError as error:
                error_text.set_result(str(error))

        loop.call_soon(write)
        await asyncio.sleep(2 * HANDOFF_AFTER_SECONDS)
        disk.released.set()
        return await error_text

    assert run(main) == "worn out"


def test_task_blocked_on_a_disk_does_not_stall_other_tasks() -> None:
    async def main(loop: HandoffLoop) -> list[str]:
        disk = Disk()
        events = []

        async def write() -> None:
            events.append(call_blocking(loop, disk.write, "written"))
            assert asyncio.current_task() is writing
            async with asyncio.timeout(10):  # requires a current task
                await asyncio.sleep(0)
            events.append("ended")

        writing = asyncio.create_task(write())
        for number in range(3):
            await asyncio.create_task(asyncio.to_thread(str))
            events.append(f"tick {number}")
        disk.released.set()
        await writing
        return events

    assert run(main) == ["tick 0", "tick 1", "tick 2", "written", "ended"]


@pytest.mark.parametrize("kind", ["callback", "timer", "thread", "task", "future"])
def test_callback_with_the_context_of_the_blocked_callback_runs(kind: str) -> None:
    async def main(loop: HandoffLoop) -> None:
        disk = Disk()
        context = contextvars.Context()
        ran = asyncio.Event()
        errors = []
        loop.set_exception_handler(lambda _, error: errors.append(error))
        loop.call_soon(call_blocking, loop, disk.write, "", context=context)
        await asyncio.sleep(0)  # another thread runs the loop from here on

        async def task() -> None:
            await asyncio.sleep(0)
            ran.set()

        def future() -> None:
            done = loop.create_future()
            done.add_done_callback(lambda _: ran.set(), context=context)
            done.set_result(None)

        schedule: dict[str, Callable[[], object]] = {
            "callback": lambda: loop.call_soon(ran.set, context=context),
            "timer": lambda: loop.call_later(0.001, ran.set, context=context),
            "thread": lambda: loop.call_soon_threadsafe(ran.set, context=context),
            "task": lambda: loop.create_task(task(), context=context),
            "future": future,
        }
        schedule[kind]()
        await wait_until(lambda: ran.is_set() or errors, what="the callback")
        disk.released.set()
        assert not errors

    run(main)


def test_transport_whose_callback_is_blocked_still_sends_and_closes() -> None:
    """From Python 3.15 on, a transport passes its context to the callbacks that it registers later."""
    disk = Disk()
    length = 4 << 20

    async def main(loop: HandoffLoop) -> None:
        blocked = asyncio.Event()
        errors = []
        loop.set_exception_handler(lambda _, error: errors.append(error))
        transports: list[Any] = []

        class Blocking(asyncio.Protocol):
            def connection_made(self, transport: asyncio.BaseTransport) -> None:
                transports.append(transport)

            def data_received(self, data: bytes) -> None:
                blocked.set()
                call_blocking(loop, disk.write, "")

        listening = socket.create_server(("127.0.0.1", 0))
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 64 << 10)
        async with await loop.create_server(Blocking, sock=listening):
            reader, writer = await asyncio.open_connection(*listening.getsockname())
            writer.write(b"x")
            await blocked.wait()
            transports[0].write(bytes(length))
            transports[0].close()
            reading = asyncio.create_task(reader.read())
            await wait_until(lambda: reading.done() or errors, what="the end of the stream")
            disk.released.set()
            assert len(await reading) == length and not errors
            writer.close()

    run(main)


@pytest.mark.parametrize("first", [0, 1, 2])
def test_several_hung_disks_can_recover_in_any_order(first: int) -> None:
    async def main(loop: HandoffLoop) -> list[int]:
        disks = [Disk() for _ in range(3)]
        events = []

        def write(number: int) -> None:
            call_blocking(loop, disks[number].write, "")
            events.append(number)

        for number in range(3):
            loop.call_soon(write, number)
        await asyncio.sleep(0)  # all three callbacks are blocked now
        order = [first, (first + 2) % 3, (first + 1) % 3]
        for count, number in enumerate(order):
            disks[number].released.set()
            await wait_until(lambda count=count: len(events) > count, what="the disk's callback")  # type: ignore[misc]
        assert events == order
        return events

    run(main)


def test_run_returns_on_the_original_thread_after_the_disk_recovers() -> None:
    disk = Disk()
    ended = threading.Event()

    def answer() -> None:
        ended.set()
        disk.released.set()

    async def main(loop: HandoffLoop) -> int:
        loop.call_soon(call_blocking, loop, disk.write, "")
        await asyncio.sleep(0)  # not to_thread(): it does not suspend if its thread is done at once
        threading.Timer(0.05, answer).start()
        return threading.get_ident()

    assert run(main) != threading.get_ident()
    assert ended.is_set()


@contextmanager
def exclusive(inside: list[None]) -> Iterator[None]:
    """Fail if two callbacks run at the same time."""
    inside.append(None)
    assert len(inside) == 1
    yield
    assert len(inside) == 1
    inside.pop()


def test_each_callback_runs_once_and_exclusively_under_random_stalls() -> None:
    """Run a random mix of tasks, timers, threads and callbacks that block."""
    rng = random.Random(1)
    inside: list[None] = []
    ran: list[int] = []

    def at_disk(loop: HandoffLoop, number: int) -> None:
        with exclusive(inside):
            seconds = rng.choice([0, 0, 0.001, 0.006, 0.012, 0.03])
        call_blocking(loop, sleep, seconds)
        with exclusive(inside):
            ran.append(number)

    async def task(number: int, loop: HandoffLoop) -> None:
        for _ in range(3):
            with exclusive(inside):
                seconds = rng.random() / 100
            call_blocking(loop, sleep, seconds)
            with exclusive(inside):
                assert asyncio.current_task() is not None
            await (asyncio.to_thread(sleep, seconds) if number % 2 else asyncio.sleep(seconds))
        with exclusive(inside):
            ran.append(number)

    async def main(loop: HandoffLoop) -> None:
        tasks = []
        for number in range(600):
            if number % 3 == 0:
                loop.call_later(rng.random() / 10, at_disk, loop, number)
            elif number % 3 == 1:
                loop.call_soon(at_disk, loop, number)
            else:
                tasks.append(asyncio.create_task(task(number, loop)))
            if not number % 10:
                await asyncio.sleep(0)
        await asyncio.gather(*tasks)
        await wait_until(lambda: len(ran) == 600, what="the last callback")

    run(main)
    assert sorted(ran) == list(range(600))


@pytest.mark.parametrize(("is_awaiting", "allowed"), [(False, 0), (True, 1)])
def test_loop_that_awaits_an_answer_is_idle_with_one_ready_callback(is_awaiting: bool, allowed: int) -> None:
    async def main(loop: HandoffLoop) -> None:
        loop.handoff.awaited_descriptor = 99 if is_awaiting else -1
        for _ in range(allowed):
            loop.call_soon(int)
        assert loop.handoff.has_idle_time()
        loop.call_soon(int)
        assert not loop.handoff.has_idle_time()

    run(main)


@pytest.mark.parametrize(
    ("readable", "is_idle"), [((), True), (("awaited",), True), (("other",), False), (("awaited", "other"), False)]
)
def test_delay_of_the_awaited_answer_alone_costs_no_idle_time(
    readable: tuple[str, ...], is_idle: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loop_handoff, "MAX_DELAYED_SHARE", 1e-12)
    monkeypatch.setattr(loop_handoff, "HANDOFF_AFTER_SECONDS", 60)

    async def main(loop: HandoffLoop) -> bool:
        with ExitStack() as stack:
            pairs = {name: [*map(stack.enter_context, socket.socketpair())] for name in ("awaited", "other")}
            for _, receiver in pairs.values():
                loop.add_reader(receiver, receiver.recv, 1)
                stack.callback(loop.remove_reader, receiver)

            loop.handoff.awaited_descriptor = pairs["awaited"][1].fileno()
            loop.handoff.run_in_idle_time(lambda: [pairs[name][0].send(b"x") for name in readable])
            return loop.handoff.has_idle_time()

    assert run(main) is is_idle
