"""Short runs of ``scripts/verify simulate --quorum``: seeds pass and are reproducible, and mutants are caught."""

import pytest

from tests.simulation.mutants import apply_mutant
from tests.simulation.quorum_mutants import QUORUM_MUTANTS
from tests.simulation.world import run_quorum_seed
from tests.support.campaigns import sampled

CAUGHT_WITHIN = 60


@pytest.mark.parametrize("seed", sampled(range(8), 2))
def test_seed_passes(seed: int) -> None:
    result = run_quorum_seed(seed)

    assert not result.violations
    assert result.outcomes["service starts"] and result.outcomes["writes"]


@pytest.mark.slow
def test_seed_gives_same_digest_each_time() -> None:
    assert run_quorum_seed(1, digest=True).digest == run_quorum_seed(1, digest=True).digest


@pytest.mark.slow
@pytest.mark.parametrize("name", QUORUM_MUTANTS)
def test_mutant_is_caught(name: str) -> None:
    with apply_mutant(name):
        seed = next(seed for seed in range(CAUGHT_WITHIN) if run_quorum_seed(seed).violations)

    assert not run_quorum_seed(seed).violations
