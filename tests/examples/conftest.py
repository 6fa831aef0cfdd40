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
def connect(request):
    """A function that logs in to the disk under test as the named host, and returns the device."""
    url = request.config.getoption("--disk") or request.getfixturevalue("iscsi_array").url
    with ExitStack() as devices:
        yield lambda host="host-a": devices.enter_context(Device(url, f"iqn.2026-11.org.example:{host}"))
