"""The processor of a Linux host."""

import itertools
import os
import subprocess

import pytest

from target.testing.linux import placement
from target.testing.linux.placement import Placement, Ticks, choose_processor


@pytest.mark.parametrize(
    ("used", "loads", "expected"),
    [
        pytest.param(50, [100, 10], 1, id="shared, and another is idle"),
        pytest.param(50, [100, 20, 5, 90], 2, id="the idlest of several"),
        pytest.param(98, [100, 0], 0, id="alone"),
        pytest.param(50, [100, 100], 0, id="all are busy"),
        pytest.param(50, [100, 40], 0, id="a small gain"),
        pytest.param(20, [70, 0], 0, id="shared, with time to spare"),
    ],
)
def test_host_moves_only_if_it_gains_processor_time(used, loads, expected):
    assert choose_processor(0, used, {number: Ticks(load, 100) for number, load in enumerate(loads)}) == expected


def test_host_stays_if_its_processor_reports_no_ticks():
    assert choose_processor(0, 0, {0: Ticks(0, 0), 1: Ticks(0, 100)}) == 0
    assert choose_processor(3, 50, {0: Ticks(0, 100)}) == 3


def test_kernel_moves_with_its_programs_and_its_helper(monkeypatch):
    allowed = os.sched_getaffinity(0)
    host = Placement(0)
    first, seconds = host.processor, itertools.count()

    def read_ticks():
        total = 100 * next(seconds)
        return {each: Ticks(total * (each == first), total) for each in allowed}

    def start(script):
        command = ["taskset", "--cpu-list", str(first), "sh", "-c", script]
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    monkeypatch.setattr(placement, "_read_processor_ticks", read_ticks)
    with start("sh -c 'echo $$; read _'; true") as kernel, start("echo $$; read _") as helper:
        pids = [kernel.pid, int(kernel.stdout.readline()), int(helper.stdout.readline())]
        for _ in range(64):  # each moves the host with a probability of 0.5
            host.rebalance(kernel.pid, [helper.pid])
        expected = {min(allowed - {first} or allowed)}
        assert [os.sched_getaffinity(pid) for pid in pids] == [expected] * 3
