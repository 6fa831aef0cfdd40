"""The mutants of the simulators for replication, the quorum disk and backups. Only the expected check catches each."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cache
from itertools import islice
from types import SimpleNamespace

import pytest

from target.replication.control.votes import Votes
from target.replication.replica.write_gate import WriteGate
from target.testing.harness.processes import ROOT
from tests.campaigns.simulation.directed_test_runner import find_failed_assertion
from tests.campaigns.simulation.features import Features, draw_features, draw_quorum_features
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.mutant import DirectedTest, Method, Mutant, Search
from tests.campaigns.simulation.mutants import ALL_MUTANTS, MUTANTS
from tests.campaigns.simulation.quorum_mutants import QUORUM_MUTANTS
from tests.campaigns.simulation.run import Result
from tests.campaigns.simulation.vault.mutants import BACKUP_MUTANTS
from tests.campaigns.simulation.vault.world import run_backup_seed
from tests.campaigns.simulation.world import run_quorum_seed, run_seed
from tests.support.managed_sites import run_module
from tests.support.mutation import BrokenMutant

pytestmark = pytest.mark.sample("one case")

MAX_RUNS = 200
"""The limit of a search. It is far above the usual number, because most changes of the product alter every run."""
MAX_SEED = 1_000_000


def list_names(kind: type[Search | DirectedTest], mutants: Mapping[str, Mutant] = MUTANTS) -> list[str]:
    return [name for name, mutant in mutants.items() if isinstance(mutant.caught_by, kind)]


def get_search(mutant: Mutant) -> Search:
    assert isinstance(mutant.caught_by, Search)
    return mutant.caught_by


def select_seeds(mutant: Mutant, draw: Callable[[int], Features]) -> Iterable[int]:
    search = get_search(mutant)
    relevant = (seed for seed in range(MAX_SEED) if search.is_relevant(draw(seed)))
    return islice(relevant, MAX_RUNS)


@cache
def passes_without_mutant(simulate: Callable[[int], Result], seed: int) -> bool:
    return not simulate(seed).violations


def check_caught(mutant: Mutant, simulate: Callable[[int], Result], seeds: Iterable[int]) -> None:
    """Check that one of ``seeds`` violates the expected invariant with the mutant, and passes without it."""
    invariant = get_search(mutant).invariant
    other_failures = []

    for seed in seeds:
        with mutant.applied():
            result = simulate(seed)
        if result.violated_invariant is invariant:
            assert passes_without_mutant(simulate, seed), f"seed {seed} also fails without the mutant"
            return
        other_failures += [f"seed {seed}: {text}" for text in result.violations]

    pytest.fail(f"no seed violates {invariant.name} ({invariant.value}); other failures: {other_failures[:3]}")


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize("name", list_names(Search))
def test_replication_mutant_violates_its_invariant(name: str) -> None:
    mutant = MUTANTS[name]
    check_caught(mutant, run_seed, select_seeds(mutant, draw_features))


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize("name", list_names(Search, QUORUM_MUTANTS))
def test_quorum_mutant_violates_its_invariant(name: str) -> None:
    mutant = QUORUM_MUTANTS[name]
    check_caught(mutant, run_quorum_seed, select_seeds(mutant, draw_quorum_features))


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize("name", BACKUP_MUTANTS)
def test_backup_mutant_violates_its_invariant(name: str) -> None:
    check_caught(BACKUP_MUTANTS[name], run_backup_seed, range(MAX_RUNS))


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize("name", list_names(DirectedTest, ALL_MUTANTS))
async def test_mutant_fails_the_assertion_of_its_directed_test(name: str) -> None:
    status, output, errors = await run_module("tests.campaigns.simulation.directed_test_runner", name)
    assert status == 0, output + errors


def test_each_invariant_has_a_mutant_that_the_simulator_catches() -> None:
    checks = [mutant.caught_by for mutant in ALL_MUTANTS.values()]
    assert {check.invariant for check in checks if isinstance(check, Search)} == set(Invariant)


def test_mutants_match_the_signatures_of_the_product() -> None:
    for mutant in ALL_MUTANTS.values():
        with mutant.applied():
            pass


def test_directed_tests_exist() -> None:
    checks = [mutant.caught_by for mutant in ALL_MUTANTS.values()]
    for check in checks:
        if isinstance(check, DirectedTest):
            source = (ROOT / check.file).read_text()
            assert f"def {check.name}(" in source, check
            assert check.assertion and check.assertion in source, check


@pytest.mark.parametrize("replacement", [lambda: None, lambda self, extra: None, lambda self, *, extra: None])
def test_mutant_with_a_wrong_signature_fails_the_test(replacement: Method) -> None:
    mutant = Mutant((WriteGate, "drain", lambda original: replacement), caught_by=Search(Invariant.RECOVERY))

    with pytest.raises(BrokenMutant, match="drain has a wrong signature"):
        check_caught(mutant, run_seed, [0])


def _make_raising_mutant(error: Exception) -> Mutant:
    async def propose(*arguments: object, **named: object) -> None:
        raise error

    return Mutant((Votes, "propose", lambda original: propose), caught_by=Search(Invariant.RECOVERY))


@pytest.mark.suite("campaigns")
@pytest.mark.slow
def test_mutant_that_raises_an_index_error_fails_the_test() -> None:
    with pytest.raises(BrokenMutant, match="raised IndexError"):
        check_caught(_make_raising_mutant(IndexError()), run_seed, [0])


@pytest.mark.suite("campaigns")
@pytest.mark.slow
def test_exception_that_ends_a_run_violates_no_invariant() -> None:
    with pytest.raises(pytest.fail.Exception, match=r"no seed violates RECOVERY.*ZeroDivisionError"):
        check_caught(_make_raising_mutant(ZeroDivisionError()), run_seed, [0])


def test_mutant_is_broken_even_if_the_product_handles_its_error() -> None:
    product = SimpleNamespace(first=lambda items: None)
    mutant = Mutant((product, "first", lambda original: lambda items: items[0]), caught_by=Search(Invariant.RECOVERY))

    with pytest.raises(BrokenMutant, match="raised IndexError"), mutant.applied(), suppress(IndexError):
        product.first([])


def test_exception_within_an_assertion_is_not_a_failed_assertion() -> None:
    def check(items: list[int]) -> None:
        assert items[0] == 1

    with pytest.raises(AssertionError) as wrong_value:
        check([2])
    with pytest.raises(IndexError) as exception:
        check([])

    assert find_failed_assertion(wrong_value) == "assert items[0] == 1"
    assert find_failed_assertion(exception) == ""
