"""The fixture ``connect``, with which the same tests run on pairvol's array or on any other iSCSI disk.

pytest tests/examples                                       # a new array for each test
pytest tests/examples --disk=iscsi://HOST:PORT/TARGET/LUN   # another disk, WHOSE DATA THE TESTS OVERWRITE
"""

from contextlib import ExitStack

import pytest

from pairvol.testing import Device


def pytest_addoption(parser):
    parser.addoption("--disk", help="the URL of a disk to test instead of pairvol's array")


@pytest.fixture
def connect(request, pairvol_report):
    """A function that logs in to the disk under test as the named host, and returns the device."""
    url = request.config.getoption("--disk") or request.getfixturevalue("iscsi_array").url
    with Device(url, retry_unit_attention=True) as disk:
        # A failed test can have left a persistent reservation.
        disk.send("PERSISTENT RESERVE OUT/REGISTER AND IGNORE EXISTING KEY", service_action_reservation_key=1)
        disk.send("PERSISTENT RESERVE OUT/CLEAR", reservation_key=1)

    with ExitStack() as devices:
        yield lambda host: devices.enter_context(Device(url, f"iqn.2026-11.org.example:{host}"))
