"""The runner of the levels: order, verdict, report and interruption, with shell commands as stages."""

import graphlib
import re
import tempfile
from pathlib import Path

import pytest

from tests.levels.__main__ import LEVELS, Level, run_level
from tests.levels.runner import Stage


@pytest.fixture(autouse=True)
def _in_scratch_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


def run(*stages: Stage, only: tuple[str, ...] = (), limit_minutes: float = 1) -> int:
    return run_level("level", Level("", stages, limit_minutes, needs_root=False), only)


def test_failed_stage_fails_the_level_and_later_stages_still_run(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(Stage("first", "printf 'the cause'; false"), Stage("second", "true", after=("first",))) == 1

    output = capsys.readouterr().out
    assert "first  | the cause\n" in output
    assert "'first' ends with:\nthe cause\n" in output
    assert re.search(r"\nfirst +0:\d\d +0:\d\d  FAILED\nsecond +0:\d\d +0:\d\d  passed\nlevel: FAILED", output)


def test_no_stage_starts_after_a_failed_prerequisite(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(Stage("install", "false", is_prerequisite=True), Stage("later", "true", after=("install",))) == 1
    assert "later" not in capsys.readouterr().out


def test_stages_keep_their_order_if_the_one_between_them_is_not_selected(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    stages = Stage("c", "echo 3", after=("b",)), Stage("b", "false", after=("a",)), Stage("a", "echo 1")
    assert run(*stages, only=("a", "c")) == 0

    assert re.findall(r"\| (.*)", capsys.readouterr().out) == ["$ echo 1", "1", "$ echo 3", "3"]
    assert not list(tmp_path.iterdir())


def test_signal_interrupts_the_stage_and_starts_no_other(capsys: pytest.CaptureFixture[str]) -> None:
    hung = Stage("hung", "trap 'echo report; exit 0' INT; kill -TERM $PPID; while :; do :; done")
    assert run(hung, Stage("later", "true", after=("hung",))) == 1

    output = capsys.readouterr().out
    assert "hung  | report\n" in output and ": interrupted" in output and "later" not in output


def test_hung_stage_fails_at_the_time_limit(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(Stage("hung", "sleep infinity"), limit_minutes=0.005) == 1
    assert "not finished within" in capsys.readouterr().out


@pytest.mark.parametrize("script", LEVELS)
def test_stages_wait_only_for_existing_stages_and_not_in_a_cycle(script: str) -> None:
    stages = LEVELS[script].stages
    order = graphlib.TopologicalSorter({stage.name: stage.after for stage in stages}).static_order()
    assert sorted(order) == sorted(stage.name for stage in stages)
