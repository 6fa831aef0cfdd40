"""Two sites with the volume ``db``, on which a command acts, and the bystander ``other``, which must not notice it."""

import copy
import re
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

from tests.campaigns.drills.installation import Installation, Kind, Volume
from tests.support.hosts import REGIONS, VOLUME_BYTES, Contents
from tests.support.managed_sites import ManagedSite


@dataclass
class Snapshot:
    """A snapshot that must stay valid unless ``may_be_lost``, and must have ``contents`` while it is valid."""

    volume: Volume
    name: str
    site: str
    contents: Contents
    may_be_lost: bool = False


class SitesWithBystander(Installation):
    """Processes with two active/active volumes. berlin has the P-VOL of ``db``, and the store that has the fault."""

    def __init__(self, directory: Path, site: str, cleanup: AsyncExitStack) -> None:
        super().__init__(directory, Kind.ACTIVE_ACTIVE, site, cleanup)
        self.snapshots: list[Snapshot] = []
        self.confirmed = ""
        """All warnings that the operator has confirmed."""

    async def set_up(self) -> None:
        """Start the sites, add both volumes and their hosts, write data, and take a snapshot of the bystander."""
        self.cleanup.push_async_callback(self.sites.stop)
        self.cleanup.push_async_callback(self._kill_all)
        await self.sites.start()

        berlin = self.sites.berlin
        await self.must(berlin, f"volume add db {VOLUME_BYTES} --lun 0 --file {self.disk}/db.img --active-active")
        await self.must(berlin, f"volume add other {VOLUME_BYTES} --lun 1 --active-active")
        await self.must(berlin, f"host add {self.backup_host.iqn} --no-chap")
        for volume in (self.db, self.other):
            await self.must(berlin, f"host add {volume.host.iqn} --volume {volume.name} --no-chap")
            path = await volume.host.find_path(berlin, volume.lun)
            assert path is not None, f"the host does not see {volume.name}"
            volume.wwid = path.wwid

        await self.must_write(self.db, range(REGIONS))
        await self.must_write(self.other, range(2))
        await self.take_snapshot(self.other, "kept", self.here)
        await self.must_write(self.other, range(1))

    async def _kill_all(self) -> None:
        for host in (self.db.host, self.other.host, self.backup_host, self.new_host):
            host.disconnect([self.here, self.peer])
        for site in self.running_sites:
            await site.kill()

    def accept_losses(self, line: str, warning: str) -> None:
        self.confirmed += warning
        if re.search(r"\b(writes|data)\b", warning):
            self.db.contents.allow_older()
        is_announced = "snapshot" in warning.replace("no snapshot keeps", "")  # that is about the volume's data
        for snapshot in self.snapshots:
            snapshot.may_be_lost |= is_announced and snapshot.volume is self.db

    async def take_snapshot(self, volume: Volume, name: str, site: ManagedSite) -> None:
        await self.must(site, f"snapshot create {volume.name} {name}")
        self.snapshots.append(Snapshot(volume, name, site.site, await self.expect_snapshot(volume, site)))

    async def expect_snapshot(self, volume: Volume, site: ManagedSite) -> Contents:
        """Return the contents of a snapshot that is taken now. A passive replica may be stale."""
        contents = copy.deepcopy(volume.contents)
        if not await self.is_serving(volume, site):
            contents.allow_older()
        return contents

    def get_snapshot(self, name: str) -> Snapshot:
        return next(each for each in self.snapshots if (each.name, each.site) == (name, self._site))
