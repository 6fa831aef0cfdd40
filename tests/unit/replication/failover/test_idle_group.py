"""The failover tasks of a protected, idle group wait for events instead of polling."""

import asyncio

import pytest

from storage_model.pair.timeouts import RESYNC_MIN_BACKOFF_SECONDS
from target.replication.failover.monitor import enable_failover
from target.testing.harness.waiting import wait_until
from tests.support.two_sites import array
from tests.support.two_sites.pairs import active_active_pair


async def test_protected_idle_group_has_no_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    sleeping: set[object] = set()

    async def sleep(seconds: float) -> None:
        sleeping.add(task := asyncio.current_task())
        await array.sleep(seconds)
        sleeping.remove(task)

    def enable(group, local_array, witness, claims, _):
        group.auto_resync._sleep = sleep
        return enable_failover(group, local_array, witness, claims, sleep)

    monkeypatch.setattr(array, "enable_failover", enable)
    async with active_active_pair() as pair:
        await wait_until(lambda: not sleeping, what="the end of all polling")
        assert all(replica.record.is_clean for replica in pair.replicas)
        await array.sleep(2 * RESYNC_MIN_BACKOFF_SECONDS)
        assert not sleeping
