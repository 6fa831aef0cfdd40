"""A flush at a primary that has not noticed a takeover fails, or covers the host's writes through the survivor."""

from dataclasses import replace

import pytest

from target.replication.data_path.p_vol import PrimaryVolume
from tests.campaigns.simulation.event_loop import PROCESS
from tests.campaigns.simulation.features import make_takeover_features
from tests.campaigns.simulation.run import Result
from tests.campaigns.simulation.world import run_seed

pytestmark = pytest.mark.sample("none")

for_both_kinds = pytest.mark.parametrize("has_cluster", [False, True], ids=["active-active", "quorum"])


def run_takeovers(*, has_cluster: bool, has_write_cache: bool) -> list[Result]:
    features = replace(make_takeover_features(has_cluster=has_cluster), has_write_cache=has_write_cache)
    return [run_seed(seed, features=features) for seed in range(4)]


@for_both_kinds
@pytest.mark.parametrize("has_write_cache", [False, True], ids=["default", "cache"])
def test_power_loss_at_the_survivor_loses_no_flushed_write(has_cluster: bool, has_write_cache: bool) -> None:
    results = run_takeovers(has_cluster=has_cluster, has_write_cache=has_write_cache)

    assert [text for result in results for text in result.violations] == []
    assert all(result.checked for result in results)


@for_both_kinds
def test_local_flush_at_the_superseded_primary_is_detected(has_cluster: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    flush = PrimaryVolume.flush

    async def flush_locally_after_a_pause(self: PrimaryVolume) -> None:
        process = PROCESS.get()
        await (self._replica.volume.flush() if process and process.lag else flush(self))

    monkeypatch.setattr(PrimaryVolume, "flush", flush_locally_after_a_pause)

    results = run_takeovers(has_cluster=has_cluster, has_write_cache=True)
    assert any("could undo write" in text for result in results for text in result.violations)
