"""The busy-polling poller: when it polls before it blocks, and for how long."""

import os
import select
import socket
from collections.abc import Callable, Iterator

import pytest

from target.runtime.event_loop import BUSY_POLL_SECONDS, LONG_BUSY_POLL_SECONDS, BusyPoller, new_event_loop

PROBE_INTERVAL = 32
"""Number of waits per probe, a busy poll that is tried even though polling has not been paying off."""


class Machine:
    """A poller on a fake clock that advances with each poll and sleep. Tests inject events through the hooks."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 0.0
        self.polls = 0
        self.step = BUSY_POLL_SECONDS / 5
        self.sleep_seconds = 0.1
        self.on_poll: Callable[[], None] = lambda: None
        self.on_sleep: Callable[[], None] = lambda: None
        monkeypatch.setattr(os, "sched_yield", self._poll)
        self.ours, self.theirs = socket.socketpair()
        self.epoll = select.epoll()
        self.epoll.register(self.ours, select.EPOLLIN)
        self.poller = BusyPoller(self._wait_in_epoll, clock=lambda: self.now)

    def _wait_in_epoll(self, timeout: float) -> list[tuple[int, int]]:
        if timeout:
            self.now += self.sleep_seconds
            self.on_sleep()
        return self.epoll.poll(timeout)

    def _poll(self) -> None:
        self.polls += 1
        self.now += self.step
        self.on_poll()

    def wait(self, timeout: float = 0.0001) -> tuple[bool, int]:
        """Wait once. Return whether an event arrived, and the number of polls."""
        before = self.polls
        ready = self.poller.wait(timeout)
        if ready:
            self.ours.recv(16)
        return bool(ready), self.polls - before

    def send(self) -> None:
        self.theirs.send(b"x")

    def make_poll_succeed(self) -> None:
        """Wait until the poller polls, and make that poll succeed at once."""
        self.on_poll = self.send
        while self.wait() == (False, 0):
            pass
        self.on_poll = lambda: None


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    made = Machine(monkeypatch)
    yield made
    made.epoll.close()
    made.ours.close()
    made.theirs.close()


def test_ready_event_is_returned_without_polling(machine: Machine) -> None:
    machine.make_poll_succeed()
    machine.send()
    assert machine.wait() == (True, 0)
    assert machine.wait(0) == (False, 0)  # a zero timeout never polls


def test_idle_poller_polls_only_on_periodic_probes(machine: Machine) -> None:
    polled = [number for number in range(1, 2 * PROBE_INTERVAL + 1) if machine.wait()[1]]
    assert polled == [PROBE_INTERVAL, 2 * PROBE_INTERVAL]


def test_poller_keeps_polling_while_polls_succeed(machine: Machine) -> None:
    machine.make_poll_succeed()
    machine.on_poll = machine.send
    assert [machine.wait() for _ in range(100)] == [(True, 1)] * 100


def test_poller_stops_polling_after_repeated_failures(machine: Machine) -> None:
    for _ in range(20):
        machine.make_poll_succeed()
    polls = [machine.wait()[1] for _ in range(PROBE_INTERVAL)]
    first_sleep = polls.index(0)
    assert 0 < first_sleep <= 16
    assert sum(1 for count in polls[first_sleep:] if count) <= 1


def test_poll_ends_after_the_busy_poll_time(machine: Machine) -> None:
    machine.make_poll_succeed()
    _, polls = machine.wait()
    assert polls * machine.step <= BUSY_POLL_SECONDS + 2 * machine.step


def simulate_short_sleeps(machine: Machine) -> None:
    machine.on_sleep = machine.send
    machine.sleep_seconds = LONG_BUSY_POLL_SECONDS / 2
    while not machine.wait(0.01)[1]:
        pass


def test_short_sleeps_extend_the_busy_poll_time(machine: Machine) -> None:
    simulate_short_sleeps(machine)
    begun = machine.now
    machine.on_poll = lambda: machine.send() if machine.now - begun > 2 * BUSY_POLL_SECONDS else None
    found = True
    polls = 0
    while not polls:
        begun = machine.now
        found, polls = machine.wait(0.01)
    assert found and BUSY_POLL_SECONDS < polls * machine.step <= LONG_BUSY_POLL_SECONDS


def test_long_polls_that_always_fail_become_rare(machine: Machine) -> None:
    """Each event arrives shortly after the poller blocks, but never while it polls."""
    machine.on_sleep = machine.send
    machine.sleep_seconds = LONG_BUSY_POLL_SECONDS / 2
    polled = [machine.wait(0.01)[1] for _ in range(10 * PROBE_INTERVAL)]
    assert 0 < sum(map(bool, polled)) <= 10 * PROBE_INTERVAL // 3


def test_long_sleep_resets_the_busy_poll_time(machine: Machine) -> None:
    simulate_short_sleeps(machine)
    machine.sleep_seconds = 0.1
    machine.on_sleep = lambda: None
    machine.wait()
    machine.make_poll_succeed()
    assert machine.wait()[1] * machine.step <= BUSY_POLL_SECONDS + 2 * machine.step


def test_short_sleeps_do_not_cause_polling_on_a_busy_machine(machine: Machine) -> None:
    """Each yield loses the CPU for a whole time slice, so most waits must block without polling."""
    simulate_short_sleeps(machine)
    machine.step = 3e-3
    polled = [machine.wait()[1] for _ in range(10 * PROBE_INTERVAL)]
    assert sum(map(bool, polled)) <= 10 * PROBE_INTERVAL // 12


def test_poller_stops_polling_after_losing_the_cpu(machine: Machine) -> None:
    for _ in range(20):
        machine.make_poll_succeed()
    machine.step = 3e-3  # another process ran for a whole time slice
    machine.on_poll = machine.send
    assert machine.wait() == (True, 1)
    machine.step = BUSY_POLL_SECONDS / 5
    machine.on_poll = lambda: None
    assert machine.wait() == (False, 0)


def test_wait_blocks_until_an_event(machine: Machine) -> None:
    """The event comes from another thread."""
    machine.make_poll_succeed()
    loop = new_event_loop()
    try:
        woken = loop.run_in_executor(None, machine.send)
        assert machine.poller.wait(60)
        loop.run_until_complete(woken)
    finally:
        loop.run_until_complete(loop.shutdown_default_executor())
        loop.close()
