"""The pacing of a resync: the hosts that it yields to, and the locks that it holds meanwhile."""

import asyncio

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairState, PairVerb
from target.replication.data_path.copy_report import send_report
from target.replication.resync import copy_task
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import TEST_UNIT_READY, write_cdb
from tests.support.two_sites.array import BLOCK, REGIONS, Site, block, has_locked_range
from tests.support.two_sites.hosts import execute
from tests.support.two_sites.pairs import Pair, active_active_pair

pytestmark = pytest.mark.sample("one case")


class StoppedTime:
    """The time of a site's pacer, which stands still until :meth:`resume`. A paced copy stops at its second step."""

    def __init__(self, site: Site) -> None:
        self.has_waiter = asyncio.Event()
        self._resumed = asyncio.Event()
        self._now = 1000.0
        site.replica.copy.pacer.clock = lambda: self._now
        site.replica.copy.pacer.sleep = self._sleep

    async def _sleep(self, seconds: float) -> None:
        self.has_waiter.set()
        await self._resumed.wait()
        self._now += seconds

    def resume(self) -> None:
        self._resumed.set()


@pytest.fixture
async def time(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> StoppedTime:
    """The time at the P-VOL of a split pair, in which all regions differ."""
    monkeypatch.setattr(copy_task, "CHUNK_REGIONS", 1)
    await pair.arm()
    for region in range(REGIONS):
        assert await pair.a.write(region * REGION_BYTES // BLOCK, "changed")
    return StoppedTime(pair.a)


def make_busy(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(site.server.host_load, "is_busy", lambda now: True)


async def test_paced_resync_blocks_neither_writes_nor_a_split(
    pair: Pair, time: StoppedTime, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_busy(pair.a, monkeypatch)
    await pair.a.do(PairVerb.RESYNC)
    await asyncio.wait_for(time.has_waiter.wait(), 10)
    await pair.quiet()
    assert len(pair.a.replica.dirty) and not pair.a.replica.host_gate.in_flight
    assert not has_locked_range(pair.a.replica)
    assert await pair.a.write((REGIONS - 1) * REGION_BYTES // BLOCK, "meanwhile")
    await pair.split()
    time.resume()
    await pair.a.do(PairVerb.RESYNC)
    await pair.until(PairState.PAIR)
    assert pair.a.replica.copy.pacer.waiting_jobs == 0


async def test_resync_without_hosts_never_waits(pair: Pair, time: StoppedTime) -> None:
    await pair.a.do(PairVerb.RESYNC)
    await pair.until(PairState.PAIR)
    assert not time.has_waiter.is_set()


async def test_resync_that_hosts_wait_for_is_not_paced(
    pair: Pair, time: StoppedTime, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_busy(pair.b, monkeypatch)
    fetching = StoppedTime(pair.b)
    await pair.b.do(PairVerb.SWAP_RESYNC)
    await pair.until(PairState.PAIR)
    assert not fetching.has_waiter.is_set()


async def test_resync_yields_to_hosts_at_the_s_vol_and_reports_its_speed_there(
    pair: Pair, time: StoppedTime, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy = pair.a.replica.copy
    reported = asyncio.Event()
    monkeypatch.setattr(copy, "wait_for_throttle", lambda count: reported.wait())
    monkeypatch.setattr(copy, "measure_speed", lambda: 12345)
    make_busy(pair.b, monkeypatch)
    await pair.a.do(PairVerb.RESYNC)
    await pair.quiet()
    send_report(pair.a.replica)
    await wait_until(lambda: pair.b.control.status().bytes_per_second == 12345, what="the speed at the S-VOL")
    await pair.quiet()
    reported.set()
    await asyncio.wait_for(time.has_waiter.wait(), 10)
    time.resume()
    await pair.until(PairState.PAIR)


@pytest.mark.parametrize("is_fast", [False, True])
@pytest.mark.parametrize("is_forwarded", [False, True])
async def test_host_write_is_load_at_both_sites_but_a_path_check_is_not(*, is_fast: bool, is_forwarded: bool) -> None:
    async with active_active_pair() as pair:
        if is_fast:
            pair.enable_fast_path()
        site = pair.b if is_forwarded else pair.a
        loads = [each.server.host_load for each in (pair.a, pair.b)]
        await execute(site, write_cdb(0), block("first"))
        before = [each.commands for each in loads]
        await execute(site, TEST_UNIT_READY)
        assert [each.commands for each in loads] == before
        assert (await execute(site, write_cdb(0), block("second"))).status == 0
        assert all(load.commands > count for load, count in zip(loads, before, strict=True))
