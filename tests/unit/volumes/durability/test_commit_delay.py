"""Durable writes on a fast disk: the delay of a group for further writes, and its flush in the loop's idle time."""

import asyncio
import errno
import os
import socket
import threading

import pytest

from storage_model.volume import MediumFailure
from target.runtime import loop_handoff
from target.volumes import file_volume
from target.volumes.durability.commit_delay import MAX_DELAY_SECONDS, MAX_EMPTY_POLLS, CommitDelay
from target.volumes.durability.shared_flushes import BACKLOG_WRITES, SHORT_FLUSH_SECONDS
from target.volumes.file_volume import FileVolume
from tests.support.handoff_loop import run

PAGE_BYTES = 4096


class Host:
    """A host that writes with FUA to a file whose flushes take ``flush_seconds`` on the volume's clock."""

    def __init__(self, path, monkeypatch):
        monkeypatch.setattr(file_volume, "is_on_memory_fs", lambda descriptor: False)
        monkeypatch.setattr(os, "fdatasync", self._sync)
        monkeypatch.setattr(loop_handoff, "HANDOFF_AFTER_SECONDS", 1)
        monkeypatch.setattr(file_volume, "monotonic", lambda: self._now)
        self._now = 0.0
        self.flushes = []  # for each, the number of pages that it has made durable, and whether it ran on the loop
        self.flush_seconds = SHORT_FLUSH_SECONDS / 2
        self.during_flush = lambda: None
        self._written = self._durable = 0
        self.volume = FileVolume.open(path, 4 << 20, create=True)

    def _sync(self, descriptor):
        pages = os.pread(descriptor, 4 << 20, 0).count(b"x") // PAGE_BYTES
        self.flushes.append((pages - self._durable, threading.current_thread() is threading.main_thread()))
        self._durable = pages
        self._now += self.flush_seconds
        self.during_flush()

    async def write(self, count):
        """Send ``count`` writes, each in an iteration of its own, and return their errors."""
        results = []
        for _ in range(count):
            await asyncio.sleep(0)
            results.append(result := asyncio.Future())
            writes = [(self._written * PAGE_BYTES, b"x" * PAGE_BYTES)]
            assert self.volume.submit_writes(writes, result.set_result, fua=True)
            self._written += 1
        return await asyncio.gather(*results)

    async def establish_depth(self, depth):
        """Complete one group of ``depth`` writes, and forget its flush."""
        await asyncio.gather(*(self.write(1) for _ in range(depth)))
        self.flushes.clear()


@pytest.fixture
def with_host(tmp_path, monkeypatch):
    def run_with_host(scenario):
        async def main(loop):
            host = Host(tmp_path / "v.img", monkeypatch)
            try:
                await scenario(host)
            finally:
                host.during_flush = lambda: None
                host.volume.clear_lost_writes()
                await host.volume.close()

        run(main)

    return run_with_host


@pytest.mark.parametrize("depth", [8, 2 * BACKLOG_WRITES])
def test_writes_that_arrive_one_by_one_share_a_flush(with_host, depth):
    async def scenario(host):
        await host.establish_depth(depth)
        assert await host.write(depth) == [None] * depth
        assert [pages for pages, _ in host.flushes] == [depth]

    with_host(scenario)


def test_group_starts_if_the_expected_writes_do_not_come(with_host):
    async def scenario(host):
        await host.establish_depth(8)
        assert await host.write(2) == [None] * 2
        assert host.flushes == [(2, True)]

    with_host(scenario)


def test_group_does_not_wait_for_a_backlog_that_arises_during_its_delay(with_host):
    async def scenario(host):
        await host.establish_depth(8)
        writing = asyncio.create_task(host.write(1))
        for _ in range(5):
            await asyncio.sleep(0)
        assert not writing.done()
        assert host.volume.write_now([((1 << 20) + 8192 * n, bytes(PAGE_BYTES)) for n in range(BACKLOG_WRITES + 1)])

        assert await writing == [None]
        assert host.flushes == []  # it was written through

    with_host(scenario)


def test_short_flush_uses_a_thread_after_one_has_delayed_an_event(with_host, monkeypatch):
    monkeypatch.setattr(loop_handoff, "MAX_DELAYED_SHARE", 1e-9)

    async def scenario(host):
        await host.establish_depth(1)
        sender, receiver = socket.socketpair()
        with sender, receiver:
            asyncio.get_running_loop().add_reader(receiver, receiver.recv, 1)
            await host.write(1)
            host.during_flush = lambda: sender.send(b"r")
            await host.write(1)
            await host.write(1)
            asyncio.get_running_loop().remove_reader(receiver)
        assert host.flushes == [(1, True), (1, True), (1, False)]

    with_host(scenario)


def test_flush_of_a_slow_disk_uses_a_thread(with_host):
    async def scenario(host):
        host.flush_seconds = 2 * SHORT_FLUSH_SECONDS
        await host.establish_depth(1)
        await host.write(1)
        assert host.flushes == [(1, False)]

    with_host(scenario)


def test_loop_keeps_running_if_a_short_flush_hangs(with_host, monkeypatch):
    async def scenario(host):
        monkeypatch.setattr(loop_handoff, "HANDOFF_AFTER_SECONDS", 0.004)
        await host.establish_depth(1)
        loop = asyncio.get_running_loop()
        has_run = threading.Event()
        waits = []

        def hang():
            loop.call_soon_threadsafe(has_run.set)
            waits.append(has_run.wait(10))

        host.during_flush = hang
        assert await host.write(1) == [None]
        assert waits == [True]

    with_host(scenario)


def test_failure_of_a_short_flush_fails_its_writes_and_no_later_ones(with_host):
    def fail():
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    async def scenario(host):
        await host.establish_depth(4)
        host.during_flush = fail
        errors = await host.write(4)
        host.during_flush = lambda: None
        assert await host.write(4) == [None] * 4
        assert [type(error) for error in errors] == [MediumFailure] * 4
        assert host.flushes[0] == (4, True)

    with_host(scenario)


def delay_after_group(depth, clock, flush_seconds):
    """Return the delay of a volume whose last group had ``depth`` writes, once the next write has arrived."""
    delay = CommitDelay(clock)
    delay.on_submitted(depth * PAGE_BYTES)
    delay.flush_seconds = flush_seconds
    delay.on_completed(depth * PAGE_BYTES)
    delay.on_submitted(PAGE_BYTES)
    return delay


def test_write_at_depth_1_is_not_delayed():
    assert not delay_after_group(1, float, 1).poll(can_wait=True)


def test_delay_ends_after_polls_without_a_write():
    delay = delay_after_group(2, float, 1)
    assert [delay.poll(can_wait=True) for _ in range(MAX_EMPTY_POLLS + 1)] == [True] * MAX_EMPTY_POLLS + [False]


@pytest.mark.parametrize(("flush_seconds", "limit"), [(0.0002, 0.0002), (1, MAX_DELAY_SECONDS)])
def test_delay_is_limited_while_writes_keep_arriving(flush_seconds, limit):
    delay = delay_after_group(100, iter([0, 0.9 * limit, limit]).__next__, flush_seconds)
    results = []
    for _ in range(3):
        results.append(delay.poll(can_wait=True))
        delay.on_submitted(PAGE_BYTES)
    assert results == [True, True, False]
