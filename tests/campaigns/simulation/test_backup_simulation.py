"""Short runs of ``scripts/verify simulate --backups``: seeds pass and are reproducible."""

import asyncio

import pytest

from tests.campaigns.simulation.vault.world import run_backup_seed
from tests.support.client_tools import run_script

pytestmark = pytest.mark.sample("none")


@pytest.mark.parametrize("seed", range(4))
def test_seed_passes(seed: int) -> None:
    result = run_backup_seed(seed)
    assert not result.violations and result.checked and result.outcomes["recovery points"] >= 4


@pytest.mark.suite("campaigns")
@pytest.mark.slow
def test_seed_gives_same_digest_in_another_process() -> None:
    status, output = asyncio.run(run_script("tests.campaigns.simulation", "--backups", "--seed", "5", seconds=60.0))
    assert status == 0 and f"digest {run_backup_seed(5, digest=True).digest}" in output
