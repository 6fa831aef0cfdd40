"""The progress lines of ``pairvol status --watch`` and ``--wait``."""

from dataclasses import replace

from initiator_shim.pair_control.display import PairUnit
from initiator_shim.pair_control.progress import CopyProgress
from storage_model.options.sizes import format_bytes
from storage_model.pair.states import PairRole, PairState
from target.cli.live_output import fit_to_terminal, redraw
from tests.support.health import P_VOL

UNPAIRED = replace(P_VOL, role=PairRole.SMPL, state=PairState.SMPL)


def test_copy_progress_shows_bar_rate_and_remaining_time() -> None:
    copy = replace(P_VOL, state=PairState.COPY, copy_percent=50, differing_bytes=8 << 20)
    progress = CopyProgress()
    assert progress.format_lines([PairUnit(1, copy)], 10.0) == [
        "quorum: copying, 50% [##########..........] 8.0 MiB left"
    ]
    copy = replace(copy, copy_percent=75, differing_bytes=4 << 20)
    assert progress.format_lines([PairUnit(1, copy)], 14.0) == [
        "quorum: copying, 75% [###############.....] 4.0 MiB left, 1.0 MiB/s, 4 s remaining"
    ]
    assert progress.format_lines([PairUnit(1, P_VOL)], 15.0) == ["quorum: armed"]
    assert progress.format_lines([PairUnit(1, UNPAIRED)], 16.0) == ["quorum: not paired"]
    assert fit_to_terminal(["abcdef", "b"], 4, 3) == ["abc", "b"]
    assert fit_to_terminal(["a", "b", "c"], 80, 3) == ["a", "(3 lines)"]
    assert redraw(["a", "b"], 2) == "\x1b[2A\r\x1b[Ja\nb\n"
    assert [format_bytes(n) for n in (0, 1536, 1 << 50)] == ["0 B", "1.5 KiB", "1024.0 TiB"]


def test_copy_progress_omits_the_rate_once_nothing_is_left() -> None:
    copy = replace(P_VOL, state=PairState.COPY, copy_percent=50, differing_bytes=8 << 20)
    progress = CopyProgress()
    progress.format_lines([PairUnit(1, copy)], 10.0)
    done = replace(copy, copy_percent=100, differing_bytes=0)
    assert progress.format_lines([PairUnit(1, done)], 11.0) == ["quorum: copying, 100%"]
