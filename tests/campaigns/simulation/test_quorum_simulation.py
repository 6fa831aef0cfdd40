"""Short runs of ``scripts/verify simulate --quorum``: seeds pass and are reproducible."""

import pytest

from tests.campaigns.simulation.features import draw_quorum_features
from tests.campaigns.simulation.world import run_quorum_seed
from tests.support.campaigns import sampled

pytestmark = pytest.mark.sample("none")


@pytest.mark.suite("campaigns")
@pytest.mark.parametrize("seed", sampled(range(8), 2))
def test_seed_passes(seed: int) -> None:
    result = run_quorum_seed(seed)

    assert not result.violations
    assert result.checked
    if draw_quorum_features(seed).scenario is None:  # the others have no cluster nodes
        assert result.outcomes["service starts"] and result.outcomes["writes"]


@pytest.mark.suite("campaigns")
@pytest.mark.slow
def test_seed_gives_same_digest_each_time() -> None:
    assert run_quorum_seed(1, digest=True).digest == run_quorum_seed(1, digest=True).digest
