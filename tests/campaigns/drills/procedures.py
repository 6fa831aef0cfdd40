"""The procedures of the recovery page, for the disasters for which health alone cannot know the right step."""

from tests.campaigns.drills.advice import run_confirmed
from tests.campaigns.drills.installation import Property, Violation
from tests.campaigns.drills.shop import GROUP, Shop
from tests.support.managed_sites import ManagedSite


async def _must_recover(shop: Shop, site: ManagedSite, line: str) -> None:
    done = await run_confirmed(shop, site, line)
    if done.status:
        raise Violation(Property.RECOVERS, f"`{line}` is refused at {site.site}: {done.error.strip()}")


async def restore_point_before(shop: Shop, site: ManagedSite, unix_time: float) -> None:
    """Detach the host, and restore the newest recovery point that is older than ``unix_time`` in place."""
    points = [each["point"] for each in await shop.list_points() if each["created_at"] < unix_time]
    if not points:
        raise Violation(Property.BACKED_UP, "the vault has no recovery point from before the disaster")
    await shop.db.host.log_out()
    await _must_recover(shop, site, f"backup restore {GROUP} {points[-1]}")


async def restore_lost_disk(shop: Shop, site: ManagedSite, unix_time: float) -> None:
    """Restore ``latest``. If the array refuses to choose, name the last point before the loss at ``unix_time``."""
    await shop.db.host.log_out()
    if (await run_confirmed(shop, site, f"backup restore {GROUP} latest")).status:
        await restore_point_before(shop, site, unix_time)


async def accept_stores(shop: Shop, site: ManagedSite) -> None:
    """Bring the volumes online on the disks that have their names now, if health offers that."""
    for _ in shop.volumes:  # health may name one volume of a group at a time
        for finding in (await shop.query(site, "health"))["findings"]:
            for fix in finding["fixes"]:
                if fix["command"].startswith("pairvol volume accept"):
                    await run_confirmed(shop, site, fix["command"].removeprefix("pairvol "))


async def promote(shop: Shop) -> None:
    """Serve the newest point at the vault."""
    await _must_recover(shop, shop.oslo, f"backup promote {GROUP}")
    await _give_to_host(shop, shop.oslo)


async def restore_to_new_installation(shop: Shop) -> None:
    await shop.rome.start()
    await _must_recover(shop, shop.rome, f"backup restore {GROUP} latest --vault {shop.token}")
    await _give_to_host(shop, shop.rome)


async def _give_to_host(shop: Shop, site: ManagedSite) -> None:
    shop.replacement = site
    await _must_recover(shop, site, f"host add {shop.db.host.iqn} --volume db log --no-chap")
    for volume in shop.volumes:
        row = await shop.find_volume(site, volume.name)
        volume.lun = row["lun"]
        shop.check(row["group"] == GROUP, Property.TRUTHFUL, f"{volume.name} has left its group")
