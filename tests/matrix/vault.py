"""The vault of a cell: its setup, and the checks of recovery points and of the volumes that are restored from them."""

import copy
from dataclasses import replace
from functools import partial
from typing import Any

from storage_model.options.address import Address
from storage_model.options.token import VaultToken
from target.testing.harness.waiting import wait_until
from tests.matrix.installation import INTERVAL_SECONDS, MatrixSetup, Property, Snapshot, Volume
from tests.support.hosts import GOOD
from tests.support.managed_sites import ManagedSite


async def start_vault(installation: MatrixSetup, volume: Volume) -> None:
    """Start oslo, give it a recovery point of ``volume``, and then change that volume."""
    oslo = installation.oslo
    link = installation.vault_link
    link.target = VaultToken.decode(oslo.init_vault(None)).address
    await link.listen()
    installation.cleanup.push_async_callback(link.close)
    await oslo.start()
    installation.cleanup.push_async_callback(oslo.kill)
    await installation.must(oslo, f"host add {installation.backup_host.iqn} --no-chap")
    await fetch_token(installation)
    begin_interval(installation)  # no backup becomes due by itself during the cell
    await installation.must(installation.sites.berlin, f"backup add {volume.name} {installation.token} --every 5min")
    await wait_until(partial(_list_points, installation), what="the first recovery point", interval=0.2)
    await expect_point(installation, volume)
    await installation.must_write(volume, range(1, 3))


def begin_interval(installation: MatrixSetup) -> None:
    """Advance the clocks of the arrays to the start of the next backup interval."""
    instruments = installation.instruments
    instruments.skip_time(INTERVAL_SECONDS - instruments.read_clock() % INTERVAL_SECONDS)


async def fetch_token(installation: MatrixSetup) -> None:
    """Store the vault's current token, with the address of the proxy."""
    token = VaultToken.decode((await installation.query(installation.oslo, "backup vault"))["token"])
    installation.token = replace(token, address=Address(*installation.vault_link.address)).encode()


async def _list_points(installation: MatrixSetup, name: str = "") -> list[dict[str, Any]]:
    return list((await installation.query(installation.oslo, f"backup list {name}"))["points"])


async def expect_point(installation: MatrixSetup, volume: Volume) -> None:
    """Expect the newest recovery point of ``volume`` to have, and to keep, its present data."""
    newest = (await _list_points(installation, volume.name))[-1]
    installation.points.append(Snapshot(volume, newest["point"], "oslo", copy.deepcopy(volume.contents)))


async def check_backups_continue(installation: MatrixSetup, volume: Volume) -> None:
    """Check that ``backup run`` works at each healthy site, and that one site sends, if ``volume`` has a backup."""
    schedules = (await installation.query(installation.here, "backup list"))["schedules"]
    if any(each["name"] == volume.name for each in schedules):
        results = [
            await installation.cli(site, f"backup run {volume.name} --json") for site in installation.running_sites
        ]
        is_working = not any(each.status for each in results) and len({each.json()["site"] for each in results}) == 1
        text = f"HEALTHY, but backup run returns {[each.error or each.output for each in results]}"
        installation.check(is_working, Property.TRUTHFUL, text)
        if is_working:
            await expect_point(installation, volume)


async def check_points(installation: MatrixSetup) -> None:
    """Check that the expected recovery points exist, and that all are valid and have their data."""
    for volume in (installation.db, installation.other):
        expected = {each.name: each for each in installation.points if each.volume is volume}
        (written := copy.deepcopy(volume.contents)).allow_older()
        for row in await _list_points(installation, volume.name) if expected else ():
            point = expected.pop(row["point"], Snapshot(volume, row["point"], "oslo", written))
            problem = row["problem"] or await _compare_point(installation, point)
            installation.check(not problem, Property.BACKED_UP, f"recovery point {point.name}: {problem}")
        for point in expected.values():
            installation.check(point.may_be_lost, Property.BACKED_UP, f"recovery point {point.name} is gone")


async def _compare_point(installation: MatrixSetup, point: Snapshot) -> str:
    """Return the difference between the data of a recovery point and the expected one, or ""."""
    oslo = installation.oslo
    host = installation.backup_host
    done = await installation.cli(oslo, f"backup promote {point.volume.name} {point.name} --as drill --json")
    if done.status:
        return f"its promotion is refused: {done.error}"
    lun = done.json()["added"][0]["lun"]
    await installation.must(oslo, f"host add {host.iqn} --volume drill --no-chap")
    await host.find_path(oslo, lun)
    labels = await host.read(oslo, lun)
    await host.log_out()
    await installation.must(oslo, "volume remove drill --erase --force")
    return "it cannot be read" if labels is None else point.contents.describe_difference(labels)


async def check_copy(installation: MatrixSetup, site: ManagedSite, name: str) -> None:
    """Check that the volume ``name``, if it exists, has the first point's data, a new WWID, and no reservation."""
    if not (row := await installation.find_volume(site, name)):
        installation.check(not (site.state / f"{name}.img").exists(), Property.ENDS, f"{name}.img has no volume")
        return
    host = installation.new_host
    lun = row["lun"]
    await installation.must(site, f"host add {host.iqn} --volume {name} --no-chap")
    path = await host.find_path(site, lun)
    labels = await host.read(site, lun)
    problem = "it cannot be read" if labels is None else installation.points[0].contents.describe_difference(labels)
    installation.check(not problem, Property.TRUTHFUL, f"{name} is restored, but {problem}")
    installation.check(path and path.wwid != installation.db.wwid, Property.NO_LOSS, f"{name} has the WWID of db")
    outcome = await host.write(site, lun, range(1), "copy")
    installation.check(outcome == GOOD, Property.TRUTHFUL, f"a write to {name} returns {outcome}")
    await host.log_out()
