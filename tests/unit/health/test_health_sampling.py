"""A large array skips periodic health samples only while it is quiet."""

import pytest

from target.health.pace import QUIET_SECONDS, HealthPace


@pytest.mark.parametrize(
    ("volumes", "is_quiet", "samples", "checks"),
    [(49, True, 40, 40), (100, False, 40, 20), (100, True, 10, 10), (1000, False, 40, 8), (1000, True, 10, 2)],
)
def test_samples_are_skipped_only_by_a_large_quiet_array(
    volumes: int, is_quiet: bool, samples: int, checks: int
) -> None:
    pace = HealthPace()
    pace.note_activity(0)
    assert pace.tick(volumes, 0) == (True, False)

    ticks = [pace.tick(volumes, QUIET_SECONDS + is_quiet) for _ in range(40)]
    assert list(map(sum, zip(*ticks, strict=True))) == [samples, checks]
