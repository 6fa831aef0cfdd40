"""Events that lose no data, although a guard could take them for damage. The name of each starts with ``harmless-``."""

import asyncio
import errno
import os
import shutil
import socket
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

from target.network import certificates
from target.runtime.machine_identity import machine_identity
from target.testing.harness.waiting import wait_until
from tests.campaigns.drills.checks import check_no_silent_loss, wait_until_healthy
from tests.campaigns.drills.disasters import FAILOVER_SECONDS, ONE_SITE, TWO_SITES, Disaster
from tests.campaigns.drills.disks import fill_file_system, mount_small_disk
from tests.campaigns.drills.installation import Kind, Property
from tests.campaigns.drills.shop import (
    COLD_REGION,
    GROUP,
    HOUR_SECONDS,
    Administrator,
    Outage,
    Point,
    Shop,
    Stop,
)
from tests.campaigns.drills.stores import BlockDevice, Store
from tests.campaigns.simulation.management.state_disk import Image, read_image
from tests.support.cdbs import SYNCHRONIZE_CACHE
from tests.support.hosts import GOOD, REGION_BYTES, REGIONS, ZEROS

_ONE_SITE_AND_ACTIVE_ACTIVE = (Kind.LOCAL, Kind.ACTIVE_ACTIVE)
_OTHER_ADDRESS = "127.0.0.22"
_MINUTE_SECONDS = 60
_YEAR_SECONDS = 365 * 24 * HOUR_SECONDS


class HarmlessEvent(Disaster):
    """An event after which the installation heals by itself, or by the unconfirmed commands in :meth:`respond`."""

    stores = (Store, BlockDevice)
    has_data_disk = True
    """False if the volume files are in the state directory."""
    hides_store = False
    """True if berlin cannot open its stores for a while, and so cannot know that they are intact."""
    is_noticeable = True
    """False if health must have no finding at any time."""

    @classmethod
    def list_administrators(cls, kind: Kind) -> tuple[Administrator, ...]:
        return (Administrator.AT_ONCE,)

    def __init__(self, shop: Shop, outage: Outage) -> None:
        super().__init__(shop, outage)
        self.manual_snapshots: list[Point] = []

    async def provide_disks(self) -> None:
        if self.has_data_disk or isinstance(self.shop.store, BlockDevice):
            self.shop.disk = self.shop.directory / "disk"
            self.shop.disk.mkdir()

    async def save(self) -> None:
        await self.take_snapshot("manual")

    async def take_snapshot(self, name: str) -> None:
        """Take a snapshot at berlin, which must survive."""
        await self.shop.must(self.shop.berlin, f"snapshot create {GROUP} {name}")
        self.manual_snapshots.append(Point(name, self.shop.copy_data()))


# The host's own writes


class ZerosBeforePowerFailure(HarmlessEvent):
    """The host zeroes all that it has written since its cold data. All sites then lose power."""

    name = "harmless-zeros-before-power-failure"
    has_data_disk = False

    async def strike(self) -> None:
        shop = self.shop
        await shop.work(range(COLD_REGION + 1, REGIONS))
        await self.take_snapshot("before-erasure")  # its flush lets the array sample the new data
        await self.erase()

        sites = shop.running_sites
        await self.simulated.stop_berlin(Stop.POWER_CUT)
        if shop.paris.running:
            await shop.paris.kill()
        for site in sites:
            await site.start()

    async def erase(self) -> None:
        for volume in self.shop.volumes:
            for regions in (range(COLD_REGION), range(COLD_REGION + 1, REGIONS)):
                outcome = await volume.host.write(self.shop.berlin, volume.lun, regions, "\0")
                assert outcome == GOOD, outcome
                volume.contents.record(regions, ZEROS, is_acknowledged=True)


class DiscardBeforePowerFailure(ZerosBeforePowerFailure):
    """The host discards both volumes completely, as mkfs does."""

    name = "harmless-discard-before-power-failure"
    kinds = _ONE_SITE_AND_ACTIVE_ACTIVE

    async def erase(self) -> None:
        synchronize_cache = SYNCHRONIZE_CACHE
        for volume in self.shop.volumes:
            await self.shop.must_write(volume, range(REGIONS), is_unmap=True)
            outcome, _ = await volume.host.send(self.shop.berlin, volume.lun, synchronize_cache)
            assert outcome == GOOD, outcome


# Space


class StateDirectoryFills(HarmlessEvent):
    """The host overwrites sampled blocks while the array can record nothing. The array is then killed."""

    name = "harmless-full-state-directory"
    kinds = _ONE_SITE_AND_ACTIVE_ACTIVE
    needs_processes = True

    async def provide_disks(self) -> None:
        await mount_small_disk(self.shop, self.shop.berlin.state)

    async def strike(self) -> None:
        shop = self.shop
        berlin = shop.berlin
        await shop.work()  # a device has its side files in the state directory, so their copies must precede the event
        await berlin.stop()  # this samples the new data, and leaves no spare room in the write-ahead log
        await berlin.start()
        await wait_until_healthy(shop)

        await fill_file_system(berlin.state, 0)
        await shop.work()
        await berlin.kill()
        (berlin.state / "ballast").unlink()
        await berlin.start()


class DiskNearlyFull(HarmlessEvent):
    """berlin has less free space than the reserve, so it fails a write that needs a copy, or leaves it to paris."""

    name = "harmless-nearly-full-disk"
    kinds = _ONE_SITE_AND_ACTIVE_ACTIVE

    async def strike(self) -> None:
        shop = self.shop
        cold = range(COLD_REGION, COLD_REGION + 1)
        with self.simulated.limiting_free_space(shop.berlin, 100 * REGION_BYTES):
            await asyncio.sleep(FAILOVER_SECONDS)
            await shop.write(shop.db, cold)
            await asyncio.sleep(FAILOVER_SECONDS)
        await shop.work(cold)


# A store that cannot be opened at first


class LateMount(HarmlessEvent):
    """berlin starts before its data disk is mounted, or before its devices have appeared."""

    name = "harmless-late-mount"
    hides_store = True
    stop = Stop.CLEAN

    async def strike(self) -> None:
        await self.simulated.stop_berlin(self.stop)
        with self.hiding_stores():
            await self.shop.berlin.start()
            await asyncio.sleep(FAILOVER_SECONDS)
            assert not await self.shop.is_serving(self.shop.db, self.shop.berlin), "berlin has opened its store"
            await check_no_silent_loss(self.shop)

    def hiding_stores(self) -> AbstractContextManager[object]:
        return _unmounted(self.shop.disk)


@contextmanager
def _unmounted(disk: Path) -> Iterator[None]:
    """Leave an empty mount point. The files keep their inodes and all their times."""
    hidden = disk.rename(disk.with_name("unmounted"))
    disk.mkdir()
    yield
    shutil.rmtree(disk)
    hidden.rename(disk)


class LateMountAfterPowerCut(LateMount):
    name = "harmless-late-mount-after-power-cut"
    stop = Stop.POWER_CUT


class LateMountAtSecondary(LateMount):
    name = "harmless-late-mount-at-secondary"
    kinds = (Kind.REPLICATED,)
    primary = "paris"


class LateMountOfOnlyReplica(LateMount):
    """paris is down for maintenance, and lacks writes. berlin must serve again before paris returns."""

    name = "harmless-late-mount-of-only-replica"
    kinds = TWO_SITES

    async def strike(self) -> None:
        shop = self.shop
        await shop.paris.stop()
        await shop.work()
        await super().strike()
        await shop.work(range(2))
        await shop.paris.start()


class PassingOpenError(LateMount):
    """The stores exist, but open(2) fails with an error that looks permanent, as before udev has set the owner."""

    name = "harmless-open-error"
    kinds = _ONE_SITE_AND_ACTIVE_ACTIVE

    def hiding_stores(self) -> AbstractContextManager[object]:
        stores = {self.shop.store.locate(volume.name).resolve() for volume in self.shop.volumes}
        open_file = os.open

        def open_unless_store(path: str | Path, *arguments: Any, **options: Any) -> int:
            if Path(path).resolve() in stores:
                raise OSError(errno.EACCES, os.strerror(errno.EACCES), str(path))
            return open_file(path, *arguments, **options)

        return patch.object(os, "open", open_unless_store)


# The network


class LinkLossSpansBackup(HarmlessEvent):
    """berlin continues alone, so the vault gets newer data than paris has, and older data than berlin has."""

    name = "harmless-link-loss-spans-backup"
    kinds = TWO_SITES

    async def strike(self) -> None:
        shop = self.shop
        self.simulated.set_link(is_up=False)
        await asyncio.sleep(FAILOVER_SECONDS)
        await shop.work()
        await shop.back_up()
        await shop.work(range(2))
        await asyncio.sleep(_MINUTE_SECONDS + FAILOVER_SECONDS)  # paris asks the vault once a minute
        self.simulated.set_link(is_up=True)


class AddressIsMissing(HarmlessEvent):
    """berlin has portals on two networks, and starts without the second."""

    name = "harmless-missing-address"
    kinds = _ONE_SITE_AND_ACTIVE_ACTIVE

    async def strike(self) -> None:
        shop = self.simulated
        berlin = shop.berlin
        host, port = berlin.address
        shop.add_address(berlin, _OTHER_ADDRESS)
        await shop.must(berlin, f"site set --portal {host}:{port} {_OTHER_ADDRESS}:{port}")
        await berlin.stop()

        shop.remove_address(_OTHER_ADDRESS)
        await berlin.start()
        await wait_until(lambda: shop.is_serving(shop.db, berlin), what="service on the first network", interval=1.0)

        shop.add_address(berlin, _OTHER_ADDRESS)
        shop.redirect_hosts(berlin, _OTHER_ADDRESS)


class NewAddress(HarmlessEvent):
    """berlin, which opens the link, boots with another address."""

    name = "harmless-new-address"
    kinds: tuple[Kind, ...] = _ONE_SITE_AND_ACTIVE_ACTIVE
    site = "berlin"

    async def strike(self) -> None:
        shop = self.simulated
        site = shop.get_site(self.site)
        await site.stop()
        shop.remove_address(site.address[0])
        shop.add_address(site, _OTHER_ADDRESS)
        await site.start()
        await asyncio.sleep(FAILOVER_SECONDS)

    async def respond(self) -> None:
        shop = self.simulated
        moved = shop.get_site(self.site)
        for site in shop.running_sites:
            await shop.must(site, f"site set {moved.site} --link-address {_OTHER_ADDRESS}")
        await shop.must(moved, f"site set --portal {_OTHER_ADDRESS}")
        shop.redirect_hosts(moved, _OTHER_ADDRESS)


class NewAddressOfPeer(NewAddress):
    """paris, which accepts the link, boots with another address."""

    name = "harmless-new-address-of-peer"
    kinds = (Kind.REPLICATED,)
    site = "paris"


class NewAddressOfVault(NewAddress):
    name = "harmless-new-address-of-vault"
    kinds = ONE_SITE
    site = "oslo"

    async def respond(self) -> None:
        shop = self.shop
        await shop.must(shop.oslo, f"site set --link-address {_OTHER_ADDRESS}")
        await shop.must(shop.oslo, f"site set --portal {_OTHER_ADDRESS}")
        shop.token = (await shop.query(shop.oslo, "backup vault"))["token"]
        await shop.must(shop.berlin, f"backup add {GROUP} {shop.token}")


class LinkCertificatesExpire(HarmlessEvent):
    """berlin restarts after the expiry. OpenSSL reads the real clock, so the certificates are issued as expired."""

    name = "harmless-expired-certificates"
    kinds = (Kind.ACTIVE_ACTIVE,)

    async def strike(self) -> None:
        berlin = self.shop.berlin
        with patch.object(certificates, "LIFETIME", -certificates.LIFETIME):
            await self.shop.must(berlin, "site rekey link")
        await berlin.stop()
        await berlin.start()
        await asyncio.sleep(FAILOVER_SECONDS)

        kinds = {each.kind for each in (await berlin.fetch_health()).findings}
        self.shop.check("certificate" in kinds, Property.TRUTHFUL, "health does not report the expiry")

    async def respond(self) -> None:
        await self.shop.must(self.shop.berlin, "site rekey link")


# A move


class NewHostName(HarmlessEvent):
    name = "harmless-new-host-name"
    kinds = _ONE_SITE_AND_ACTIVE_ACTIVE
    stop = Stop.CLEAN

    async def strike(self) -> None:
        await self.simulated.stop_berlin(self.stop)
        self.shop.cleanup.enter_context(patch.object(socket, "gethostname", lambda: "renamed.example.org"))
        machine_identity.cache_clear()  # as in a new process
        await self.shop.berlin.start()


class NewHostNameAfterPowerCut(NewHostName):
    name = "harmless-new-host-name-after-power-cut"
    stop = Stop.POWER_CUT


class NewPath(HarmlessEvent):
    """The files were copied to a larger disk with ``cp -a``, or the devices have new names."""

    name = "harmless-new-path"
    hides_store = True

    async def strike(self) -> None:
        shop = self.shop
        await shop.berlin.stop()
        old = shop.disk
        shop.disk = shutil.copytree(old, old.with_name("larger"), symlinks=True)
        shutil.rmtree(old)
        await shop.berlin.start()
        await asyncio.sleep(FAILOVER_SECONDS)

    async def respond(self) -> None:
        shop = self.shop
        for name in (volume.name for volume in shop.volumes):
            await shop.must(shop.berlin, f"volume move {name} --site berlin --file {shop.store.locate(name)}")


class TwoPassCopy(HarmlessEvent):
    """The state directory is moved with ``rsync -a``: once while the array runs, and again after a clean stop."""

    name = "harmless-two-pass-copy"
    kinds: tuple[Kind, ...] = _ONE_SITE_AND_ACTIVE_ACTIVE
    has_data_disk = False
    site = "berlin"

    async def strike(self) -> None:
        shop = self.simulated
        site = shop.get_site(self.site)
        first_pass = _rsync(read_image(site.state), {})

        await shop.work()
        await self.take_snapshot("between-passes")
        await shop.back_up()
        await shop.work(range(2))

        await site.stop()
        shop.world.machines[self.site].disk.replace_contents(_rsync(read_image(site.state), first_pass))
        await site.start()


class TwoPassCopyOfVault(TwoPassCopy):
    name = "harmless-two-pass-copy-of-vault"
    kinds = ONE_SITE
    site = "oslo"


def _rsync(source: Image, destination: Image) -> Image:
    """Return ``destination`` after ``rsync -a``, which deletes nothing, and copies no extended attributes."""
    result = dict(destination)
    for name, entry in source.items():
        if isinstance(entry, dict):
            existing = destination.get(name, {})
            assert isinstance(existing, dict)
            result[name] = _rsync(entry, existing)
        else:
            result[name] = replace(entry, attributes={})
    return result


# Clocks and schedules


class ClockJumpsAtSite(HarmlessEvent):
    """The clock is a year ahead for three hours. Only their age keeps the older snapshots."""

    name = "harmless-clock-ahead-at-site"
    kinds: tuple[Kind, ...] = _ONE_SITE_AND_ACTIVE_ACTIVE
    site = "berlin"
    error_seconds = _YEAR_SECONDS

    async def provide_disks(self) -> None:
        await super().provide_disks()
        self.shop.snapshot_retention = "1,all:1d"

    async def strike(self) -> None:
        shop = self.simulated
        with shop.shifting_clock(shop.get_site(self.site), self.error_seconds):
            for _ in range(3):
                await shop.work(range(1))
                shop.skip_time(HOUR_SECONDS)
                await asyncio.sleep(FAILOVER_SECONDS)


class ClockFallsBackAtSite(ClockJumpsAtSite):
    name = "harmless-clock-behind-at-site"
    kinds = ONE_SITE
    error_seconds = -_YEAR_SECONDS


class ClockJumpsAtVault(ClockJumpsAtSite):
    name = "harmless-clock-ahead-at-vault"
    kinds = ONE_SITE
    site = "oslo"

    async def save(self) -> None:
        await super().save()
        for _ in range(13):  # the default retention keeps the last 12 points at any age
            await self.shop.back_up()


class ClockFallsBackAtVault(ClockJumpsAtVault):
    name = "harmless-clock-behind-at-vault"
    error_seconds = -_YEAR_SECONDS


class ManySchedulesAreDue(HarmlessEvent):
    """More volumes get snapshots and backups every minute, while the host writes.

    Virtual time has no overload, so the drill checks for its cause: work that all starts at the same instant.
    """

    name = "harmless-many-schedules"
    kinds = (Kind.ACTIVE_ACTIVE,)
    is_noticeable = False
    _VOLUMES = tuple(f"extra{number}" for number in range(8))

    async def strike(self) -> None:
        shop = self.shop
        berlin = shop.berlin
        for name in self._VOLUMES:
            await shop.must(berlin, f"volume add {name} 1M --local")
            await shop.must(berlin, f"snapshot schedule {name} --every 1min --keep 100")
            await shop.must(berlin, f"backup add {name} {shop.token} --every 1min")

        await asyncio.sleep(FAILOVER_SECONDS)
        started_at = shop.read_clock()
        while shop.read_clock() < started_at + 2 * _MINUTE_SECONDS:
            await shop.work(range(1))
            await asyncio.sleep(FAILOVER_SECONDS)

        self._check_spread("snapshot", list((await shop.list_snapshots(berlin)).values()), started_at)
        self._check_spread("recovery point", (await shop.query(shop.oslo, "backup list"))["points"], started_at)

    def _check_spread(self, noun: str, rows: list[dict[str, Any]], started_at: float) -> None:
        newest = {row["name"]: row["created_at"] for row in rows if row["created_at"] > started_at}
        missing = [name for name in self._VOLUMES if name not in newest]
        self.shop.check(not missing, Property.BACKED_UP, f"{missing} have no new {noun}")

        seconds = {int(each) for each in newest.values()}
        is_spread = len(seconds) >= len(self._VOLUMES) // 2
        self.shop.check(is_spread, Property.ISOLATED, f"each {noun} starts in one of only {len(seconds)} seconds")


HARMLESS_EVENTS: tuple[type[HarmlessEvent], ...] = (
    *(ZerosBeforePowerFailure, DiscardBeforePowerFailure, StateDirectoryFills, DiskNearlyFull),
    *(LateMount, LateMountAfterPowerCut, LateMountAtSecondary, LateMountOfOnlyReplica, PassingOpenError),
    *(LinkLossSpansBackup, AddressIsMissing, NewAddress, NewAddressOfPeer, NewAddressOfVault, LinkCertificatesExpire),
    *(NewHostName, NewHostNameAfterPowerCut, NewPath, TwoPassCopy, TwoPassCopyOfVault),
    *(ClockJumpsAtSite, ClockFallsBackAtSite, ClockJumpsAtVault, ClockFallsBackAtVault, ManySchedulesAreDue),
)
