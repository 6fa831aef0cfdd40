"""Tests of ``scripts/verify chaos leaks`` and of its check."""

from pathlib import Path

import pytest

from tests.campaigns.chaos.leaks.resources import ResourceHistory
from tests.support.client_tools import run_script

pytestmark = pytest.mark.sample("none")


@pytest.mark.slow
@pytest.mark.suite("tools")
async def test_short_run_measures_every_process(tmp_path: Path) -> None:
    options = "--minutes", "1", "--seed", "1", "--directory", str(tmp_path / "leaks")
    status, output = await run_script("tests.campaigns.chaos", "leaks", *options, seconds=280.0)

    assert status == 0, output
    samples = (tmp_path / "leaks" / "resources.csv").read_text().splitlines()
    measured = {line.split(",")[1] for line in samples if ",memory MiB," in line}
    assert measured == {"berlin", "paris", "oslo", "witness", "shim-berlin", "shim-paris"}


@pytest.mark.parametrize(
    ("quantity", "values", "is_excessive"),
    [
        ("memory MiB", [50, 90, 90, 90, 90], False),
        ("memory MiB", [50, 60, 70, 80, 90], True),
        ("descriptors", [30, 30, 30, 40, 50], True),
        ("events", [0, 1000, 2000, 3000, 4000], False),
        ("events", [0, 2000, 4000, 6000, 8000], True),
    ],
)
def test_only_growth_in_the_second_half_is_excessive(
    tmp_path: Path, quantity: str, values: list[int], is_excessive: bool
) -> None:
    history = ResourceHistory(tmp_path / "resources.csv")
    for quarter, value in enumerate(values):
        history.add(quarter / 4, "berlin", {quantity: value})
    assert [trend.is_excessive for trend in history.list_trends()] == [is_excessive]
