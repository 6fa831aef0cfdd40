"""The text of progress."""

from dataclasses import replace

import pytest

from storage_model.options.sizes import format_bytes
from storage_model.pair.states import PairState
from target.api.progress import Progress
from target.command_framework.progress_view import RateEstimator, format_progress
from target.management.pair_control.progress import GroupProgress, measure_progress
from tests.support.health import P_VOL

COPY = replace(P_VOL, state=PairState.COPY, size_bytes=16 << 20, differing_bytes=8 << 20)


def test_copy_progress_shows_rate_and_remaining_time() -> None:
    rates = RateEstimator()

    def format_at(now: float, differing_bytes: int) -> str:
        (progress,) = rates.add_rates([measure_progress([replace(COPY, differing_bytes=differing_bytes)])], now)
        return format_progress(progress)

    assert format_at(10.0, 8 << 20) == "copying quorum: 50%, 8.0 MiB of 16.0 MiB"
    assert format_at(14.0, 4 << 20) == ("copying quorum: 75%, 12.0 MiB of 16.0 MiB, 1.0 MiB/s, about 4 s")
    assert format_at(15.0, 0) == "copying quorum: 100%, 16.0 MiB of 16.0 MiB"


@pytest.mark.parametrize(("seconds", "text"), [(119, "119 s"), (250, "4 min"), (37800, "10 h")])
def test_long_remaining_time_is_shown_in_larger_units(seconds: int, text: str) -> None:
    assert format_progress(Progress("copying db", 0, seconds << 20, 1 << 20)).endswith(f"/s, about {text}")


def test_progress_of_a_wait_keeps_the_copies_that_have_ended() -> None:
    progress = GroupProgress()
    other = replace(COPY, volume_name="db", pair_name="db")
    assert progress.measure([COPY, other]) == Progress("copying quorum, db", 16 << 20, 32 << 20)
    assert progress.measure([P_VOL, other]) == Progress("copying db", 24 << 20, 32 << 20)


def test_progress_of_a_group_is_the_sum_of_its_copies() -> None:
    group = [COPY, replace(COPY, volume_name="db"), P_VOL]
    assert measure_progress(group) == Progress("copying quorum, db", 16 << 20, 32 << 20)
    assert measure_progress([replace(COPY, is_progress_known=False)]) == Progress("copying quorum")
    assert measure_progress([P_VOL]) == Progress("quorum is armed")


def test_amounts_have_binary_units() -> None:
    assert [format_bytes(n) for n in (0, 1536, 1 << 50)] == ["0 B", "1.5 KiB", "1024.0 TiB"]
