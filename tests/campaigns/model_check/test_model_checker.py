"""Short runs of the model checker: small scopes pass, mutants are caught, and the transition tables are accurate."""

import asyncio
from dataclasses import replace
from functools import partial

import pytest

from storage_model.pair.states import FenceLevel
from tests.campaigns.model_check.array_machine import ArrayMachine, Command, DiskImage, Output, View
from tests.campaigns.model_check.automaton import Automaton
from tests.campaigns.model_check.fingerprint import Fingerprint
from tests.campaigns.model_check.mutants import MUTANTS
from tests.campaigns.model_check.scope import SCOPES, Budget, Scope
from tests.campaigns.model_check.search import Limits, Outcome, Violation
from tests.campaigns.model_check.stepped_loop import SteppedLoop
from tests.campaigns.model_check.workers import run_search
from tests.support.cdbs import RESERVE_6

pytestmark = pytest.mark.sample("one case")

SMALL = (
    Scope("race", "", (0, 1), Budget(reserves=2, timeouts=1)),
    Scope("deaths", "", (0, 1), Budget(reserves=2, deaths=1)),
    Scope("writes", "", (0, 1), Budget(reserves=1, writes=2), owner=0),
    Scope("one host", "", (0,), Budget(reserves=1, cuts=1, crashes=1), owner=0),
)


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize("scope", SMALL, ids=lambda scope: scope.name)
def test_small_bound_is_explored_to_the_end_without_a_violation(scope: Scope) -> None:
    outcome = run_search(scope, Limits(audits=20))
    assert outcome.violation is None, describe_outcome(outcome)
    assert outcome.complete and outcome.states > 200 and outcome.audited == 20


@pytest.mark.suite("campaigns")
@pytest.mark.slow
def test_depth_limited_search_is_complete_with_unexpanded_states() -> None:
    whole = run_search(SCOPES["race"], Limits(audits=0))
    bounded = run_search(replace(SCOPES["race"], depth=20), Limits(audits=0))
    assert bounded.complete and (bounded.depth, bool(bounded.frontier)) == (20, True)
    assert 0 < bounded.ends < whole.ends and bounded.states < whole.states
    assert run_search(SCOPES["race"], Limits(depth=20, audits=0)).states == bounded.states


def test_search_stopped_by_state_limit_is_incomplete() -> None:
    outcome = run_search(SCOPES["start"], Limits(states=1_500, audits=0))
    assert not outcome.complete and outcome.frontier


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, scope in SCOPES.items() if not scope.has_tiebreak])
def test_first_600_states_of_active_passive_scope_have_no_violation(name: str) -> None:
    outcome = run_search(SCOPES[name], Limits(states=600, audits=2))
    assert outcome.violation is None, describe_outcome(outcome)
    assert outcome.states >= 600 or outcome.complete


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        *("active-active-witness", "active-active-plain", "active-active-challenge"),
        *("planned-swap", "planned-stop", "split-swap", "forced-split", "forced-group", "bad-saves-swap"),
    ],
)
def test_small_scope_of_an_active_active_pair_is_explored_to_the_end(name: str) -> None:
    outcome = run_search(SCOPES[name], Limits(audits=5))
    assert outcome.violation is None, describe_outcome(outcome)
    assert outcome.complete and outcome.states > 300


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["regroup-cut", "regroup-crash", "active-active-swap-blind"])
def test_change_of_an_active_active_pair_during_a_fault_has_no_violation(name: str) -> None:
    outcome = run_search(SCOPES[name], Limits(audits=0))
    assert outcome.violation is None, describe_outcome(outcome)
    assert outcome.complete


@pytest.mark.suite("campaigns")
@pytest.mark.slow
def test_active_active_io_during_link_loss_has_no_violation() -> None:
    outcome = run_search(SCOPES["active-active-forward"], Limits(states=1_000, audits=5))
    assert outcome.violation is None, describe_outcome(outcome)
    assert outcome.states >= 1_000


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["renewal", "swap-primary", "stop-claim-primary", "forced", "loser-in-flight", "remount-primary"]
)
def test_small_scope_with_automatic_failover_is_explored_to_the_end(name: str) -> None:
    outcome = run_search(SCOPES[f"failover-{name}"], Limits(audits=2))
    assert outcome.violation is None, describe_outcome(outcome)
    assert outcome.complete and outcome.states > 100


def describe_outcome(outcome: Outcome) -> str:
    assert outcome.violation is not None
    return "\n".join([outcome.violation.invariant, *outcome.violation.trace])


QUICK_MUTANTS = frozenset(
    "goes-on-without-asking silence-is-refusal forwarded-twice gate-held younger-each-time "
    "renewal-ignored last-mark-missing promise-broken promises-forgotten read-then-put swap-through-copy "
    "unsaved-promise loser-keeps-the-wwid forgery-counts retired-while-connected failover-by-halves "
    "witness-forgets arbitrates-before-tiebreak renewal-unconfirmed release-awaits-peer late-renewal-withdraws "
    "claim-moves-one-pair winner-needs-peer data-not-fenced loser-not-drained release-lifts-fence "
    "takeover-lifts-fence handover-lifts-fence restart-lifts-fence remount-overlooked-in-tiebreak".split()
)
"""The mutants with a tiebreak that are caught quickly. ``scripts/verify explore --variants`` checks the others too."""


@pytest.mark.suite("campaigns")
@pytest.mark.parametrize(
    "name", [name for name, mutant in MUTANTS.items() if name in QUICK_MUTANTS or not mutant.scope.has_tiebreak]
)
@pytest.mark.slow
def test_mutant_is_caught(name: str) -> None:
    mutant = MUTANTS[name]
    with mutant.applied():
        outcome = run_search(mutant.scope, Limits(states=60_000, audits=0))
    assert outcome.violation is not None
    assert mutant.is_caught_by(outcome.violation), outcome.violation.invariant
    assert mutant.scope in SCOPES.values() and (not mutant.scope.depth or outcome.depth < mutant.scope.depth)
    assert len(outcome.violation.trace) == outcome.violation.length >= 1


@pytest.mark.parametrize("name", MUTANTS)
def test_mutant_matches_the_attributes_and_signatures_of_the_product(name: str) -> None:
    with MUTANTS[name].applied():
        pass


def test_exception_catches_no_mutant() -> None:
    for site in "AB":
        crash = Violation(f"rest: array {site}: handling a frame from the peer raised IndexError()", [], 1)
        assert [name for name, mutant in MUTANTS.items() if mutant.is_caught_by(crash)] == []


def test_trace_shows_events_and_outputs() -> None:
    with MUTANTS["resync-is-a-no-op"].applied():
        outcome = run_search(MUTANTS["resync-is-a-no-op"].scope, Limits(audits=0))
    assert outcome.violation is not None
    trace = outcome.violation.trace
    assert "sends RESERVE; array" in trace[0] and "gets GOOD" in trace[-1]
    assert any("sends PROPOSE epoch 3" in line for line in trace)


@pytest.mark.suite("campaigns")
@pytest.mark.slow
def test_search_is_deterministic() -> None:
    first, second = (run_search(SMALL[0], Limits(states=3_000, audits=0)) for _ in range(2))
    assert replace(first, seconds=0) == replace(second, seconds=0)


# ------------------------------------------------------------------------------------------------------ building blocks


def test_crash_discards_volatile_reservation() -> None:
    scope = SCOPES["start"]
    array: Automaton[DiskImage, Output, View] = Automaton(lambda image: ArrayMachine(0, image, (0,), FenceLevel.DATA))
    state = array.start(scope.image(0))
    state, _ = array.step(state, ("command", 0, Command("RESERVE", 0, RESERVE_6)))
    assert array.views[state].holder is not None
    assert array.start(array.views[state].image) == array.start(scope.image(0)) != state


def test_fingerprint_depends_on_coroutine_progress() -> None:
    async def story(pause: asyncio.Future[None]) -> None:
        for number in range(3):
            if number:
                await pause

    def after(steps: int) -> bytes:
        loop = SteppedLoop.make()
        pause = loop.create_future()
        task = loop.create_task(story(pause))
        loop.run_until_quiet()
        if steps:
            pause.set_result(None)
            loop.run_until_quiet()
        digest = Fingerprint().digest([task])
        loop.abandon()
        return digest

    assert after(0) == after(0) != after(1)


def test_fingerprint_depends_on_position_of_iterator_on_the_stack() -> None:
    class Pause:
        def __await__(self):
            yield

    async def story(items: list[int]) -> None:
        for _ in items:
            await Pause()

    coroutine = story([5, 5, 5])
    digests = set()
    for _ in range(3):
        coroutine.send(None)
        digests.add(Fingerprint().digest([coroutine]))
    coroutine.close()
    assert len(digests) == 3


def test_fingerprint_ignores_addresses_of_tasks_in_asyncio_wait() -> None:
    loops = []

    def digest() -> bytes:
        loop = SteppedLoop.make()
        loops.append(loop)  # keep it alive, so that the next loop's tasks get other addresses
        pause = loop.create_future()

        async def pausing() -> None:
            await pause

        async def story() -> None:
            await asyncio.wait([loop.create_task(pausing()) for _ in range(4)])

        task = loop.create_task(story())
        loop.run_until_quiet()
        return Fingerprint().digest([task])

    digests = {digest() for _ in range(20)}
    for loop in loops:
        loop.abandon()
    assert len(digests) == 1


def test_loop_that_never_becomes_idle_raises() -> None:
    loop = SteppedLoop.make()

    def again() -> None:
        loop.call_soon(again)

    again()
    with pytest.raises(AssertionError, match="not enough"):
        loop.run_until_quiet()


def test_fingerprint_does_not_change_a_partial() -> None:
    """Otherwise a replay, which takes no fingerprints on its way, ends in another state than the search did."""
    observed = partial(max, 1)
    unobserved = partial(max, 1)
    Fingerprint().digest([observed])
    assert Fingerprint().digest([partial(observed, 2)]) == Fingerprint().digest([partial(unobserved, 2)])
