"""Short runs of ``scripts/verify simulate --backups``: seeds pass and are reproducible, and mutants are caught."""

import asyncio

import pytest

from tests.simulation.mutants import apply_mutant
from tests.simulation.vault.mutants import BACKUP_MUTANTS
from tests.simulation.vault.world import run_backup_seed
from tests.support.client_tools import run_script

CAUGHT_WITHIN = 200
"""The system suite also runs these seeds without a mutant."""


@pytest.mark.parametrize("seed", range(4))
def test_seed_passes(seed: int) -> None:
    result = run_backup_seed(seed)
    assert not result.violations and result.checked and result.outcomes["recovery points"] >= 4


@pytest.mark.slow
@pytest.mark.parametrize("name", BACKUP_MUTANTS)
def test_mutant_is_caught(name: str) -> None:
    with apply_mutant(name):
        violation = next((text for seed in range(CAUGHT_WITHIN) for text in run_backup_seed(seed).violations), "")
    assert violation.startswith(("oslo:", "berlin:", "paris:")), "an invariant must fail, and not the mutant's code"


@pytest.mark.slow
def test_seed_gives_same_digest_in_another_process() -> None:
    status, output = asyncio.run(run_script("tests.simulation", "--backups", "--seed", "5", seconds=60.0))
    assert status == 0 and f"digest {run_backup_seed(5, digest=True).digest}" in output
