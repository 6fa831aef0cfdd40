"""Health and the events for a host that keeps losing its session."""

from pathlib import Path

import pytest

from pairvol.testing import ArrayFactory, Device

pytestmark = pytest.mark.sample("none")

HOST = "iqn.2026-11.org.example:clone"
ISID = bytes.fromhex("00023d000001")


def test_third_loss_of_a_session_is_reported(iscsi_array_factory: ArrayFactory, tmp_path: Path) -> None:
    array = iscsi_array_factory(state_dir=tmp_path)
    for _ in range(5):
        Device(array.url, HOST, isid=ISID).kill()  # like a tool that exits without a logout

    def log_in_again() -> None:
        array.call_on_close(Device(array.url, HOST, isid=ISID).kill)

    for _ in range(3):
        log_in_again()
    assert HOST not in array.pairvol("health").stdout

    log_in_again()
    assert f"{HOST}: keeps losing its session" in array.pairvol("health", check=False).stdout
    assert f"host {HOST}: keeps losing its session; check the MTU" in array.pairvol("events").stdout
