"""Comparisons of an installation with the expectations of its hosts. Each records its violations there."""

from collections import defaultdict
from itertools import chain
from pathlib import Path

from tests.campaigns.drills.installation import Property, Volume
from tests.campaigns.drills.store_faults.installation import SitesWithBystander, Snapshot
from tests.support.hosts import VOLUME_BYTES, decode_regions
from tests.support.managed_sites import ManagedSite


async def check_data(installation: SitesWithBystander, volume: Volume, *, may_change_wwid: bool = False) -> None:
    """Check the WWID and the data on each active path. The host adopts an announced WWID."""
    is_announced = may_change_wwid or (volume is installation.db and installation.confirmed)
    if is_announced:
        await reattach(installation, volume)
    found = {site: await volume.host.find_path(site, volume.lun) for site in installation.running_sites}
    paths = {site: path for site, path in found.items() if path is not None}
    wwids = [path.wwid for path in paths.values()]
    active = [path.wwid for path in paths.values() if path.is_active]
    for site, path in paths.items():
        if may_change_wwid and path.is_active and site.site == installation.good_site:
            volume.wwid = path.wwid  # a restore that takes over leaves a hung peer with the old disk
    if active and volume.wwid not in active:
        if is_announced:
            volume.wwid = active[0]
        else:
            text = f"the WWID of {volume.name} has changed without a warning"
            installation.check(volume.wwid in wwids, Property.NO_LOSS, text)
    for site, path in paths.items():
        if path.is_active and path.wwid == volume.wwid and (labels := await volume.host.read(site, volume.lun)):
            difference = volume.contents.describe_difference(labels)
            installation.check(not difference, Property.NO_LOSS, f"{volume.name} at {site.site}: {difference}")


async def reattach(installation: SitesWithBystander, volume: Volume) -> None:
    """Reattach the host at each site that lists the LUN, but rejects the host there."""
    for site in installation.running_sites:
        if await volume.host.is_rejected(site, volume.lun):
            await installation.cli(site, f"host reattach {volume.host.iqn} --volume {volume.name} --force")


async def check_healthy_volume(installation: SitesWithBystander, volume: Volume) -> None:
    """Check that HEALTHY is true: the host has each path and can write, and each replica has the data."""
    await check_data(installation, volume)
    is_written = await installation.write(volume, range(1))
    installation.check(is_written, Property.TRUTHFUL, f"HEALTHY, but {volume.name} rejects writes")
    sizes = set()
    for site in installation.running_sites:
        if not (row := await installation.find_volume(site, volume.name)):
            continue
        name = f"{volume.name} at {site.site}"
        path = await volume.host.find_path(site, volume.lun)
        is_usable = path is not None and path.wwid == volume.wwid and path.is_active
        installation.check(is_usable, Property.TRUTHFUL, f"HEALTHY, but the path to {name} is {path}")
        sizes |= {path.size_bytes} if path is not None and path.is_active else set()
        if row["pair_state"].startswith("in sync"):
            with open(row["file"], "rb") as file:
                difference = volume.contents.describe_difference(decode_regions(file.read(VOLUME_BYTES)))
            installation.check(not difference, Property.NO_LOSS, f"the file of {name}: {difference}")
    installation.check(len(sizes) < 2, Property.TRUTHFUL, f"HEALTHY, but {volume.name} has the sizes {sizes}")


async def check_replicas(installation: SitesWithBystander) -> None:
    """Check that the stores of both sites have the same data, for each volume that both call in sync."""
    lists = [(await installation.query(site, "volume list"))["volumes"] for site in installation.running_sites]
    stores = defaultdict(list)
    for row in chain(*lists):
        if row["pair_state"].startswith("in sync"):
            stores[row["name"]].append(Path(row["file"]))
    for name, paths in stores.items():
        is_equal = len({path.read_bytes() for path in paths}) == 1
        installation.check(is_equal, Property.NO_LOSS, f"{name} is in sync, but its replicas differ")


async def check_snapshots(installation: SitesWithBystander) -> None:
    """Check that each snapshot is valid unless its loss was announced, and that each valid one has its data.

    The valid snapshots stay exported.
    """
    listed = await installation.list_snapshots(installation.here)
    for snapshot in installation.snapshots:
        volume = snapshot.volume
        site = installation.sites[snapshot.site]
        checked = Property.NO_LOSS if volume is installation.db else Property.ISOLATED
        name = f"snapshot {snapshot.name} of {volume.name} at {site.site}"
        row = listed.get((volume.name, snapshot.name, site.site), {"state": "gone"})
        if row["state"] == "valid":
            problem = await _compare_export(installation, site, snapshot, "" if row["exported_to"] else " --read-only")
            installation.check(not problem, checked, f"{name} is valid, but {problem}")
        else:
            installation.check(snapshot.may_be_lost, checked, f"{name} is {row['state']}")


async def _compare_export(installation: SitesWithBystander, site: ManagedSite, snapshot: Snapshot, options: str) -> str:
    host = installation.backup_host
    line = f"snapshot export {snapshot.volume.name} {snapshot.name} --host {host.iqn} --json{options}"
    if (done := await installation.cli(site, line)).status:
        return f"its export is refused: {done.error}"
    lun = done.json()["luns"][0]["lun"]
    await host.find_path(site, lun)
    labels = await host.read(site, lun)
    await host.log_out()
    return "it cannot be read" if labels is None else snapshot.contents.describe_difference(labels)
