"""Benchmark statistics: ratios of paired samples, and their verdicts against the bars (performance targets)."""

from dataclasses import astuple

import pytest

from scripts.benchmark.bars import BARS, FLOORS, Bar, judge
from scripts.benchmark.hung_disk import HUNG_DISK_MEASURES
from scripts.benchmark.measures import comparisons, matching_names
from scripts.benchmark.pairs import PAIR_MEASURES
from scripts.benchmark.samples import Pair, Quantity, Sample, Spread, Value, ratios
from scripts.benchmark.sessions import SINGLE_MEASURES

SLOW_MINUTE = 10.0
ALONE = (*SINGLE_MEASURES, *HUNG_DISK_MEASURES, *PAIR_MEASURES)


def sample(rate: float, cost: float = 1e-5, relay_cost: float = 0.0) -> Sample:
    """Return a sample of about one second of 4 KiB operations."""
    operations = round(rate)
    return Sample(operations, operations / rate, 4096, cost * operations, 1e-6, relay_cost * operations)


def test_sample_derives_rate_throughput_and_cpu_costs() -> None:
    one = Sample(1000, 0.5, 4096, server_seconds=0.02, client_seconds=0.03, relay_seconds=0.04)
    assert one.rate == 2000 and one.throughput == 2000 * 4096
    assert (one.server_cost, one.client_cost, one.relay_cost) == pytest.approx((2e-5, 3e-5, 4e-5))


def test_result_is_the_median_of_ratios_not_the_ratio_of_medians() -> None:
    """A slow period of the machine affects both samples of a pair, so it must not change the result."""
    pairs = [
        Pair(sample(3000), sample(1000)),
        Pair(sample(3000 / SLOW_MINUTE), sample(1000 / SLOW_MINUTE)),
        Pair(sample(6000), sample(1000)),
    ]
    assert astuple(ratios(pairs, Quantity.RATE)) == pytest.approx((3, 3, 6))


def test_ratio_divides_the_first_sample_by_the_second() -> None:
    pair = Pair(sample(3000, cost=1e-5, relay_cost=2e-5), sample(1000, cost=4e-5))
    assert pair.ratio(Quantity.RATE) == pytest.approx(3)
    assert pair.ratio(Quantity.LATENCY) == pytest.approx(1 / 3)
    assert pair.ratio(Quantity.SERVER_CPU) == pytest.approx(0.25)
    assert pair.ratio(Quantity.SHIM_CPU) == pytest.approx(2)


def test_spread_of_an_empty_list_raises() -> None:
    with pytest.raises(ValueError, match="no figures"):
        Spread.of([])


@pytest.mark.parametrize(
    ("relation", "figure", "verdict"),
    [("≥", 3.0, "pass"), ("≥", 2.99, "short"), ("≤", 3.0, "pass"), ("≤", 3.01, "short")],
)
def test_bar_passes_at_its_limit_and_falls_short_beyond_it(relation: str, figure: float, verdict: str) -> None:
    bar = Bar("it", "measure", Quantity.VALUE, relation, 3.0)
    assert [judged.verdict for judged in judge([bar], {}, {"measure": Value((figure,), "×")})] == [verdict]


def test_bar_without_samples_is_reported_as_not_measured() -> None:
    bars = [Bar("it", "measure", quantity, "≥", 3.0) for quantity in Quantity]
    assert {judged.verdict for judged in judge(bars, {"measure": []}, {})} == {"not measured"}


def test_a_comparison_is_judged_by_its_own_quantity() -> None:
    bars = [Bar("", "it", Quantity.RATE, "≥", 3.0), Bar("", "it", Quantity.SERVER_CPU, "≤", 0.35)]
    judged = judge(bars, {"it": [Pair(sample(3500, cost=2e-5), sample(1000, cost=4e-5))]}, {})
    assert [each.figure for each in judged] == pytest.approx([3.5, 0.5])
    assert [each.verdict for each in judged] == ["pass", "short"]


def test_every_bar_has_a_measure_of_its_own_kind() -> None:
    """A bar with a misspelled measure name could never fail."""
    compared, alone = {each.name for each in comparisons()}, {each.name for each in ALONE}
    for bar in (*BARS, *FLOORS):
        of_value = bar.quantity in (Quantity.VALUE, Quantity.P99, Quantity.GREATEST)
        assert bar.measure in (alone if of_value else compared), bar


def test_every_floor_refers_to_a_comparison() -> None:
    """--check has no time for the other measures."""
    assert {floor.measure for floor in FLOORS} <= {each.name for each in comparisons()}


def test_quick_run_omits_only_the_listed_slow_measures() -> None:
    quick = {each.name for each in comparisons() if each.quick} | {each.name for each in ALONE if each.quick}
    assert {bar.measure for bar in BARS if bar.measure not in quick} == {
        "growth-64-luns-write", "growth-1tib-write", "growth-64-sessions-write",
        "pair-copy-vs-dd", "pair-copy-in-memory-vs-iperf3", "pair-copy-vs-nbdcopy",
        "pair-copy-in-memory-vs-nbdcopy", "pair-write-during-resync", "pair-delta-resync",
        "stretched-write-4k-qd32", "stretched-write-4k-qd1", "leased-read-4k-qd32-s-vol",
    }  # fmt: skip


def test_measure_names_are_unique() -> None:
    names = [each.name for each in comparisons()] + [each.name for each in ALONE]
    assert len(names) == len(set(names))


@pytest.mark.parametrize(
    ("pattern", "fitting"),
    [
        ("read-4k-vs-tgt", {"read-4k-vs-tgt"}),
        ("4k-vs-tgt", {"read-4k-vs-tgt", "random-read-4k-vs-tgt"}),
        ("read-*", {"read-4k-vs-tgt", "read-4k-vs-istgt"}),
        ("write", set()),
    ],
)
def test_pattern_selects_measures_by_substring_or_glob(pattern: str, fitting: set[str]) -> None:
    names = ["read-4k-vs-tgt", "random-read-4k-vs-tgt", "read-4k-vs-istgt"]
    assert matching_names(names, [pattern]) == fitting


def test_middle_of_a_value_is_its_median() -> None:
    assert Value((1.0, 9.0, 2.0), "s").middle == 2.0


@pytest.mark.parametrize(
    ("quantity", "figure"), [(Quantity.VALUE, 50.0), (Quantity.P99, 99.0), (Quantity.GREATEST, 100.0)]
)
def test_bar_can_apply_to_the_median_p99_or_maximum(quantity: Quantity, figure: float) -> None:
    value = Value(tuple(map(float, reversed(range(101)))), "ms")
    bars = [Bar("it", "measure", quantity, "≤", figure + change, "ms") for change in (0, -0.5)]
    judged = judge(bars, {}, {"measure": value})
    assert [each.figure for each in judged] == [figure] * 2
    assert [each.verdict for each in judged] == ["pass", "short"]


@pytest.mark.parametrize("quantity", [Quantity.VALUE, Quantity.P99, Quantity.GREATEST])
def test_single_figure_is_the_median_p99_and_maximum(quantity: Quantity) -> None:
    assert Value((3.0,), "s").figure(quantity) == 3.0
