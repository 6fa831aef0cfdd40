"""A cluster of two Linux guests, one per site, that share an active/active pair."""

import asyncio
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path

from target.testing.harness.waiting import WaitTimeout, wait_until
from tests.system.clusters.ceph_sites import CephSites
from tests.system.clusters.records import Acknowledged, active, parse
from tests.system.clusters.sites import SITES, ClusterSites
from tests.system.linux.debian_testing import debian_testing
from tests.system.linux.guest import Guest, Step, StepFailed
from tests.system.linux.guest_files import GUEST_PACKAGES, GuestFiles, guest_files

_PACEMAKER = ("corosync", "pacemaker", "pacemaker-cli-utils", "resource-agents", "psmisc")
_STABLE_PACKAGES = (
    *(*GUEST_PACKAGES, *_PACEMAKER),
    *("fence-agents", "sbd", "dlm-controld", "gfs2-utils", "sanlock", "lvm2-lockd"),
    *("systemd", "dbus", "libxml2-utils"),
)
GUEST_SCRIPTS = "../../clusters/guest"
"""Directory of the cluster scripts, relative to the guest agent's script directory."""
_START_SECONDS = 480.0
_WHOLE_SECONDS = 300.0
_ANSWER_SECONDS = 240.0
_POLL_SECONDS = 4.0
"""Interval between membership polls, which use much of a guest's CPU."""


class System(Enum):
    """The operating system of the hosts."""

    STABLE = auto()
    """This machine's Debian release, on User-Mode Linux."""
    TESTING = auto()
    """Debian testing, on User-Mode Linux."""
    TESTING_IN_QEMU = auto()
    """Debian testing with its regular kernel, which has the ALUA handler. Several times slower."""

    def files(self) -> AbstractContextManager[GuestFiles]:
        """Return a context with the guest's files, which are downloaded if needed."""
        if self is System.STABLE:
            return guest_files(_STABLE_PACKAGES, "cluster-guest")
        return debian_testing((*_PACEMAKER, "fence-agents-mpath"), in_qemu=self is System.TESTING_IN_QEMU)


@dataclass(frozen=True)
class Kind:
    """A cluster stack and its settings.

    ``services`` lists the hosts that can run each service, one at a time. ``files`` lists the hosts that write each
    record file. ``timeout_seconds`` is the time to wait for a service or a restarted host before intervening.
    """

    script: str
    settings: dict[str, str] = field(default_factory=dict)
    services: list[set[int]] = field(default_factory=lambda: [{0, 1}])
    files: list[set[int]] = field(default_factory=lambda: [{0, 1}])
    timeout_seconds: float = 150.0
    sites: type[ClusterSites] = ClusterSites
    system: System = System.STABLE


_EACH = [{0}, {1}]
KINDS = {
    "dm-multipath, defaults": Kind("multipath.sh", {"SETTINGS": "default"}, _EACH, _EACH),
    "dm-multipath, recommended": Kind("multipath.sh", {"SETTINGS": "recommended"}, _EACH, _EACH),
    "dm-multipath, ALUA handler": Kind(
        "multipath.sh", {"OTHER_PRIORITY": "10"}, _EACH, _EACH, system=System.TESTING_IN_QEMU
    ),
    "Pacemaker 3, fence_mpath": Kind("pacemaker.sh", {"FENCING": "fence_mpath"}, system=System.TESTING),
    "Pacemaker, fence_scsi": Kind("pacemaker.sh", {"FENCING": "fence_scsi"}),
    "Pacemaker, sbd": Kind("pacemaker.sh", {"FENCING": "fence_sbd", "SBD_TIMES": ""}),
    "Pacemaker, sbd 15 s": Kind("pacemaker.sh", {"FENCING": "fence_sbd", "SBD_TIMES": "-1 15 -4 30"}),
    "lvmlockd, sanlock": Kind("lvmlockd.sh", {"WATCHDOG": "yes"}, timeout_seconds=300.0),
    "lvmlockd, sanlock -w 0": Kind("lvmlockd.sh", {"WATCHDOG": "no"}, timeout_seconds=300.0),
    "GFS2, DLM": Kind("gfs2.sh", services=_EACH),
    "Pacemaker, fence_scsi, Ceph": Kind("pacemaker.sh", {"FENCING": "fence_scsi"}, sites=CephSites),
    "dm-multipath, ALUA handler, Ceph": Kind(
        "multipath.sh",
        {"OTHER_PRIORITY": "1", "DEVICE_SETTING": "detect_pgpolicy_use_tpg yes"},
        _EACH,
        _EACH,
        sites=CephSites,
        system=System.TESTING_IN_QEMU,
    ),
}


class Host:
    """A cluster node that can be killed and rebooted. ``site`` (0 or 1) is also its host number in records."""

    def __init__(self, site: int, kind: Kind, files: GuestFiles, sites: ClusterSites) -> None:
        self.site = site
        self._kind = kind
        self._files = files
        self._sites = sites
        self._boots: list[Path] = []
        self._login = ""
        self._guest: Guest | None = None
        self._member: Step | None = None

    async def boot(self) -> None:
        """Boot the guest and wait until it is ready. Raises ProcessFailed."""
        directory = self._sites.directory / f"boot{len(self._boots) + 1}-{self.site + 1}"
        directory.mkdir()
        self._boots.append(directory / f"guest{self.site + 1}")
        self._guest = await Guest.boot(self.site + 1, self._files, self._sites.network, directory)

    async def join(self, *, first: bool = False) -> None:
        """Start the cluster script. If ``first`` is true, the disk is empty and must be formatted."""
        assert self._guest is not None
        if first:
            self._login = await self._sites.add_host(f"iqn.2026-11.org.example:{self._guest.name}")
        (self._boots[-1] / "login.sh").write_text(self._login)
        variables = {"FORMAT": "yes" if first else "no"}
        self._member = await self._guest.start(f"{GUEST_SCRIPTS}/{self._kind.script}", variables | self._kind.settings)

    async def formatted(self) -> None:
        """Wait until the host has prepared the disk."""
        await self._announces("formatted", _START_SECONDS)

    async def go_on(self) -> None:
        """Send the current time to the host, which signals it to start the cluster."""
        await self.tell(f"{time.time():.3f}")

    async def _announces(self, word: str, within: float = _ANSWER_SECONDS) -> str:
        assert self._member is not None
        return await self._member.announces(word, within)

    async def tell(self, word: str) -> None:
        assert self._member is not None
        await self._member.tell(word)

    @property
    def running(self) -> bool:
        """False after the guest was killed or reset by its watchdog."""
        return self._guest is not None and self._guest.running

    async def restart(self) -> None:
        """Power-cycle the host and rejoin the cluster."""
        await self.kill()
        await self.boot()
        await self.join()
        await self.formatted()
        await self.go_on()

    async def whole(self) -> bool:
        """Return True if the host is a cluster member and has both paths."""
        if self._member is None:
            return False
        try:
            await self.tell("whole")
            return await self._announces("whole") == "yes"
        except StepFailed:
            self._member = None
            return False

    async def records(self) -> str:
        """Return the record file, as read from the shared disk."""
        await self.tell("records")
        await self._announces("records")
        return (self._boots[-1] / "records").read_text()

    async def reservations(self) -> str:
        """Return the registrations and reservation that ``sg_persist`` reports, as one line."""
        await self.tell("reservations")
        return await self._announces("reservations")

    async def take_best_path(self) -> None:
        """Wait until the host sends its I/O to the P-VOL's array."""
        await self.tell("paths")
        await self._announces("paths")

    async def kill(self) -> None:
        """Kill the guest, simulating a power failure."""
        if self._guest is not None:
            await self._guest.kill()
        self._guest = self._member = None

    def acknowledged(self) -> list[Acknowledged]:
        """Return all records acknowledged to this host, across all its boots."""
        logs = [boot / "acknowledged" for boot in self._boots]
        return [record for log in logs if log.exists() for record in parse(log.read_text(), self.site)]


class GuestCluster:
    """Two hosts and their storage. Create it with :meth:`start`."""

    def __init__(self, kind: Kind, sites: ClusterSites, hosts: Sequence[Host]) -> None:
        self.kind = kind
        self.sites = sites
        self.hosts = hosts

    @classmethod
    async def start(cls, kind: Kind, files: GuestFiles, directory: Path) -> GuestCluster:
        """Start the sites and hosts, and wait until the cluster is healthy."""
        sites = await kind.sites.start(directory)
        cluster = cls(kind, sites, [Host(site, kind, files, sites) for site in SITES])
        try:
            await asyncio.gather(*(host.boot() for host in cluster.hosts))
            for host in cluster.hosts:
                await host.join(first=True)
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
        """Return the sites whose hosts are currently writing."""
        return active(self.acknowledged(), time.time())

    async def until_whole(self, within: float = _WHOLE_SECONDS) -> None:
        """Wait until the pair is in sync, both hosts are members, and every service is running."""
        await self.sites.until_whole()

        async def whole() -> bool:
            await asyncio.sleep(_POLL_SECONDS)
            served = all(service & self.active() for service in self.kind.services)
            return served and all(await asyncio.gather(*(host.whole() for host in self.hosts)))

        await wait_until(whole, within=within, what="the cluster is whole")

    async def move_p_vol(self, site: int) -> None:
        """Move the P-VOL to ``site`` if needed, and wait until both hosts use the path to it."""
        await self.sites.move_p_vol(site)
        await asyncio.gather(*(host.take_best_path() for host in self.hosts))

    async def repair(self) -> set[int]:
        """Repair all faults and boot dead hosts. Return the sites of running hosts that needed a manual restart."""
        await self.sites.repair()
        lost = [host for host in self.hosts if not host.running]
        await asyncio.gather(*(host.restart() for host in lost))
        try:
            await self.until_whole(self.kind.timeout_seconds)
        except AssertionError, WaitTimeout:
            idle = [host for host in self.hosts if host.site not in self.active()]
            await asyncio.gather(*(host.restart() for host in idle))
            await self.until_whole()
            return {host.site for host in idle}
        return set()
