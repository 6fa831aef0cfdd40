"""The load of the last hour, of each volume and of the replication link, for the plots of the web UI.

The data path only adds to running totals. :meth:`LoadHistory.sample` stores their increases, and nothing for a volume
without I/O. A volume that is always busy takes 13 KiB.
"""

from array import array
from collections import deque
from collections.abc import Mapping, Sequence
from operator import add, sub
from typing import Any

from target.replication.link.traffic import LinkTraffic
from target.runtime.io_counters import OperationCounters
from target.scsi.unit.io_statistics import IoStatistics

SAMPLE_SECONDS = 10.0
MAX_SAMPLES = 360

type _Totals = tuple[float, ...]
"""The operations, the sum of their latencies in seconds, and their bytes, for three kinds. The last has no bytes."""
_ZERO: _Totals = (0.0,) * 8


def _list_totals(*kinds: OperationCounters) -> _Totals:
    return tuple(total for each in kinds for total in (each.count, each.total_seconds, each.total_bytes))[:-1]


class _Series:
    """The increases of one set of totals, in the latest ``MAX_SAMPLES`` samples that had any."""

    __slots__ = ("_increases", "_numbers", "_source", "_totals")

    def __init__(self) -> None:
        self._source: object = None
        self._totals = _ZERO
        self._numbers = array("I")
        self._increases = array("f")

    def observe(self, number: int, source: object, totals: _Totals) -> _Totals | None:
        """Record and return the increase since the previous call, if any. A new ``source`` has counted from zero."""
        before = self._totals if source is self._source else _ZERO
        self._source = source
        self._totals = totals
        if totals == before:
            return None
        self.append(number, increase := tuple(map(sub, totals, before, strict=True)))
        return increase

    def append(self, number: int, increase: _Totals) -> None:
        self._numbers.append(number)
        self._increases.extend(increase)
        if len(self._numbers) > MAX_SAMPLES:
            del self._numbers[0], self._increases[: len(_ZERO)]

    def list_rates(self, durations: Mapping[int, float], kinds: Sequence[str]) -> dict[str, Any]:
        """Return the rates of the three ``kinds`` in each sample. ``durations`` has its seconds, by sample number."""
        starts = {number: index * len(_ZERO) for index, number in enumerate(self._numbers)}
        rates: dict[str, Any] = {}
        for offset, kind in zip((0, 3, 6), kinds, strict=True):
            rate = rates[kind] = {"operations_per_second": [], "bytes_per_second": [], "latency_seconds": []}
            for number, seconds in durations.items():
                start = starts.get(number)
                totals = _ZERO if start is None else self._increases[start : start + len(_ZERO)]
                count, latency, size = (*totals, 0)[offset : offset + 3]
                rate["operations_per_second"].append(round(count / seconds, 2))
                rate["bytes_per_second"].append(round(size / seconds))
                rate["latency_seconds"].append(round(latency / count, 6) if count and latency else None)
        return rates


class LoadHistory:
    """The latest ``MAX_SAMPLES`` samples. The counters were zero at ``monotonic_seconds``."""

    def __init__(self, monotonic_seconds: float) -> None:
        self._sampled_at = monotonic_seconds
        self._number = 0
        self._samples: deque[tuple[int, float, float]] = deque(maxlen=MAX_SAMPLES)  # number, Unix time, duration
        self._volumes: dict[str, _Series] = {}
        self._all_volumes = _Series()
        self._link = _Series()

    def sample(
        self, monotonic_seconds: float, unix_time: float, volumes: Mapping[str, IoStatistics], link: LinkTraffic | None
    ) -> None:
        """Record the load since the previous sample, and forget the volumes that have been removed."""
        self._number += 1
        self._samples.append((self._number, unix_time, monotonic_seconds - self._sampled_at))
        self._sampled_at = monotonic_seconds

        total = _ZERO
        self._volumes = {name: self._volumes.get(name) or _Series() for name in volumes}
        for name, statistics in volumes.items():
            hosts = statistics.sum_hosts()
            totals = _list_totals(hosts.reads, hosts.writes, hosts.flushes)
            if increase := self._volumes[name].observe(self._number, statistics, totals):
                total = tuple(map(add, total, increase, strict=True))
        self._all_volumes.append(self._number, total)

        if link is not None:
            sent = link.answered_requests, link.answer_seconds, link.sent_bytes
            received = link.received_requests, 0, link.received_bytes
            self._link.observe(self._number, link, (*sent, *received, *_list_totals(link.round_trips)))

    def discard_samples(self) -> None:
        """Drop all samples, but keep the counters' values as the base of the next one."""
        self._samples.clear()

    def as_json(self, volume: str | None) -> dict[str, Any]:
        """Return the plots of the link and of ``volume``, or of all volumes together. A time is a sample's end."""
        durations = {number: seconds for number, _, seconds in self._samples}
        series = self._all_volumes if volume is None else self._volumes.get(volume) or _Series()
        return {
            "times": [round(unix_time, 1) for _, unix_time, _ in self._samples],
            "volume": series.list_rates(durations, ("read", "write", "flush")),
            "link": self._link.list_rates(durations, ("sent", "received", "probes")),
        }
