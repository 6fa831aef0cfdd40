"""A fault during a planned stop strands no good replica. ``scripts/verify interrupt --stops`` runs all cells."""

import pytest

from tests.campaigns.simulation.management.sweep import Selection, Verdict, sweep

pytestmark = pytest.mark.sample("none")

REGRESSIONS = (
    # QEMU's writes at paris are in flight during the handover.
    "active-berlin-witness-calm-paris/lose-witness/1",
    # Berlin wins the tiebreak, and then exits.
    "active-berlin-witness-calm-multipath/cut-link/[123]",
    "quorum-berlin-witness-calm-multipath/cut-link/[123]",
    # Berlin must not answer its only host with NOT READY when paris has won.
    "active-berlin-witness-calm-berlin/cut-link/2",
    # The group must not wait for its host until the container is killed.
    "passive-berlin-nowitness-resync-berlin/kill-berlin/1[12]",
    "passive-berlin-nowitness-return-multipath/kill-berlin/17",
    # If berlin exited before it has noticed the death of paris, it would strand the group.
    "active-berlin-nowitness-calm-multipath/kill-paris/3",
    "active-berlin-witness-return-none/restart-paris/3",
)


def list_problems(selection: Selection, allowed: set[Verdict]) -> list[str]:
    results = [each for results in sweep(selection) for each in results]
    assert len(results) > len(selection.list_subjects())  # each stop also runs without a fault
    return [f"{each.name}: {each.problem}" for each in results if each.verdict not in allowed]


def test_faults_that_once_stranded_a_group_need_no_excuse() -> None:
    assert list_problems(Selection(REGRESSIONS, are_stops=True), {Verdict.SERVED}) == []


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize("mode", ["active", "passive", "quorum"])
def test_hosts_are_served_in_a_sample_of_the_cells(mode: str) -> None:
    selection = Selection((f"{mode}-berlin-*-multipath",), sample=2, are_stops=True)
    assert list_problems(selection, {Verdict.SERVED, Verdict.EXCUSED}) == []
