"""Kills the source and the vault in the middle of transfers, while a host writes to the group in a known order.

Write number ``n`` goes to a fixed place, and is sent only after write ``n - 1`` has succeeded. The highest number in a
recovery point therefore determines all of its data. ``BACKUP_KILLS=30`` makes the run longer.
"""

import asyncio
import os
import random
import time
from contextlib import suppress
from pathlib import Path

import pytest

from initiator_shim.initiator.session_errors import SessionError
from storage_model.errors import UserError
from storage_model.options.token import VaultToken
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.protection import Protection
from target.backup.data_path.copier import Copier
from target.backup.data_path.transfer import download
from target.backup.data_path.transport import VaultClient
from target.backup.model.protocol import LIST, ListRequest, RecoveryPoint, VaultAccess
from target.testing.harness.waiting import wait_until
from tests.support.backups import SECONDS, SIZE_BYTES, SitesWithVault, find_volume, running_installation, using
from tests.support.cdbs import write_cdb
from tests.support.fake_disk import FakeDisk
from tests.support.managed_sites import ManagedSite
from tests.support.vault_bench import as_image

KILLS = int(os.environ.get("BACKUP_KILLS", "2"))
_VOLUMES = "db", "log"
_WRITE_BYTES = 4096
_WRITES_PER_REGION = 40
"""The writes move slowly through the volumes, so that later ones do not hide a region that a transfer has missed."""
_PAUSE_SECONDS = 0.005


def describe_write(number: int) -> tuple[str, int, bytes]:
    """Return the volume, the byte offset and the data of a write."""
    start = number // _WRITES_PER_REGION * REGION_BYTES % SIZE_BYTES
    offset_bytes = start + random.Random(number).randrange(0, REGION_BYTES, _WRITE_BYTES)
    return _VOLUMES[number % 2], offset_bytes, number.to_bytes(8) * (_WRITE_BYTES // 8)


async def write_in_order(installation: SitesWithVault, acknowledged: list[int]) -> None:
    """Write until cancelled. Like a multipath host, repeat a failed write at any site."""
    while True:
        site = random.choice((installation.sites.berlin, installation.sites.paris))
        with suppress(SessionError, UserError, AssertionError):  # the last stands for any status but GOOD
            async with using(site, "db") as db, using(site, "log") as log:
                while True:
                    volume, offset_bytes, data = describe_write(number := len(acknowledged) + 1)
                    await (db if volume == "db" else log)(write_cdb(offset_bytes // 512, len(data) // 512), data, 0)
                    acknowledged.append(number)
                    await asyncio.sleep(_PAUSE_SECONDS)
        await asyncio.sleep(50 * _PAUSE_SECONDS)


async def check_point(vault: VaultAccess, point: RecoveryPoint) -> int:
    """Check that ``point`` has exactly the writes up to some number, and return that."""
    assert not point.problem
    disks = {name: FakeDisk(SIZE_BYTES) for name in _VOLUMES}
    await download(vault, point, {name: as_image(disk) for name, disk in disks.items()}, Copier())
    found = {name: disk.contents() for name, disk in disks.items()}
    offsets = range(0, SIZE_BYTES, _WRITE_BYTES)
    last = max(int.from_bytes(data[at : at + 8]) for data in found.values() for at in offsets)
    expected = {name: bytearray(SIZE_BYTES) for name in _VOLUMES}
    for volume, offset_bytes, data in map(describe_write, range(1, last + 1)):
        expected[volume][offset_bytes : offset_bytes + len(data)] = data
    wrong = [name for name in _VOLUMES if found[name] != expected[name]]
    assert not wrong, f"{point.point} is not the state after write {last}"
    return last


async def kill_during_transfer(installation: SitesWithVault, *, is_vault: bool) -> bool:
    """Kill and restart the sender or the vault. Return False if the transfer may have completed before that."""
    sites = installation.sites.berlin, installation.sites.paris
    luns = [(await find_volume(sites[0], name))["lun"] for name in _VOLUMES]

    async def is_protected() -> bool:
        return all([(await site.status(lun)).protection is Protection.PROTECTED for site in sites for lun in luns])

    async def list_senders() -> list[ManagedSite]:
        return [site for site in sites if (await site.manage("backup list"))["schedules"][0]["total_bytes"]]

    async def list_times() -> set[float]:
        return {each["created_at"] for each in (await installation.oslo.manage("backup list", name="shop"))["points"]}

    await wait_until(is_protected, within=SECONDS, what="the resync")
    before = await list_times()
    sender, *_ = await wait_until(list_senders, within=SECONDS, what="a transfer")
    victim = installation.oslo if is_vault else sender
    killed_at = time.time()
    await victim.kill()
    await victim.start()
    return all(each > killed_at for each in await list_times() - before)


async def wait_for_new_point(installation: SitesWithVault) -> str:
    now = time.time()
    return str((await installation.wait_for_point(lambda point: point["created_at"] > now))["id"])


@pytest.mark.slow
@pytest.mark.suite("tools")
async def test_every_point_is_a_state_of_the_group_despite_kills(tmp_path: Path) -> None:
    acknowledged: list[int] = []
    kills: list[bool] = []
    lower_limits: dict[str, int] = {}  # the writes that were acknowledged before a point began, by its ID
    async with running_installation(tmp_path, keep="500s") as installation, asyncio.TaskGroup() as tasks:
        host = tasks.create_task(write_in_order(installation, acknowledged))
        await installation.add_backup(every="2s", rate="1M")
        while (hits := sum(kills)) < KILLS:
            assert len(kills) < 10 * KILLS, "the kills do not interrupt transfers"
            kills.append(await kill_during_transfer(installation, is_vault=hits % 2 == 1))
            count = len(acknowledged)
            lower_limits[await wait_for_new_point(installation)] = count
        host.cancel()
        await installation.sites.stop()
        with VaultClient(VaultToken.decode(installation.token)) as vault:
            points = (await vault.call(LIST, ListRequest("shop"))).points
            lasts = {point.id: await check_point(vault, point) for point in points}
    print(f"{len(kills)} kills, {len(acknowledged)} writes, {len(points)} points")
    assert list(lasts.values()) == sorted(lasts.values()) and len(set(lasts.values())) > KILLS // 2
    assert all(lasts[key] >= count for key, count in lower_limits.items() if key in lasts)
    for site in (installation.oslo, installation.sites.berlin, installation.sites.paris):
        assert "Traceback" not in site.log and "internal error" not in site.log
