"""The number of ticks after which the disk watchdog abandons each kind of I/O."""

from unittest.mock import AsyncMock, Mock

import pytest

from storage_model.site_names import SiteNames
from target.replication.replica.disk_health import DiskWatchdog
from target.runtime.disk_work import DiskWork

pytestmark = pytest.mark.sample("one case")


@pytest.fixture
def volume():
    return Mock(is_stalled=False)


@pytest.fixture
def watchdog(volume):
    return DiskWatchdog("data", SiteNames(), volume, lambda: True, AsyncMock(), watched=True)


def count_ticks(watchdog, is_reached, limit=100):
    """Return the number of ticks after which the condition holds, or None if it does not within ``limit``."""
    for ticks in range(1, limit + 1):
        watchdog.tick()
        if is_reached():
            return ticks
    return None


@pytest.mark.parametrize(
    ("work", "is_blocked", "slow_ticks", "stalled_ticks"),
    [
        (DiskWork.READ, False, 3, 13),
        (DiskWork.CHANGE, True, 3, 13),
        (DiskWork.CHANGE, False, 15, 25),
        (DiskWork.FLUSH, True, 15, 25),
    ],
)
async def test_hung_io_is_slow_and_then_abandoned(watchdog, volume, work, is_blocked, slow_ticks, stalled_ticks):
    volume.is_stalled = is_blocked
    watchdog.begin_io(Mock(), work)
    assert count_ticks(watchdog, lambda: watchdog.is_slow) == slow_ticks
    assert count_ticks(watchdog, lambda: watchdog.is_stalled) == stalled_ticks - slow_ticks


async def test_time_restarts_when_an_earlier_change_completes_but_only_up_to_twice_the_limit(watchdog):
    *earlier, last = (watchdog.begin_io(Mock(), DiskWork.CHANGE) for _ in range(3))
    for each in earlier:
        assert count_ticks(watchdog, lambda: watchdog.is_stalled, limit=20) is None
        watchdog.end_io(each)
    assert count_ticks(watchdog, lambda: last.has_timed_out) == 9


async def test_time_does_not_restart_for_a_later_change_or_a_read(watchdog):
    others = [watchdog.begin_io(Mock())]
    stuck = watchdog.begin_io(Mock(), DiskWork.CHANGE)
    watchdog.tick()
    others.append(watchdog.begin_io(Mock(), DiskWork.CHANGE))
    watchdog.tick()
    for each in others:
        watchdog.end_io(each)
    assert count_ticks(watchdog, lambda: stuck.has_timed_out) == 23
