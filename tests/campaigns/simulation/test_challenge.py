"""A fault at each step of a paced renewal and of an early arming. The reference is that run with plain renewals."""

from collections.abc import Iterator, Sequence
from itertools import cycle, product
from math import inf

import pytest

from storage_model.pair.timeouts import QUORUM_DEFENCE_SECONDS
from target.replication.control.arming import Arming
from tests.campaigns.simulation.challenge import Case, Mishap, run_challenge

pytestmark = pytest.mark.sample("none")

RENEWAL_STEPS = (0.0, 0.001, 0.004, 0.008, 0.012, 0.016, 0.02, 0.5, 0.95)
"""Seconds after a renewal was sent. Each message between the sites takes 0.005 s."""
ARMING_STEPS = (0.0, 0.02, 0.025, 0.03, 0.035, 0.04, 0.05, 0.08, 0.125, 0.135, 0.145, 0.155)
"""Seconds after the start of a challenger: its first RESERVE, the reset, the arming, its poll and its claim."""
TOPOLOGIES = ((False, True), (True, True), (False, False), (True, False))
"""Whether the challenger is at the owner's site, and whether the arrays have a witness."""
OVERDUE_SECONDS = QUORUM_DEFENCE_SECONDS + 0.5

FAULTS_OF_THE_PAIR = [
    (Mishap.LINK_RESET, 0.5),
    (Mishap.LINK_SILENT, inf),
    (Mishap.PEER_KILLED, inf),
    (Mishap.PEER_PAUSED, 6.0),
    (Mishap.ARRAY_PAUSED, 2.0),
    (Mishap.ARRAYS_PAUSED, 3.3),
    (Mishap.HYPERVISOR_PAUSED, 3.3),
]
FAULTS_OF_THE_OWNER = [(Mishap.SHIM_KILLED, 1.5), (Mishap.SHIM_PAUSED, 2.9), (Mishap.OWNER_PAUSED, 2.9)]
LOSSES_OF_THE_ARRAY = [(Mishap.ARRAY_KILLED, 1.0), (Mishap.ARRAY_PAUSED, 6.0)]


def list_cases(mishap: Mishap, seconds: float, challenges: Sequence[float] = (0.0, 0.9, 3.2)) -> Iterator[Case]:
    """Yield the fault at each step of a renewal, before and after the reset. The topologies take turns."""
    for moments, topology in zip(product(RENEWAL_STEPS, challenges), cycle(TOPOLOGIES)):
        yield Case(mishap, seconds, *moments, *topology)


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize(("mishap", "seconds"), [*FAULTS_OF_THE_PAIR, *FAULTS_OF_THE_OWNER])
def test_live_owner_keeps_the_disk_if_a_plain_one_does(mishap: Mishap, seconds: float) -> None:
    for case in list_cases(mishap, seconds):
        outcome = run_challenge(case, is_paced=True)
        assert not outcome.is_armed_early, case
        assert not outcome.is_owner_replaced or run_challenge(case, is_paced=False).is_owner_replaced, case


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize(("mishap", "seconds"), LOSSES_OF_THE_ARRAY)
def test_loss_of_the_owners_array_is_no_silence(mishap: Mishap, seconds: float) -> None:
    """A takeover leaves the disk without an owner. Either node can win that race, also with plain renewals."""
    for case in list_cases(mishap, seconds):
        assert not run_challenge(case, is_paced=True).is_armed_early, case


def test_pause_of_the_arrays_counts_as_one_tick(monkeypatch: pytest.MonkeyPatch) -> None:
    case = Case(Mishap.HYPERVISOR_PAUSED, 3.3, fault_at=0.95, challenge_at=0.9)
    assert not run_challenge(case, is_paced=True).is_armed_early

    monkeypatch.setattr(Arming, "silence_ticks", 1)  # a clock
    assert run_challenge(case, is_paced=True).is_armed_early


@pytest.mark.parametrize("mishap", [Mishap.OWNER_PAUSED, Mishap.SHIM_PAUSED])
def test_stall_that_ends_soon_after_the_reset_loses_the_disk_only_if_paced(mishap: Mishap) -> None:
    case = Case(mishap, 4.0, fault_at=0.95, challenge_at=4.0)

    assert run_challenge(case, is_paced=True).is_owner_replaced
    assert not run_challenge(case, is_paced=False).is_owner_replaced


@pytest.mark.parametrize(("is_rival_near", "has_witness"), TOPOLOGIES)
def test_overdue_owner_is_replaced_at_once(is_rival_near: bool, has_witness: bool) -> None:
    case = Case(Mishap.NONE, 0.0, 0.0, OVERDUE_SECONDS, is_rival_near, has_witness, is_owner_dead=True)
    outcome = run_challenge(case, is_paced=True)

    assert outcome.is_owner_replaced and outcome.is_armed_early
    assert outcome.seconds < 0.5


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize(("mishap", "seconds"), [*FAULTS_OF_THE_PAIR, *LOSSES_OF_THE_ARRAY, (Mishap.LINK_RESET, 7.0)])
def test_dead_owner_is_replaced_if_a_plain_one_is(mishap: Mishap, seconds: float) -> None:
    for step, topology in zip(ARMING_STEPS, cycle(TOPOLOGIES[:3])):
        case = Case(mishap, seconds, OVERDUE_SECONDS + step, OVERDUE_SECONDS, *topology, is_owner_dead=True)
        outcome = run_challenge(case, is_paced=True)
        assert outcome.is_owner_replaced or not run_challenge(case, is_paced=False).is_owner_replaced, case
