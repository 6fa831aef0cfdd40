"""The disasters. Each subclass of ``Disaster`` in ``DISASTERS`` is combined with the values that it lists."""

import asyncio
import copy
import re
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

from target.backup.vault import scrub
from target.testing.harness.waiting import wait_until
from tests.campaigns.drills import procedures
from tests.campaigns.drills.advice import run_confirmed, take_over
from tests.campaigns.drills.checks import (
    attach_host,
    check_data_at_every_site,
    check_no_silent_loss,
    list_valid_snapshots,
)
from tests.campaigns.drills.disks import fill_file_system, mount_small_disk
from tests.campaigns.drills.installation import INTERVAL_SECONDS, Kind, Property
from tests.campaigns.drills.machines import SimulatedShop
from tests.campaigns.drills.shop import (
    COLD_REGION,
    GROUP,
    HOT_REGIONS,
    HOUR_SECONDS,
    OUTAGES,
    Administrator,
    Copy,
    Outage,
    Point,
    Shop,
    Stop,
)
from tests.campaigns.drills.stores import STORES, BlockDevice, LargeBlocks, Store
from tests.campaigns.simulation.management.state_disk import FileImage, Image, read_image
from tests.support.hosts import GOOD, REGION_BYTES, VOLUME_BYTES, encode_region
from tests.support.managed_sites import ManagedSite

ONE_SITE = (Kind.LOCAL,)
TWO_SITES = (Kind.REPLICATED, Kind.ACTIVE_ACTIVE)
_ANY_TIME = (Administrator.AT_ONCE, Administrator.LATE)
FAILOVER_SECONDS = 8.0
"""The time in which the sites have noticed a fault, and have reacted to it."""
_MONTH_SECONDS = 31 * 24 * HOUR_SECONDS


class Disaster:
    """A disaster at berlin, and the administrator's part in the recovery. The methods are called in the order below.

    After :meth:`respond`, the administrator follows health.
    """

    name: str
    kinds: tuple[Kind, ...] = (*ONE_SITE, *TWO_SITES)
    stores: tuple[type[Store], ...] = (Store,)
    outages: tuple[Outage, ...] = ()
    """The ways in which berlin stops and starts, if they make a difference. The first is combined with all values."""
    primary = "berlin"
    needs_processes = False
    spares_snapshots = True
    """False if the primary site may lose its snapshots."""

    @classmethod
    def list_administrators(cls, kind: Kind) -> tuple[Administrator, ...]:
        """Return the administrators who make a difference. A host can be overlooked only if data goes back in time."""
        return _ANY_TIME

    def __init__(self, shop: Shop, outage: Outage) -> None:
        self.shop = shop
        self.outage = outage
        self.best: Copy | None = None
        """The best copy that the disaster has left, or None if that has every acknowledged write."""
        self.best_point: Point | None = None
        self.snapshot = Point("", {})
        """The newest snapshot before the disaster."""
        self.struck_at = 0.0

    @property
    def simulated(self) -> SimulatedShop:
        assert isinstance(self.shop, SimulatedShop)
        return self.shop

    async def provide_disks(self) -> None:
        """Act before the installation exists."""

    async def save(self) -> None:
        """Act an hour before the disaster."""

    async def strike(self) -> None:
        raise NotImplementedError

    async def respond(self) -> None:
        """Do what the recovery page says, as far as health does not."""
        await self.shop.hesitate()

    def leave_only_the_vault(self) -> None:
        """Make the newest recovery point the best copy."""
        self.best_point = self.shop.newest_point
        self.best = self.best_point.data
        self.struck_at = self.shop.read_clock()

    async def start_berlin(self) -> None:
        """Start berlin. If it boots before its link, check what it serves, and then restore the link."""
        if self.outage.has_link:
            await self.shop.berlin.start()
            return

        self.simulated.set_uplink(is_up=False)
        await self.shop.berlin.start()
        await asyncio.sleep(FAILOVER_SECONDS)
        await check_no_silent_loss(self.shop)
        self.simulated.set_uplink(is_up=True)

    async def keep_working(self) -> None:
        """Let the host write and, if the administrator is late, let the schedules run."""
        await self.shop.work(range(4, 6))
        await self.shop.hesitate()
        await self.shop.work(range(5, 7))


class _GoesBackInTime(Disaster):
    @classmethod
    def list_administrators(cls, kind: Kind) -> tuple[Administrator, ...]:
        return tuple(Administrator)


# A host


class HostOverwrites(_GoesBackInTime):
    name = "host-overwrites"
    stores: tuple[type[Store], ...] = STORES

    async def strike(self) -> None:
        self.leave_only_the_vault()
        await self.shop.overlook_host(*self.shop.running_sites)
        await self.shop.work(range(20))

    async def respond(self) -> None:
        await self.shop.hesitate()
        await procedures.restore_point_before(self.shop, self.shop.berlin, self.struck_at)


# The disk of a site


class _LosesData(Disaster):
    """berlin restarts without its data. The peer or, with one site, the vault has the best copy."""

    spares_snapshots = False

    @classmethod
    def list_administrators(cls, kind: Kind) -> tuple[Administrator, ...]:
        return tuple(Administrator) if kind in ONE_SITE else _ANY_TIME

    async def strike(self) -> None:
        shop = self.shop
        if shop.kind in ONE_SITE:
            self.leave_only_the_vault()
        await shop.overlook_host(shop.berlin)
        await shop.berlin.stop()
        await self.damage()
        shop.lost_disk_site = "berlin"
        shop.good_site = "paris"
        await self.start_berlin()
        await asyncio.sleep(FAILOVER_SECONDS)
        await self.check_service()

    async def damage(self) -> None:
        raise NotImplementedError

    async def check_service(self) -> None:
        await check_no_silent_loss(self.shop)

    async def respond(self) -> None:
        shop = self.shop
        await shop.hesitate()
        if shop.kind in ONE_SITE:
            await procedures.accept_stores(shop, shop.berlin)
            await shop.hesitate()
            await procedures.restore_lost_disk(shop, shop.berlin, self.struck_at)


class DiskDies(_LosesData):
    name = "disk-dies"
    stores: tuple[type[Store], ...] = STORES

    async def damage(self) -> None:
        for volume in self.shop.volumes:
            await self.shop.store.remove(volume.name)


class DiskOfOneVolumeDies(_LosesData):
    name = "disk-of-one-volume-dies"
    kinds = TWO_SITES

    async def damage(self) -> None:
        await self.shop.store.remove("db")


class DiskReturnsEmpty(_LosesData):
    name = "disk-returns-empty"
    stores: tuple[type[Store], ...] = STORES

    async def damage(self) -> None:
        for volume in self.shop.volumes:
            await self.shop.store.recreate(volume.name)


class DiskIsWiped(_LosesData):
    """The files have lost their data, but neither their attributes nor their times, like a device without a UUID."""

    name = "disk-is-wiped"

    async def damage(self) -> None:
        for volume in self.shop.volumes:
            path = self.shop.store.locate(volume.name)
            replace(FileImage.read(path), extents={0: bytes(VOLUME_BYTES)}).write(path)


class DiskReturnsOlder(_LosesData):
    name = "disk-returns-older"
    stores: tuple[type[Store], ...] = (Store, BlockDevice)

    async def save(self) -> None:
        for volume in self.shop.volumes:
            await self.shop.store.save(volume.name)

    async def damage(self) -> None:
        for volume in self.shop.volumes:
            await self.shop.store.put_back(volume.name)


def _at_secondary(disaster: type[Disaster]) -> type[Disaster]:
    stores = tuple(each for each in disaster.stores if each in (Store, BlockDevice))
    settings = {"name": f"secondary-{disaster.name}", "primary": "paris", "kinds": TWO_SITES, "stores": stores}
    return type(f"Secondary{disaster.__name__}", (disaster,), settings | {"spares_snapshots": True})


class MachineRolledBack(_LosesData):
    name = "machine-rolled-back"
    outages = tuple(each for each in OUTAGES if each.stop is Stop.CLEAN)  # the rollback erases the stop

    async def save(self) -> None:
        self._image = read_image(self.shop.berlin.state)

    async def damage(self) -> None:
        self.simulated.world.machines["berlin"].disk.replace_contents(self._image)

    async def check_service(self) -> None:
        if self.shop.kind in TWO_SITES:  # only the vault knows better than a single site, and it cannot stop hosts
            await super().check_service()

    async def respond(self) -> None:
        self.shop.lost_disk_site = ""
        self.shop.is_vault_best = self.shop.kind in ONE_SITE
        await self.shop.hesitate()


class BadBlock(Disaster):
    """A block with old data becomes unreadable, and the host reads it."""

    name = "bad-block"
    kinds = TWO_SITES
    stores: tuple[type[Store], ...] = (Store, LargeBlocks)

    def damage(self) -> None:
        self.simulated.world.sites_with_storage_faults.add("berlin")
        self.shop.instruments.damage(self.shop.store.locate("db"), COLD_REGION * REGION_BYTES)

    async def strike(self) -> None:
        shop = self.shop
        self.damage()
        await check_no_silent_loss(shop)

    async def respond(self) -> None:
        await self.keep_working()


class BadBlockIsOverwritten(BadBlock):
    """The host writes the bad block, whose old data the snapshots need."""

    name = "bad-block-is-overwritten"
    stores = (Store,)

    async def strike(self) -> None:
        self.damage()
        await self.shop.work(range(COLD_REGION, COLD_REGION + 1))


class BadBlockInBackup(BadBlock):
    """The second backup after a swap reads everything, and is the first to find the bad block."""

    name = "bad-block-in-backup"
    stores = (Store,)

    async def strike(self) -> None:
        shop = self.shop
        await shop.berlin.stop()
        self.damage()
        await shop.berlin.start()
        await shop.must(shop.berlin, f"pair wait {GROUP} in-sync -t 30")
        await shop.must(shop.berlin, f"pair swap {GROUP}")
        for _ in range(2):
            shop.check(await shop.pass_time(INTERVAL_SECONDS), Property.BACKED_UP, "one bad block stops the backups")


class DiskFills(Disaster):
    """The snapshots outgrow their file system. All must stay, so berlin fails writes until it has space again."""

    name = "disk-fills"
    needs_processes = True

    async def provide_disks(self) -> None:
        await mount_small_disk(self.shop, self.shop.disk)

    async def strike(self) -> None:
        shop = self.shop
        await fill_file_system(shop.disk, 4 << 20)  # the reserve, and one snapshot and a half
        kept: set[str] = set()
        for _ in range(3):
            await shop.pass_time(HOUR_SECONDS, within_seconds=5.0)
            kept |= await list_valid_snapshots(shop)
            for volume in shop.volumes:
                await shop.write(volume, HOT_REGIONS)
            lost = kept - await list_valid_snapshots(shop)
            shop.check(not lost, Property.NO_LOSS, f"lost: {', '.join(sorted(lost))}")

    async def respond(self) -> None:
        await self.shop.hesitate()
        (self.shop.disk / "ballast").unlink()


# A site


class ArrayRestarts(Disaster):
    """berlin restarts with unflushed writes in its write cache, and no administrator takes over."""

    name = "array-restarts"
    kinds = TWO_SITES
    outages = OUTAGES

    async def strike(self) -> None:
        for volume in self.shop.volumes:
            await self.shop.must(self.shop.berlin, f"volume set {volume.name} --write-cache on")
        await self.shop.work_without_flush()
        await self.simulated.stop_berlin(self.outage.stop)
        await self.start_berlin()
        await asyncio.sleep(FAILOVER_SECONDS)
        await check_no_silent_loss(self.shop)


class StoreMountsLate(ArrayRestarts):
    """berlin restarts without the store of one volume, which then returns unchanged."""

    name = "store-mounts-late"

    async def start_berlin(self) -> None:
        shop = self.shop
        path = shop.store.locate("db")
        unmounted = path.rename(path.with_name("unmounted"))
        await super().start_berlin()
        unmounted.rename(path)
        await shop.must(shop.berlin, "config reload")


class OnlyPrimaryReturns(Disaster):
    """Both sites stop, and paris stays lost. berlin must get its data back into service."""

    name = "only-primary-returns"
    kinds = TWO_SITES
    outages = tuple(each for each in OUTAGES if each.has_link)

    async def strike(self) -> None:
        await self.shop.paris.kill()
        self.shop.lost_site = "paris"
        await self.simulated.stop_berlin(self.outage.stop)
        await self.start_berlin()
        await asyncio.sleep(2 * FAILOVER_SECONDS)

    async def respond(self) -> None:
        await self.shop.hesitate()
        await take_over(self.shop, self.shop.berlin, "paris")
        await self.shop.work()  # under the same WWIDs


class _LosesSite(Disaster):
    """berlin is lost for good, and paris lacks some of its writes."""

    kinds: tuple[Kind, ...] = TWO_SITES
    spares_snapshots = False

    async def partition(self) -> None:
        """Cut the link, and let the host write at berlin alone."""
        self.simulated.set_link(is_up=False)
        await asyncio.sleep(FAILOVER_SECONDS)
        await self.shop.work()
        assert self.shop.good_site == "berlin", "paris has won the tiebreak"

    async def lose_berlin(self) -> None:
        await self.simulated.stop_berlin(self.outage.stop)
        self.shop.lost_site = "berlin"
        self.shop.good_site = "paris"
        await asyncio.sleep(FAILOVER_SECONDS)
        await check_no_silent_loss(self.shop)

    async def respond(self) -> None:
        await self.shop.hesitate()
        await take_over(self.shop, self.shop.paris, "berlin")
        await check_no_silent_loss(self.shop)
        await self.shop.hesitate()


class SiteLostAndBack(_LosesSite):
    """berlin is lost while the replicas are in sync. It returns after the host has worked at paris."""

    name = "site-lost-and-back"
    outages = OUTAGES
    spares_snapshots = True

    async def strike(self) -> None:
        await self.shop.work_without_flush()
        await self.lose_berlin()

    async def respond(self) -> None:
        shop = self.shop
        await super().respond()
        await attach_host(shop, shop.copy_data())
        await check_data_at_every_site(shop)
        await self.keep_working()
        shop.lost_site = ""
        await self.start_berlin()


class SiteLostInPartition(_LosesSite, _GoesBackInTime):
    """berlin has continued alone, and has backed that up. The vault therefore has better data than paris."""

    name = "site-lost-in-partition"
    stores: tuple[type[Store], ...] = (Store, LargeBlocks)

    async def strike(self) -> None:
        shop = self.shop
        await shop.overlook_host(shop.paris)
        await self.partition()
        await self.continue_alone()

    async def continue_alone(self) -> None:
        shop = self.shop
        await shop.back_up()
        await shop.work(range(2))
        self.leave_only_the_vault()
        shop.is_vault_best = True
        await self.lose_berlin()


class SiteLostWithUnseenHost(SiteLostInPartition):
    """The overlooked host starts to use the volumes at berlin during the partition, so paris never learns of it."""

    name = "site-lost-with-unseen-host"
    stores = (Store,)

    @classmethod
    def list_administrators(cls, kind: Kind) -> tuple[Administrator, ...]:
        return (Administrator.OVERLOOKS,)

    async def strike(self) -> None:
        await self.partition()
        await self.shop.overlook_host(self.shop.berlin)
        await self.continue_alone()


class SiteLostInCopy(_LosesSite, _GoesBackInTime):
    """berlin is lost during a resync. The resync image at paris is newer than the vault's data."""

    name = "site-lost-in-copy"

    async def strike(self) -> None:
        shop = self.shop
        self.best = shop.copy_data()
        await shop.overlook_host(shop.paris)
        await self.partition()
        link = self.simulated.world.network.path(shop.berlin.address[0], shop.paris.address[0])
        link.bytes_per_second = 4 * REGION_BYTES
        self.simulated.set_link(is_up=True)
        path = shop.paris.state / "db.img"
        before = path.read_bytes()
        await wait_until(lambda: path.read_bytes() != before, what="the resync", interval=0.2)
        await self.lose_berlin()


class SplitBrain(_LosesSite, _GoesBackInTime):
    """In a partition, the administrator takes over at paris by mistake. Both sites then write, and back up."""

    name = "split-brain-keeps-berlin"
    kept = "berlin"

    async def strike(self) -> None:
        shop = self.shop
        host = shop.new_host
        at_paris = shop.copy_data()
        await shop.must(shop.berlin, f"host add {host.iqn} --volume db log --no-chap")
        await self.partition()
        done = await run_confirmed(shop, shop.paris, f"pair takeover {GROUP}")
        assert done.status == 0, done.error
        for volume in shop.volumes:
            await host.find_path(shop.paris, volume.lun)
            outcome = await host.write(shop.paris, volume.lun, range(10, 14), "at paris")
            assert outcome == GOOD, outcome
            at_paris[volume.name].record(range(10, 14), "at paris", is_acknowledged=True)
        await shop.overlook_host(shop.paris if self.kept == "berlin" else shop.berlin)
        await shop.pass_time(INTERVAL_SECONDS)
        self.best = shop.copy_data() if self.kept == "berlin" else at_paris
        shop.good_site = self.kept
        self.simulated.set_link(is_up=True)

    async def respond(self) -> None:
        await self.shop.hesitate()
        for host in (self.shop.db.host, self.shop.new_host):
            await host.log_out()


class SplitBrainKeepsParis(SplitBrain):
    name = "split-brain-keeps-paris"
    kept = "paris"


# All sites


class AllSitesLost(Disaster):
    name = "all-sites-lost"
    stores: tuple[type[Store], ...] = (Store, LargeBlocks)
    spares_snapshots = False

    async def strike(self) -> None:
        self.leave_only_the_vault()
        for site in self.shop.running_sites:
            await site.kill()
        self.shop.lost_site = "berlin"

    async def respond(self) -> None:
        await self.shop.hesitate()
        await procedures.promote(self.shop)


class AllSitesLostAndRebuilt(AllSitesLost):
    name = "all-sites-lost-and-rebuilt"
    stores = (Store,)

    async def respond(self) -> None:
        await self.shop.hesitate()
        await procedures.restore_to_new_installation(self.shop)


class AllSitesLostInTransfer(AllSitesLost):
    name = "all-sites-lost-in-transfer"
    stores = (Store,)

    async def strike(self) -> None:
        shop = self.shop
        await shop.work()
        link = self.simulated.world.network.path(shop.berlin.address[0], shop.oslo.address[0])
        link.bytes_per_second = REGION_BYTES
        assert not await shop.pass_time(INTERVAL_SECONDS, within_seconds=4.0), "the transfer has ended"
        await super().strike()


class AllSitesLostInPartition(AllSitesLost, _LosesSite):
    """berlin has continued alone. paris, which is stale, has outlived it by an interval."""

    name = "all-sites-lost-in-partition"
    kinds = TWO_SITES
    stores = (Store,)

    async def strike(self) -> None:
        shop = self.shop
        await self.partition()
        point = await shop.back_up()
        await self.lose_berlin()
        await shop.pass_time(INTERVAL_SECONDS)
        shop.newest_point = point
        await super().strike()


# The vault


class VaultFull(AllSitesLost):
    """The vault restarts on a full file system, and has regained only a little space when the sites are lost."""

    name = "vault-full"
    kinds = ONE_SITE
    stores = (Store,)
    needs_processes = True

    async def provide_disks(self) -> None:
        await mount_small_disk(self.shop, self.shop.oslo.state)

    async def strike(self) -> None:
        shop = self.shop
        oslo = shop.oslo
        await oslo.stop()
        await fill_file_system(oslo.state, 0)
        await oslo.start()
        await shop.pass_time(INTERVAL_SECONDS, within_seconds=2.0)
        await super().strike()
        (oslo.state / "ballast").unlink()
        await fill_file_system(oslo.state, len(HOT_REGIONS) * REGION_BYTES)

    async def respond(self) -> None:
        shop = self.shop
        await super().respond()
        await attach_host(shop, copy.deepcopy(self.best or {}))
        await check_data_at_every_site(shop)
        (shop.oslo.state / "ballast").unlink()  # as health advises


class VaultMoved(AllSitesLost):
    """The vault's directory has been copied with ``cp -r``, which keeps neither times nor attributes."""

    name = "vault-moved"
    kinds = (Kind.ACTIVE_ACTIVE,)
    stores = (Store,)
    omitted: tuple[str, ...] = ()

    def _copy(self, image: Image) -> Image:
        now_ns = int(self.shop.read_clock() * 1e9)
        return {
            name: self._copy(entry) if isinstance(entry, dict) else replace(entry, attributes={}, mtime_ns=now_ns)
            for name, entry in image.items()
            if not name.startswith(self.omitted)
        }

    async def strike(self) -> None:
        oslo = self.shop.oslo
        await oslo.stop()
        self.simulated.world.machines[oslo.site].disk.replace_contents(self._copy(read_image(oslo.state)))
        await oslo.start()
        await super().strike()


class VaultMovedWithoutDatabase(VaultMoved):
    name = "vault-moved-without-database"
    omitted = ("metadata.sqlite",)


class VaultBadBlock(Disaster):
    """A bit flips in old data, which all points share. A verification or the scrub must find it."""

    name = "vault-bad-block"

    async def provide_disks(self) -> None:
        # A jump of the wall clock does not shorten the pause between two checks for a due scrub.
        self.shop.cleanup.enter_context(patch.object(scrub, "POLL_SECONDS", FAILOVER_SECONDS))

    async def strike(self) -> None:
        shop = self.shop
        (label,) = shop.db.contents.images[0][COLD_REGION]
        assert sum(_flip_bits(path, encode_region(label)) for path in _list_files(shop.oslo)), "the data is not found"

    async def respond(self) -> None:
        shop = self.shop
        if shop.administrator is Administrator.LATE:
            shop.skip_time(_MONTH_SECONDS)
            await shop.pass_time(INTERVAL_SECONDS)
            await asyncio.sleep(2 * FAILOVER_SECONDS)
        else:
            done = await shop.cli(shop.oslo, f"backup verify {GROUP}")
            shop.check("damaged" in done.output + done.error, Property.TRUTHFUL, "backup verify finds no damage")
            self.best_point = shop.newest_point
        await shop.pass_time(INTERVAL_SECONDS)


def _list_files(site: ManagedSite) -> list[Path]:
    return [path for path in site.state.rglob("*") if path.is_file()]


def _flip_bits(path: Path, region: bytes) -> int:
    """Flip one bit in each copy of ``region`` in a file, and keep its times. Return the number of copies."""
    image = FileImage.read(path)
    data = path.read_bytes()
    count = data.count(region)
    if count:
        replace(image, extents={0: data.replace(region, bytes([region[0] ^ 1]) + region[1:])}).write(path)
    return count


# The witness


class WitnessRolledBack(Disaster):
    """The witness forgets that berlin has won. paris then starts while the link is down, and must not win too."""

    name = "witness-rolled-back"
    kinds = (Kind.ACTIVE_ACTIVE,)

    async def strike(self) -> None:
        shop = self.shop
        witness = self.simulated.world.etcd
        older = dict(witness.data)
        self.simulated.world.machines["paris"].freeze(loses_power=False)()  # after a power cut, it could not win
        self.simulated.set_link(is_up=False)
        await shop.work()
        await asyncio.sleep(2 * FAILOVER_SECONDS)
        witness.data = older
        await asyncio.sleep(FAILOVER_SECONDS)
        await shop.paris.start()
        await asyncio.sleep(2 * FAILOVER_SECONDS)
        await check_no_silent_loss(shop)

    async def respond(self) -> None:
        await self.keep_working()
        self.simulated.set_link(is_up=True)


class WitnessLies(Disaster):
    """The witness claims that each site has replaced the other, until the administrator gives it an empty disk."""

    name = "witness-lies"
    kinds = TWO_SITES

    async def strike(self) -> None:
        shop = self.shop
        witness = self.simulated.world.etcd
        served = [site for site in shop.running_sites if await shop.is_serving(shop.db, site)]
        marks = [key for key in witness.data if re.search("/mark/[0-9a-f]{32}$", key)]
        for own, other in zip(marks, reversed(marks), strict=True):
            witness.data[own] = f"retired by {other.rpartition('/')[2]}"
        await asyncio.sleep(FAILOVER_SECONDS)
        for site in served:
            shop.check(await shop.is_serving(shop.db, site), Property.ISOLATED, f"the witness has stopped {site.site}")

    async def respond(self) -> None:
        if not self.shop.violations:
            await self.keep_working()
        self.shop.inevitable_findings.add("witness_false_record")  # the simulator cannot run witness set
        self.simulated.world.etcd.data = {}


DISASTERS: tuple[type[Disaster], ...] = (
    HostOverwrites,
    *(DiskDies, DiskOfOneVolumeDies, DiskReturnsEmpty, DiskIsWiped, DiskReturnsOlder, MachineRolledBack),
    *map(_at_secondary, (DiskDies, DiskReturnsEmpty, DiskIsWiped, DiskReturnsOlder, MachineRolledBack)),
    *(BadBlock, BadBlockIsOverwritten, BadBlockInBackup, DiskFills),
    *(ArrayRestarts, _at_secondary(ArrayRestarts), StoreMountsLate, OnlyPrimaryReturns),
    *(SiteLostAndBack, SiteLostInPartition, SiteLostWithUnseenHost, SiteLostInCopy, SplitBrain, SplitBrainKeepsParis),
    *(AllSitesLost, AllSitesLostAndRebuilt, AllSitesLostInTransfer, AllSitesLostInPartition),
    *(VaultFull, VaultMoved, VaultMovedWithoutDatabase, VaultBadBlock),
    *(WitnessRolledBack, WitnessLies),
)
