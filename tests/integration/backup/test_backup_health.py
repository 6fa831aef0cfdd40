"""The health of backups and schedules, and its advice, on array processes."""

import asyncio
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from storage_model.errors import UserError
from target.api.health_report import Health, Kind
from target.management.execution.context import FIRST_CONNECTION_SECONDS
from target.testing.harness.processes import running
from tests.support.backups import (
    RARELY,
    SIZE_BYTES,
    SitesWithVault,
    find_volume,
    flip_bit,
    read_all,
    running_installation,
    scribble,
)
from tests.support.health_waits import has_exactly, has_no_findings, wait_for_health
from tests.support.managed_sites import ManagedSite

pytestmark = pytest.mark.slow


@pytest.fixture
async def installation(tmp_path: Path) -> AsyncIterator[SitesWithVault]:
    async with running_installation(tmp_path) as started:
        yield started


async def follow_advice(health: Health, site: ManagedSite, choice: int = 0) -> None:
    for finding in health.findings:
        done = await site.cli(*finding.fixes[choice].command.split()[1:])
        assert done.status == 0, done.error
    await wait_for_health(site, has_no_findings)


async def test_all_sites_show_progress_and_age_and_failures_clear(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    paris = installation.sites.paris
    oslo = installation.oslo
    await wait_for_health(oslo, has_no_findings)
    await scribble(berlin, "db", 0, SIZE_BYTES)
    await berlin.manage("backup add", name="shop", token=installation.token, every="300d", rate="64K")
    await wait_for_health(paris, lambda health: any("of 8.0 MiB" in each.progress_text for each in health.schedules))
    assert not (await wait_for_health(oslo, lambda health: health.schedules)).findings
    await installation.add_backup(every="300d", rate="1G")
    await berlin.manage("backup add", name="shop", every=RARELY)
    await berlin.manage("backup run", name="shop")
    assert "300d" in (await wait_for_health(oslo, lambda health: health.schedules)).schedules[0].settings_text
    await oslo.manage("backup expect", name="shop", every=RARELY, force=True)
    for site in (oslo, paris):
        await wait_for_health(site, lambda health: health.schedules and RARELY in health.schedules[0].settings_text)
    assert "shop: a backup every 366d to oslo; the newest recovery point is" in (await berlin.cli("status")).output
    assert "a backup every" not in (await berlin.cli("health")).output

    await oslo.kill()
    with pytest.raises(UserError) as outage:
        await berlin.manage("backup run", name="shop")
    assert (await berlin.cli("backup", "list")).output.count(str(outage.value)) == 1
    await wait_for_health(paris, has_exactly(Kind.SCHEDULE_FAILED))
    await oslo.start()
    await wait_for_health(berlin, has_no_findings)

    await berlin.manage("snapshot schedule", name="shop", every=RARELY, keep=1)
    await wait_for_health(berlin, lambda health: len(health.schedules) > 1 and health.schedules[1].age_seconds)
    for name in ("db", "log"):
        await berlin.manage("volume set", name=name, mode="local", force=True)
    await berlin.manage("volume set", name="log", group="log", force=True)  # as the last member, it kept the group
    health = await wait_for_health(paris, has_exactly(Kind.CONFLICT, Kind.CONFLICT))
    assert "pairvol backup restore shop latest" in [each.fixes[0].command for each in health.findings]
    await follow_advice(health, paris, -1)  # nothing is lost, so end both schedules
    async with asyncio.timeout(FIRST_CONNECTION_SECONDS):  # a vault must not wait for a second site
        await oslo.manage("backup remove", name="shop")
    assert not (await wait_for_health(oslo, has_no_findings)).schedules


async def test_damage_is_reported_until_the_source_has_repaired_it(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    oslo = installation.oslo
    await scribble(berlin, "db")
    data = await read_all(berlin, "db", "log")
    first = await installation.add_backup()
    flip_bit(oslo.state, data[0][:4096])
    verified = await berlin.cli("backup", "verify")
    assert verified.status == 1 and "volume db has lost 64.0 KiB, in the blocks 0-127" in verified.output
    assert [each.kind for each in (await berlin.fetch_health()).findings] == [Kind.BACKUP_DAMAGED]
    with pytest.raises(UserError, match=r"damaged.*--accept"):
        await berlin.manage("backup restore", name="shop", new_name="copy")
    await oslo.kill()
    await oslo.start()

    await follow_advice(await wait_for_health(oslo, has_exactly(Kind.BACKUP_DAMAGED)), berlin)
    await wait_for_health(oslo, has_no_findings)
    await berlin.manage("backup restore", name="shop", point=first["point"], new_name="copy")
    assert await read_all(berlin, "copy-db", "copy-log") == data


@pytest.mark.parametrize("name", ["berlin", "paris"])
async def test_site_knows_damage_after_its_verify_and_the_repair_after_its_run(
    installation: SitesWithVault, name: str
) -> None:
    site = installation.sites[name]

    async def get_damaged_point() -> str:
        return str((await site.manage("backup list"))["schedules"][0]["damaged_point"])

    await scribble(site, "db")
    first = await installation.add_backup()
    flip_bit(installation.oslo.state, (await read_all(site, "db"))[0][:4096])
    await site.manage("backup verify", name="shop")
    assert await get_damaged_point() == first["point"]
    await site.manage("backup run", name="shop")
    assert not await get_damaged_point()


async def test_rehearsal_prints_the_urls_of_its_volumes_and_asks_for_no_backup(installation: SitesWithVault) -> None:
    _ = await installation.add_backup()
    output = (await installation.oslo.cli("backup", "promote", "shop", "--as", "drill")).output
    luns = re.findall(r"volume \S+: LUN (\d+)", output)
    assert len(luns) == 2
    assert re.findall(r"iscsi://\S+/(\d+)", output) == luns
    assert "pairvol backup add" not in output


async def test_promoted_volumes_are_at_risk_until_the_operator_declines_a_backup(installation: SitesWithVault) -> None:
    oslo = installation.oslo
    _ = await installation.add_backup()
    await oslo.manage("backup promote", name="shop", new_name="drill")
    output = (await oslo.cli("backup", "promote", "shop")).output
    assert "pairvol site token" in output and "pairvol backup add" in output
    await oslo.kill()
    await oslo.start()
    (finding,) = (await wait_for_health(oslo, has_exactly(Kind.BACKUP_MISSING))).findings
    assert finding.volumes == ("db", "log")
    for fix in finding.fixes[1::2]:
        assert (await oslo.cli(*fix.command.split()[1:])).status == 0
    await wait_for_health(oslo, has_no_findings)


async def test_promoted_vault_returns_to_two_protected_sites(installation: SitesWithVault, tmp_path: Path) -> None:
    """The five steps of "Return to two sites after a promotion" in restoring.md."""
    sites = installation.sites
    oslo = installation.oslo
    bergen = ManagedSite(tmp_path, "bergen")
    rome = ManagedSite(tmp_path, "rome")
    host_add = "host add iqn.1993-08.org.debian:node1 --volume db"

    async def run(line: str) -> str:
        status, output, error = await oslo.cli(*line.split())
        assert status == 0, error
        return output

    await scribble(sites.berlin, "db")
    await installation.add_backup()
    await asyncio.gather(sites.berlin.kill(), sites.paris.kill())
    await run("backup promote shop")
    await run(host_add)
    await scribble(oslo, "log")
    data = await read_all(oslo, "db", "log")
    wwid = (await find_volume(oslo, "db"))["wwid"]

    await bergen.join(json.loads(await run("site token --json"))["token"])
    token = rome.init_vault("400s")
    async with running(bergen), running(rome):
        await run(f"witness set {sites.witness.direct_url}")
        for name in ("db", "log"):
            assert "\nprotected" in await run(f"volume set {name} --active-active --group shop")
        await run("backup promote db --as drill")  # unlike the others, it is never flattened
        await run("volume set drill --active-active")
        assert (bergen.state / "drill.img").read_bytes() == data[0]
        commands = await run(f"{host_add} --script")
        assert wwid in commands and bergen.settings["portal"] in commands
        await wait_for_health(bergen, has_exactly(Kind.BACKUP_MISSING))
        await run(f"backup add shop {token} --every {RARELY}")
        await bergen.manage("backup run", name="shop")
        await wait_for_health(oslo, has_no_findings)

        await oslo.kill()
        await wait_for_health(bergen, lambda health: [each.site for each in health.schedules] == ["bergen"])
        await rome.manage("backup promote", name="shop")
        assert await read_all(bergen, "db", "log") == await read_all(rome, "db", "log") == data
