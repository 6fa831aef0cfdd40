"""The choice of the processor on which a User-Mode Linux runs. [IO]

The kernel and its programs hand over to each other at each system call, which is much faster on one processor. The
machine's scheduler cannot balance pinned processes, so this module moves a whole host if it shares a busy processor.
"""

import os
import secrets
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

_SATURATED = 0.9
_MIN_GAIN = 0.25
"""The share of a processor that a move must gain."""


class Ticks(NamedTuple):
    """The counters of one processor."""

    busy: int
    total: int


class Placement:
    """The ``processor`` of the host ``number``."""

    def __init__(self, number: int) -> None:
        self._allowed = sorted(os.sched_getaffinity(0))
        self.processor = self._allowed[(os.getpid() + number) % len(self._allowed)]
        self._previous: tuple[int, int, Mapping[int, Ticks]] | None = None

    def rebalance(self, kernel_pid: int, helper_pids: Iterable[int]) -> None:
        """Move the kernel, its programs and its helpers, if another processor has had more room since the last call."""
        with suppress(OSError):  # the kernel may have ended
            used = sum(map(_read_used_ticks, [kernel_pid, *list_programs(kernel_pid)]))
            ticks = _read_processor_ticks()
            previous, self._previous = self._previous, (kernel_pid, used, ticks)
            if previous is None or previous[0] != kernel_pid:
                return

            _, earlier_used, earlier = previous
            spent = {
                each: _subtract(ticks[each], earlier[each])
                for each in self._allowed
                if each in earlier and each in ticks
            }
            best = choose_processor(self.processor, used - earlier_used, spent)

            # Two hosts on one processor see the same figures, and must not both leave it.
            if best != self.processor and secrets.randbits(1):
                self.processor = best
                self._pin([kernel_pid, *helper_pids])
                self._pin(list_programs(kernel_pid))  # afterwards, because each later one inherits the processor

    def _pin(self, pids: Iterable[int]) -> None:
        for pid in pids:
            for thread in Path(f"/proc/{pid}/task").glob("*"):
                with suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread.name), [self.processor])


def choose_processor(present: int, used_ticks: int, spent: Mapping[int, Ticks]) -> int:
    """Return the best processor for a host that has ``used_ticks`` of those ``spent`` on the ``present`` one."""
    loads = {each: ticks.busy / ticks.total for each, ticks in spent.items() if ticks.total}
    if loads.get(present, 0) < _SATURATED:
        return present

    loads[present] -= used_ticks / spent[present].total + _MIN_GAIN
    return min(loads, key=loads.__getitem__)


def list_programs(kernel_pid: int) -> list[int]:
    """Return the process IDs of the programs in a User-Mode Linux. Raises OSError if it has ended."""
    return list(map(int, Path(f"/proc/{kernel_pid}/task/{kernel_pid}/children").read_text().split()))


def _subtract(later: Ticks, earlier: Ticks) -> Ticks:
    return Ticks(later.busy - earlier.busy, later.total - earlier.total)


def _read_used_ticks(pid: int) -> int:
    """Return the processor time of a process and its ended children, or 0 if it is gone. See proc_pid_stat(5)."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return 0
    return sum(map(int, fields[11:15]))


def _read_processor_ticks() -> dict[int, Ticks]:
    """See proc_stat(5)."""
    result = {}
    for name, *fields in map(str.split, Path("/proc/stat").read_text().splitlines()):
        if (number := name.removeprefix("cpu")).isdigit():
            user, nice, system, idle, io_wait, *interrupts = map(int, fields[:7])
            busy = user + nice + system + sum(interrupts)
            result[int(number)] = Ticks(busy, busy + idle + io_wait)
    return result
