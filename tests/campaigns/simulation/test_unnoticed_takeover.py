"""A flush at a primary that has not noticed a takeover fails, or covers the host's writes through the survivor."""

from dataclasses import replace

import pytest

from target.replication.data_path import p_vol
from target.replication.data_path.p_vol import PrimaryVolume
from tests.campaigns.simulation import unnoticed_takeover
from tests.campaigns.simulation.event_loop import PROCESS
from tests.campaigns.simulation.features import Features, Twist, make_takeover_features
from tests.campaigns.simulation.run import Result
from tests.campaigns.simulation.world import run_seed

for_both_kinds = pytest.mark.parametrize("has_cluster", [False, True], ids=["active-active", "quorum"])


def make_features(twist: Twist, *, has_cluster: bool) -> Features:
    """Turn the write cache on, so that only the rule of the early flush makes the survivor write through."""
    return replace(make_takeover_features(twist, has_cluster=has_cluster), has_write_cache=True)


def run_takeovers(twist: Twist, *, has_cluster: bool) -> list[Result]:
    features = make_features(twist, has_cluster=has_cluster)
    return [run_seed(seed, features=features) for seed in range(4)]


@for_both_kinds
@pytest.mark.parametrize("twist", Twist)
def test_power_loss_at_the_survivor_loses_no_flushed_write(twist: Twist, has_cluster: bool) -> None:
    results = run_takeovers(twist, has_cluster=has_cluster)

    assert [text for result in results for text in result.violations] == []
    assert any(result.outcomes["early reply used"] for result in results)
    assert twist is not Twist.SWAP or any(result.outcomes["swap in doubt"] for result in results)


@for_both_kinds
@pytest.mark.parametrize("twist", Twist)
def test_local_flush_at_the_superseded_primary_is_detected(
    twist: Twist, has_cluster: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    flush = PrimaryVolume.flush

    async def flush_locally_after_a_pause(self: PrimaryVolume) -> None:
        process = PROCESS.get()
        await (self._replica.volume.flush() if process and process.lag else flush(self))

    monkeypatch.setattr(unnoticed_takeover, "TWISTS_WITH_RUNNING_CLOCKS", ())
    monkeypatch.setattr(p_vol, "must_write_through", lambda replica: False)
    monkeypatch.setattr(PrimaryVolume, "flush", flush_locally_after_a_pause)

    results = run_takeovers(twist, has_cluster=has_cluster)
    assert any("could undo write" in text for result in results for text in result.violations)


@pytest.mark.xfail(raises=AssertionError, strict=True, reason="the operator must keep such a primary's machine off")
@pytest.mark.parametrize("twist", [Twist.REPLACEMENT, Twist.DELETION])
def test_primary_that_was_given_up_while_its_clocks_stood_completes_no_flush(
    twist: Twist, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unnoticed_takeover, "TWISTS_WITH_RUNNING_CLOCKS", ())
    features = make_features(twist, has_cluster=True)

    for seed in range(60):
        assert not run_seed(seed, features=features).violations
