"""The measurements behind the health report: onset times, blocked disks and free space."""

from pathlib import Path

import pytest

from target.api.site_facts import DiskState
from target.health.monitor import History, measure_file_systems


def test_state_keeps_its_first_time_until_it_changes_or_is_no_longer_observed() -> None:
    history = History()
    assert [history.since("link", state, now) for now, state in enumerate("uudd")] == [0, 0, 2, 2]
    history.expire()
    history.expire()
    assert history.since("link", "d", 9) == 9


@pytest.mark.parametrize(
    ("samples", "state"),
    [
        ("....xxxx", DiskState.OK),
        ("...xxxxx", DiskState.STALLED),
        ("x.x.x.x.x", DiskState.SLOW),
        ("xxxxx......", DiskState.OK),
    ],
)
def test_disk_is_slow_or_stalled_only_if_it_is_found_blocked_repeatedly(samples: str, state: DiskState) -> None:
    history = History()
    for sample in samples:
        history.add_disk_sample({"db"} if sample == "x" else set())
    assert history.assess_disk("db") is state


def test_files_on_one_file_system_are_summed_and_devices_are_left_out(tmp_path: Path) -> None:
    files = [tmp_path / name for name in ("a", "b")]
    for file in files:
        with file.open("wb") as opened:
            opened.truncate(1 << 30)
    (found,) = measure_file_systems(tmp_path, [*files, tmp_path / "missing", Path("/dev/null")])
    assert (found.path, found.has_state_directory) == (str(tmp_path), True)
    assert found.unallocated_bytes > 1 << 30 and 0 < found.free_bytes <= found.total_bytes
