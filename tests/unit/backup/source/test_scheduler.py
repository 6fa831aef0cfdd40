"""The times at which schedules run, under virtual time, with real snapshots and a real vault."""

import asyncio
import re
from collections.abc import AsyncIterator
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from target.backup import service
from target.backup.source import job
from target.catalog.catalog import BackupSchedule, SnapshotSchedule
from target.catalog.retention import Retention
from target.catalog.tuning import NO_TUNING
from target.management.execution import scheduled_job, scheduler
from target.management.execution.scheduled_job import MAX_RETRY_SECONDS, REFRESH_SECONDS
from target.management.execution.scheduler import Scheduler
from target.runtime.host_load import HostLoad
from target.runtime.pacer import Pacer
from tests.support.snapshot_storage import Bench
from tests.support.vault_bench import VaultBench

pytestmark = pytest.mark.sample("none")

EVERY = 300
_START = 1_800_000_000 + EVERY // 2
"""A Unix time in the middle of a period."""


def make_array(source: Bench) -> MagicMock:
    """Return a stand-in for an array without a peer, which serves the volume of ``source``."""
    config = MagicMock(pending=None, encrypted=False, rbd=None, block_length=512, tuning=NO_TUNING)
    config.configure_mock(name="v", group="", physical_block_length=None, is_thin=True, quorum=False)
    volume = MagicMock(config=config, pair=None, control=None, filter=source.volume, stalls=AsyncMock())
    volume.configure_mock(name="v", shared_name="v", wwid="w", has_foreign_writes=False, content=None)
    volume.unit = MagicMock(volume=source.volume, is_restoring=False, offline=None)
    volume.backend.gateway = None
    volumes = MagicMock(values=lambda: [volume], list_controls=lambda _: [], stamps=AsyncMock())
    volumes.__getitem__.return_value = volumes.get.return_value = volume
    volumes.pacer = Pacer(HostLoad(lambda: False), asyncio.get_running_loop().time, asyncio.sleep)
    volumes.__contains__.return_value = True
    volumes.groups.select.return_value = [MagicMock(volume="v", shared_name="v")]
    array = MagicMock(volumes=volumes, snapshots=source.snapshots, peer=None)
    array.configure_mock(**{"config.site_name": "paris", "metadata.identity": "1"})
    return array


class Site:
    """One schedule of ``kind``, whose results are stored in ``store``. ``offset`` sets the site's clock."""

    def __init__(self, bench: VaultBench, kind: str) -> None:
        self.bench = bench
        self.offset = _START
        self._is_backup = kind == "backup"
        self.store = bench.files if self._is_backup else bench.source.store
        self._marks: bytes = b"{}"
        self._files = MagicMock(load=lambda kind, *_: kind.decode(self._marks))
        self._files.write_secret = lambda _, data: setattr(self, "_marks", data)
        self._catalog = MagicMock()
        self.catalog = self._catalog.version.catalog = SimpleNamespace(
            backups={"v": BackupSchedule("1", EVERY, "oslo", "")} if kind == "backup" else {},
            schedules={"v": SnapshotSchedule("1", EVERY, Retention(2))} if kind == "snapshot" else {},
        )

    def time(self) -> float:
        return self.offset + self.monotonic()

    def monotonic(self) -> float:
        return asyncio.get_running_loop().time()

    async def start(self) -> None:
        await self.bench.source.start(self.time)
        array = make_array(self.bench.source)
        array.remote = MagicMock(catalog=self._catalog.version.catalog, conflicts=())
        self.backups = service.BackupService(array, MagicMock(files=self._files), self._catalog, MagicMock())
        self.scheduler = Scheduler(array, self._catalog, AsyncMock(), self.backups)
        await self.scheduler.start()

    async def count_runs(self, seconds: float) -> int:
        """Return the number of snapshots or recovery points that are taken in the next ``seconds``."""
        before = self._count_all_runs()
        await asyncio.sleep(seconds)
        return self._count_all_runs() - before

    def _count_all_runs(self) -> int:
        return len(self.list_states()) if self._is_backup else max(self.bench.source.store.files, default=0)

    def list_states(self) -> list[str]:
        points = self.bench.vault.list_points().get("v", [])
        return [each.problem or "valid" for each in points] if self._is_backup else self.bench.source.states


@pytest.fixture(params=["snapshot", "backup"])
async def site(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    site = Site(bench := await VaultBench().start(), request.param)
    bench.clock = site.monotonic  # so the two clocks differ by decades
    client = MagicMock(call=bench.vault.call)
    client.__enter__.return_value = client
    monkeypatch.setattr(job, "VaultClient", lambda *_: client)
    monkeypatch.setattr(job, "VaultToken", MagicMock())
    monkeypatch.setattr(service, "load_settings", lambda _: None)
    for module in (job, scheduled_job, scheduler):
        monkeypatch.setattr(module, "time", site)
    monkeypatch.setattr(asyncio, "to_thread", AsyncMock(side_effect=lambda work, *arguments: work(*arguments)))
    await site.start()
    assert await site.count_runs(5) == 1
    yield site
    await site.scheduler.stop()


@pytest.mark.sample("one case")
async def test_schedule_runs_at_the_start_of_each_period(site: Site) -> None:
    assert [await site.count_runs(each) for each in (EVERY // 2 - 6, 2, 3 * EVERY)] == [0, 1, 3]


async def test_backup_that_the_peer_has_just_added_is_listed_before_the_next_tick(site: Site) -> None:
    site.catalog.backups["new"] = BackupSchedule("2", EVERY, "oslo", "")
    assert "new" in site.backups.list_jobs()


async def test_schedule_with_a_time_of_day_runs_at_that_time(site: Site) -> None:
    for schedules in (site.catalog.backups, site.catalog.schedules):
        schedules |= {name: replace(each, every_seconds=86400, at_seconds=9 * 3600) for name, each in schedules.items()}
    assert [await site.count_runs(each) for each in (9 * 3600 - site.time() % 86400 - 2, 4, 600)] == [0, 1, 0]


@pytest.mark.parametrize("periods", [-100_000, -1, 1, 100_000])
async def test_clock_jump_causes_no_burst_no_gap_and_no_expiry(site: Site, periods: int) -> None:
    assert await site.count_runs(EVERY) == 1
    site.offset += periods * EVERY
    assert await site.count_runs(10) <= 1
    assert site.list_states() == ["valid", "valid"]
    assert [await site.count_runs(EVERY) for _ in range(3)] == [1, 1, 1]


@pytest.mark.parametrize(("downtime", "runs"), [(10, 0), (50 * EVERY, 1)])
async def test_restart_runs_once_only_if_periods_were_missed(site: Site, downtime: int, runs: int) -> None:
    await site.scheduler.stop()
    await asyncio.sleep(downtime)
    await site.start()
    assert await site.count_runs(60) == runs


async def test_failed_run_is_reported_and_retried_within_its_period(site: Site) -> None:
    site.store.is_full = True
    assert await site.count_runs(3 * EVERY) == 0
    assert re.search("the disk is full|it has no space", site.scheduler.update()[0].problem)
    site.store.is_full = False
    await asyncio.sleep(MAX_RETRY_SECONDS + 2)
    assert site.list_states() == ["valid", "valid"] and not site.scheduler.update()[0].problem


@pytest.mark.parametrize("site", ["backup"], indirect=True)
async def test_point_of_a_superseded_peer_does_not_count_for_its_period(site: Site) -> None:
    await site.scheduler.stop()
    await asyncio.sleep(EVERY)
    await site.bench.back_up(EVERY)
    await site.start()
    assert await site.count_runs(10) == 1


@pytest.mark.parametrize("site", ["backup"], indirect=True)
async def test_point_of_a_superseded_peer_is_displaced_after_a_failed_attempt(site: Site) -> None:
    await site.scheduler.stop()
    await asyncio.sleep(EVERY)
    await site.bench.back_up(EVERY)
    await site.start()
    site.bench.source.store.is_full = True
    assert await site.count_runs(5) == 0
    site.bench.source.store.is_full = False
    assert await site.count_runs(2 * MAX_RETRY_SECONDS) == 1


@pytest.mark.parametrize("site", ["backup"], indirect=True)
async def test_damage_is_reported_between_transfers_and_adds_no_point(site: Site) -> None:
    await site.bench.source.volume.write(0, b"x" * 512)
    assert await site.count_runs(EVERY // 2) == 1
    for name, content in site.bench.files.contents.items():
        if name.endswith(".data"):
            content[:] = bytes(len(content))
    damaged = (await site.bench.verify())[-1]
    assert await site.count_runs(REFRESH_SECONDS + 2) == 0
    assert site.scheduler.update()[0].damaged_point == damaged.point
    assert await site.count_runs(2 * MAX_RETRY_SECONDS) == 0


@pytest.mark.parametrize("site", ["backup"], indirect=True)
@pytest.mark.parametrize("periods", [-100, 100])
async def test_clock_jump_at_the_vault_adds_one_point_so_that_none_is_overdue(site: Site, periods: int) -> None:
    site.bench.clock = lambda: site.monotonic() + 1000 * EVERY
    await asyncio.sleep(EVERY // 2)
    site.bench.clock = lambda: site.monotonic() + (1000 + periods) * EVERY
    assert [await site.count_runs(REFRESH_SECONDS + 2) for _ in range(3)] == [1, 0, 0]


async def test_due_schedules_take_turns_and_hung_ones_do_not_stop_the_others(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def hang(*_: object) -> None:
        await asyncio.Event().wait()

    work = AsyncMock(side_effect=hang)
    monkeypatch.setattr(scheduler._SnapshotJob, "_expire", work)
    monkeypatch.setattr(job.BackupJob, "_compare", work)
    schedules = site.catalog.backups or site.catalog.schedules
    schedules |= {str(number): schedules["v"] for number in range(3 * scheduled_job.MAX_TURNS)}

    for turn in (1, 2, 3):
        await asyncio.sleep(scheduled_job.TURN_SECONDS - 1)
        assert work.call_count == turn * scheduled_job.MAX_TURNS
