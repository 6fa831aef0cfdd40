"""A host that has seen WCE = 0 sends no flush, so its volume writes through, also in the next run of the array."""

from pathlib import Path

import pytest

from pairvol.testing import ModeField, start_array
from tests.support.fault_commands import read_letters

pytestmark = pytest.mark.sample("one case")


@pytest.mark.parametrize(("has_seen_cache_off", "kept"), [(True, b"x"), (False, b"\0")])
def test_unflushed_write_after_a_restart_survives_a_power_cut_if_the_host_saw_the_cache_off(
    tmp_path: Path, has_seen_cache_off: bool, kept: bytes
) -> None:
    with start_array("1M", state_dir=tmp_path) as array:
        disk = array.device()
        disk.mode_select(ModeField.WCE, False)
        if has_seen_cache_off:
            assert not disk.mode_sense(ModeField.WCE)
        array.power_cut()  # the host does not log out
    with start_array("1M", state_dir=tmp_path) as array:
        disk = array.device()
        assert disk.mode_sense(ModeField.WCE)
        disk.write(0, b"x" * 512)
        array.power_cut()
        array.restart()
        assert read_letters(array.device()) == kept
