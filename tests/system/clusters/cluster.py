"""A cluster of two hosts with real Linux kernels, one at each site, on one stretched pair."""

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from scripts.harness.waiting import WaitTimeout, wait_until
from tests.system.clusters.ceph_sites import CephSites
from tests.system.clusters.records import Acknowledged, active, parse
from tests.system.clusters.sites import SITES, Sites, portal
from tests.system.linux.guest import Guest, Step, StepFailed
from tests.system.linux.guest_files import GUEST_PACKAGES, GuestFiles

PACKAGES = (
    *GUEST_PACKAGES,
    *("corosync", "pacemaker", "pacemaker-cli-utils", "fence-agents", "resource-agents", "sbd", "psmisc"),
    *("dlm-controld", "gfs2-utils", "sanlock", "lvm2-lockd"),
)
_SCRIPTS = "../../clusters/guest"
"""As the guests' agent finds them."""
_START_SECONDS = 240.0
_WHOLE_SECONDS = 300.0
_ANSWER_SECONDS = 120.0
_LOOK_SECONDS = 4.0
"""Between two questions to the cluster, whose answers cost it much of its processor."""


@dataclass(frozen=True)
class Kind:
    """Cluster software with its settings.

    ``services`` has the hosts of each service, of which one serves at a time; ``files`` those that write one file.
    ``patience`` is how long a service, or a host that was restarted, may be away before somebody does something about
    it, in seconds.
    """

    script: str
    settings: dict[str, str] = field(default_factory=dict)
    services: list[set[int]] = field(default_factory=lambda: [{0, 1}])
    files: list[set[int]] = field(default_factory=lambda: [{0, 1}])
    patience: float = 150.0
    sites: type[Sites] = Sites


_EACH = [{0}, {1}]
KINDS = {
    "dm-multipath, defaults": Kind("multipath.sh", {"SETTINGS": "default"}, _EACH, _EACH),
    "dm-multipath, recommended": Kind("multipath.sh", {"SETTINGS": "recommended"}, _EACH, _EACH),
    "Pacemaker, fence_scsi": Kind("pacemaker.sh", {"FENCING": "fence_scsi"}),
    "Pacemaker, sbd": Kind("pacemaker.sh", {"FENCING": "fence_sbd", "SBD_TIMES": ""}),
    "Pacemaker, sbd 15 s": Kind("pacemaker.sh", {"FENCING": "fence_sbd", "SBD_TIMES": "-1 15 -4 30"}),
    "lvmlockd, sanlock": Kind("lvmlockd.sh", {"WATCHDOG": "yes"}, patience=300.0),
    "lvmlockd, sanlock -w 0": Kind("lvmlockd.sh", {"WATCHDOG": "no"}, patience=300.0),
    "GFS2, DLM": Kind("gfs2.sh", services=_EACH),
    "Pacemaker, fence_scsi, Ceph": Kind("pacemaker.sh", {"FENCING": "fence_scsi"}, sites=CephSites),
}


class Host:
    """One host, which may be killed and booted again. ``site`` is 0 or 1, and so is its number in records."""

    def __init__(self, site: int, kind: Kind, files: GuestFiles, sites: Sites) -> None:
        self.site = site
        self._kind = kind
        self._files = files
        self._sites = sites
        self._boots: list[Path] = []
        self._guest: Guest | None = None
        self._member: Step | None = None

    async def boot(self) -> None:
        """Returns when the kernel is up. Raises ProcessFailed."""
        directory = self._sites.directory / f"boot{len(self._boots) + 1}-{self.site + 1}"
        directory.mkdir()
        self._boots.append(directory / f"guest{self.site + 1}")
        self._guest = await Guest.boot(self.site + 1, self._files, self._sites.switches, directory)

    async def join(self, *, first: bool = False) -> None:
        """Start the cluster's software. ``first``: the disk is empty."""
        assert self._guest is not None
        variables = {"PORTAL_A": portal(0), "PORTAL_B": portal(1), "FORMAT": "yes" if first else "no"}
        self._member = await self._guest.start(f"{_SCRIPTS}/{self._kind.script}", variables | self._kind.settings)

    async def formatted(self) -> None:
        """Returns when it has made what it needs on the disk."""
        await self._announces("formatted", _START_SECONDS)

    async def go_on(self) -> None:
        """Both hosts are ready: start the cluster, with this machine's time."""
        await self.tell(f"{time.time():.3f}")

    async def _announces(self, word: str, within: float = _ANSWER_SECONDS) -> str:
        assert self._member is not None
        return await self._member.announces(word, within)

    async def tell(self, word: str) -> None:
        assert self._member is not None
        await self._member.tell(word)

    @property
    def running(self) -> bool:
        """False once its power failed, or its own watchdog has reset it."""
        return self._guest is not None and self._guest.running

    async def restart(self) -> None:
        """Boot it again, whatever it does now, and let it join."""
        await self.kill()
        await self.boot()
        await self.join()
        await self.formatted()
        await self.go_on()

    async def whole(self) -> bool:
        """Whether it is a member of its cluster, with both paths."""
        if self._member is None:
            return False
        try:
            await self.tell("whole")
            return await self._announces("whole") == "yes"
        except StepFailed:
            self._member = None
            return False

    async def records(self) -> str:
        """The file of records, read from the disk."""
        await self.tell("records")
        await self._announces("records")
        return (self._boots[-1] / "records").read_text()

    async def reservations(self) -> str:
        """What ``sg_persist`` tells of the disk's registrations and its reservation, in one line."""
        await self.tell("reservations")
        return await self._announces("reservations")

    async def take_best_path(self) -> None:
        """Returns when it sends its I/O to the array that has the P-VOL."""
        await self.tell("paths")
        await self._announces("paths")

    async def kill(self) -> None:
        """Its power fails."""
        if self._guest is not None:
            await self._guest.kill()
        self._guest = self._member = None

    def acknowledged(self) -> list[Acknowledged]:
        """Everything that this host was told, in all its lives."""
        logs = [boot / "acknowledged" for boot in self._boots]
        return [record for log in logs if log.exists() for record in parse(log.read_text(), self.site)]


class Cluster:
    """Made by :meth:`start`."""

    def __init__(self, kind: Kind, sites: Sites, hosts: Sequence[Host]) -> None:
        self.kind = kind
        self.sites = sites
        self.hosts = hosts

    @classmethod
    async def start(cls, kind: Kind, files: GuestFiles, directory: Path) -> "Cluster":
        """Returns when the cluster serves."""
        sites = await kind.sites.start(directory)
        cluster = cls(kind, sites, [Host(site, kind, files, sites) for site in SITES])
        try:
            await asyncio.gather(*(host.boot() for host in cluster.hosts))
            await asyncio.gather(*(host.join(first=True) for host in cluster.hosts))
            await asyncio.gather(*(host.formatted() for host in cluster.hosts))
            await asyncio.gather(*(host.go_on() for host in cluster.hosts))
            await cluster.until_whole()
        except BaseException:
            await cluster.stop()
            raise
        return cluster

    async def stop(self) -> None:
        await asyncio.gather(*(host.kill() for host in self.hosts), return_exceptions=True)
        await self.sites.stop()

    def acknowledged(self) -> list[Acknowledged]:
        return [record for host in self.hosts for record in host.acknowledged()]

    def active(self) -> set[int]:
        """The sites whose hosts write now."""
        return active(self.acknowledged(), time.time())

    async def until_whole(self, within: float = _WHOLE_SECONDS) -> None:
        """Both hosts are members, every service runs, both halves of the pair are equal."""
        await self.sites.until_whole()

        async def whole() -> bool:
            await asyncio.sleep(_LOOK_SECONDS)
            served = all(service & self.active() for service in self.kind.services)
            return served and all(await asyncio.gather(*(host.whole() for host in self.hosts)))

        await wait_until(whole, within=within, what="the cluster is whole")

    async def move_p_vol(self, site: int) -> None:
        """To that site, if it is not there; the hosts use it there."""
        await self.sites.move_p_vol(site)
        await asyncio.gather(*(host.take_best_path() for host in self.hosts))

    async def mend(self) -> set[int]:
        """All is back, hosts as well. Returns those that an operator had to restart, though they had power."""
        await self.sites.mend()
        lost = [host for host in self.hosts if not host.running]
        await asyncio.gather(*(host.restart() for host in lost))
        try:
            await self.until_whole(self.kind.patience)
        except (AssertionError, WaitTimeout):
            idle = [host for host in self.hosts if host.site not in self.active()]
            await asyncio.gather(*(host.restart() for host in idle))
            await self.until_whole()
            return {host.site for host in idle}
        return set()
