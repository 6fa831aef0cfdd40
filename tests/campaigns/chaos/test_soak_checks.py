"""The checks of the soak test must be able to fail."""

from pathlib import Path

import pytest

from tests.campaigns.chaos.soak.records import BLOCK_BYTES, RING_BYTES, SLOTS, Ring
from tests.campaigns.chaos.soak.resources import ResourceHistory

pytestmark = pytest.mark.sample("none")

RING = Ring(2)
LAST = SLOTS + 123
"""A record of several blocks, in the second turn of the ring."""


def write(disk: Path, number: int, length: int | None = None) -> None:
    with disk.open("r+b") as file:
        file.seek(RING.locate(number)[0])
        file.write(RING.encode(number)[:length])


@pytest.fixture
def disk(tmp_path: Path) -> Path:
    """A disk with the records before LAST."""
    with (path := tmp_path / "disk").open("wb") as file:
        file.truncate(2 * RING_BYTES)
    for number in range(1, LAST):
        write(path, number)
    return path


def test_disk_with_all_records_passes(disk: Path) -> None:
    assert RING.find_lost(disk, LAST - 1) == []
    assert RING.find_lost(disk, LAST - 50) == []
    assert RING.find_instant(disk) == LAST - 1


def test_incomplete_last_record_is_an_instant_but_must_not_be_acknowledged(disk: Path) -> None:
    write(disk, LAST, BLOCK_BYTES)
    assert RING.find_instant(disk) == LAST
    assert RING.find_lost(disk, LAST) == [LAST]


def test_slot_with_its_previous_record_is_a_lost_write(disk: Path) -> None:
    write(disk, 100)
    assert RING.find_lost(disk, LAST - 1) == [SLOTS + 100]
    assert RING.find_instant(disk) is None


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
