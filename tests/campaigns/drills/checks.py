"""Comparisons of an installation with the best copy of its data. Each records its violations there."""

from functools import partial
from itertools import product

from initiator_shim.named_commands import build_command
from storage_model.standards.scsi_pages import VpdPage
from target.api.health_report import Level
from target.testing.harness.waiting import WaitTimeout, wait_until
from tests.campaigns.drills.installation import Kind, Property, Violation, Volume
from tests.campaigns.drills.shop import GROUP, Copy, Point, Shop
from tests.support.hosts import GOOD, Contents, Host
from tests.support.managed_sites import ManagedSite

_SERVICE_SECONDS = 20.0
_HEALING_SECONDS = 90.0


async def _compare(host: Host, site: ManagedSite, lun: int, contents: Contents) -> str:
    """Return "" if the LUN has ``contents``, and otherwise the difference."""
    await host.find_path(site, lun)
    labels = await host.read(site, lun)
    return "it cannot be read" if labels is None else contents.describe_difference(labels)


async def check_no_silent_loss(shop: Shop) -> None:
    """Check that a host which has noticed nothing reads either its acknowledged writes, or nothing."""
    for site in shop.running_sites:
        for volume in shop.volumes:
            if await shop.is_serving(volume, site) and (labels := await volume.host.read(site, volume.lun)):
                difference = volume.contents.describe_difference(labels)
                text = f"{site.site} serves other data as {volume.name}, under the same WWID: {difference}"
                shop.check(not difference, Property.NO_LOSS, text)


async def wait_until_healthy(shop: Shop) -> None:
    """Wait, without an operator, until both sites and the vault are HEALTHY. Raises Violation."""
    problems: list[str] = []

    async def is_healthy() -> bool:
        problems.clear()
        for site, volume in product(shop.running_sites, shop.volumes):
            await volume.host.find_path(site, volume.lun)  # the host logs in again
        for site in shop.monitored_sites:
            findings = [each for each in (await site.fetch_health()).findings if each.level is not Level.HEALTHY]
            problems.extend(f"[{site.site}] {each.subject}: {each.describe()}" for each in findings)
        return not problems

    try:
        await wait_until(is_healthy, within=_HEALING_SECONDS, interval=2.0)
    except WaitTimeout:
        raise Violation(Property.RECOVERS, "; ".join(problems)) from None


async def check_same_wwids(shop: Shop) -> None:
    for site, volume in product(shop.running_sites, shop.volumes):
        path = await volume.host.find_path(site, volume.lun)
        text = f"{volume.name} had the WWID {volume.wwid}, but its path at {site.site} is {path}"
        shop.check(path is not None and path.wwid == volume.wwid, Property.NO_LOSS, text)


async def list_valid_snapshots(shop: Shop) -> set[str]:
    """Return a description of each manual or scheduled snapshot of the group, at both sites."""
    rows = (await shop.list_snapshots(shop.berlin)).values()
    own = [each for each in rows if each["name"] == GROUP and each["kind"] in ("user", "scheduled")]
    return {f"snapshot {each['snapshot']} at {each['site']}" for each in own if each["state"] == "valid"}


async def list_valid_copies(shop: Shop) -> set[str]:
    """Return a description of each snapshot and each recovery point of the group."""
    points = {f"recovery point {each['point']}" for each in await shop.list_points() if not each["problem"]}
    return points | await list_valid_snapshots(shop)


async def check_overlooked_host(shop: Shop) -> None:
    """Check that the overlooked host cannot write back its cache, even after it has read the new WWID."""
    host = shop.overlooked_host
    for site in shop.running_sites:
        for volume in shop.volumes:
            await host.find_path(site, volume.lun)
            await host.send(site, volume.lun, *build_command("INQUIRY", page_code=VpdPage.UNIT_SERIAL_NUMBER, read=252))
            if await host.write(site, volume.lun, range(1), "stale cache") == GOOD:
                raise Violation(Property.NO_LOSS, f"an overlooked host has written to {volume.name} at {site.site}")


async def _find_active_wwid(volume: Volume, sites: list[ManagedSite]) -> str:
    paths = [await volume.host.find_path(site, volume.lun) for site in sites]
    return next((path.wwid for path in paths if path is not None and path.is_active), "")


async def attach_host(shop: Shop, best: Copy) -> None:
    """Let the host adopt the present WWIDs, and expect the data ``best``. Raises Violation if no site serves it."""
    for volume in shop.volumes:
        volume.contents = best[volume.name]
        try:
            find = partial(_find_active_wwid, volume, shop.running_sites)
            volume.wwid = await wait_until(find, within=_SERVICE_SECONDS, interval=2.0)
        except WaitTimeout:
            raise Violation(Property.RECOVERS, f"no site serves {volume.name}") from None


async def check_data_at_every_site(shop: Shop) -> None:
    """Read all data through each site. Raises Violation at a difference. A secondary first becomes the primary."""
    for site in shop.running_sites:
        if shop.kind is Kind.REPLICATED and not await shop.is_serving(shop.db, site):
            await shop.must(site, f"pair swap {GROUP}")
        for volume in shop.volumes:
            if difference := await _compare(volume.host, site, volume.lun, volume.contents):
                raise Violation(Property.NO_LOSS, f"{volume.name} at {site.site} is not the best copy: {difference}")


async def check_point(shop: Shop, point: Point, name: str) -> None:
    """Check that ``point`` can be restored exactly, as the new group ``name``."""
    site = shop.running_sites[0]
    host = shop.backup_host
    subject = f"the {name} recovery point, {point.name}"
    if (done := await shop.cli(site, f"backup restore {GROUP} {point.name} --as {name} --vault {shop.token}")).status:
        shop.check(False, Property.BACKED_UP, f"{subject}, cannot be restored: {done.error}")
        return
    for volume, contents in point.data.items():
        await shop.must(site, f"host add {host.iqn} --volume {name}-{volume} --no-chap")
        lun = (await shop.find_volume(site, f"{name}-{volume}"))["lun"]
        difference = await _compare(host, site, lun, contents)
        shop.check(not difference, Property.BACKED_UP, f"{volume} in {subject}: {difference}")


async def find_newest_snapshot(shop: Shop, site: ManagedSite) -> str:
    """Return the name of the newest valid snapshot of the schedule at ``site``, or ""."""
    rows = (await shop.list_snapshots(site)).values()
    valid = [each for each in rows if (each["site"], each["kind"], each["state"]) == (site.site, "scheduled", "valid")]
    return str(max(valid, key=lambda each: each["created_at"])["snapshot"]) if valid else ""


async def check_snapshot(shop: Shop, site: ManagedSite, snapshot: Point) -> None:
    """Check that ``snapshot`` can be exported at ``site``, and has its data."""
    host = shop.backup_host
    subject = f"snapshot {snapshot.name} at {site.site}"
    done = await shop.cli(site, f"snapshot export {GROUP} {snapshot.name} --host {host.iqn} --read-only --json")
    shop.check(not done.status, Property.NO_LOSS, f"{subject} is lost: {done.error}")
    for each in () if done.status else done.json()["luns"]:
        difference = await _compare(host, site, each["lun"], snapshot.data[each["volume"]])
        shop.check(not difference, Property.NO_LOSS, f"{each['volume']} in {subject}: {difference}")
