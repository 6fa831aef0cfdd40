"""Measures of a pair: initial copy, resync, and RESERVE latency of a quorum volume."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from statistics import median

from scripts.benchmark.samples import Quantity, Value
from scripts.benchmark.sessions import SingleMeasure
from scripts.pair_cost.copies import (
    DD,
    IPERF3,
    MEBIBYTE,
    NBDCOPY,
    Copier,
    Rates,
    delta_resyncs,
    in_memory,
    initial_copies,
    writes_during_resync,
)
from scripts.pair_cost.reserve import reserve_times

_COPY_BYTES, _LOAD_BYTES, _DELTA_BYTES = 512 * MEBIBYTE, 1024 * MEBIBYTE, 4096 * MEBIBYTE
_WRITES = 2000
"""Host writes per run: few enough to finish before a resync of ``_LOAD_BYTES`` does."""
_RESERVES = 60
"""RESERVE commands per repetition."""


def _initial_copy(other: Copier, directory: Path, root: Path, repetitions: int) -> Value:
    """Measure the throughput of an initial copy relative to ``other``, to new files on disk and including the flush."""
    return _rates(initial_copies(directory, root, _COPY_BYTES, repetitions, other))


def _initial_copy_in_memory(other: Copier, directory: Path, root: Path, repetitions: int) -> Value:
    """Measure the throughput of an initial copy relative to ``other``, over existing data on tmpfs."""
    with in_memory(_COPY_BYTES) as memory:
        return _rates(initial_copies(memory, root, _COPY_BYTES, repetitions, other, onto_data=True))


def _rates(found: Sequence[Rates]) -> Value:
    ours, others = (median(getattr(rates, side) for rates in found) / 1e6 for side in ("ours", "other"))
    return Value(tuple(rates.ratio for rates in found), "×", f"{ours:,.0f} / {others:,.0f} MB/s")


def _writes_during_resync(directory: Path, root: Path, repetitions: int) -> Value:
    """Measure host write IOPS during a resync, relative to the IOPS without a resync."""
    found, longer = writes_during_resync(directory, root, _LOAD_BYTES, repetitions, _WRITES)
    during, without = (median(getattr(pair, side).rate for pair in found) for side in ("ours", "other"))
    note = f"{during:,.0f} / {without:,.0f} IOPS"
    if longer < repetitions:
        note += f"; {repetitions - longer} resyncs ended before the writes did"
    return Value(tuple(pair.ratio(Quantity.RATE) for pair in found), "×", note)


def _reserve(directory: Path, root: Path, repetitions: int) -> Value:
    """Measure the milliseconds from RESERVE to GOOD, which includes a durable commit at both arrays."""
    times = reserve_times(directory, root, _RESERVES * repetitions)
    value = Value(tuple(figure for figures in times.values() for figure in figures), "ms")
    by_kind = ", ".join(f"by {kind} {median(figures):.3g} ms" for kind, figures in times.items())
    return Value(value.figures, value.unit, f"99th percentile {value.figure(Quantity.P99):.3g} ms; {by_kind}")


def _delta_resync(directory: Path, root: Path, repetitions: int) -> Value:
    """Measure the bytes that a resync sends per byte changed. The count is exact, so ``repetitions`` is ignored."""
    found = list(delta_resyncs(directory, root, _DELTA_BYTES))
    seconds = ", ".join(f"{each.share:.1%} in {each.copied.seconds:.2f} s" for each in found)
    return Value(tuple(each.ratio for each in found), "×", f"of {_DELTA_BYTES >> 30} GiB {seconds}")


PAIR_MEASURES = (
    SingleMeasure("pair-reserve", _reserve),
    SingleMeasure("pair-copy-vs-dd", partial(_initial_copy, DD), quick=False),
    SingleMeasure("pair-copy-vs-nbdcopy", partial(_initial_copy, NBDCOPY), quick=False),
    SingleMeasure("pair-copy-in-memory-vs-iperf3", partial(_initial_copy_in_memory, IPERF3), quick=False),
    SingleMeasure("pair-copy-in-memory-vs-nbdcopy", partial(_initial_copy_in_memory, NBDCOPY), quick=False),
    SingleMeasure("pair-write-during-resync", _writes_during_resync, quick=False),
    SingleMeasure("pair-delta-resync", _delta_resync, quick=False),
)
