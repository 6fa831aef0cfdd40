"""The sites of a drill, and the expectations of their hosts and their administrator.

The arrays are reached only as users reach them: by command lines, iSCSI and files.
"""

import asyncio
import itertools
import json
import shlex
import time
from abc import ABC, abstractmethod
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from enum import Enum, IntEnum
from pathlib import Path
from typing import Any, NamedTuple

from target.testing.harness.processes import ProcessFailed, ProcessResult
from target.testing.harness.waiting import wait_until
from tests.campaigns.drills import instruments
from tests.campaigns.drills.cli_threads import run_cli
from tests.support.hosts import GOOD, ZEROS, Contents, Host
from tests.support.managed_sites import ManagedSite, ManagedSites

COMMAND_DEADLINE_SECONDS = 60.0
INTERVAL_SECONDS = 300
"""The interval of the backups, as in the guide."""


class Property(IntEnum):
    """The properties that must hold in every drill."""

    ENDS = 1
    """The command ends in time. It completes, or changes nothing, or leaves a job that completes by itself."""
    ISOLATED = 2
    """Other volumes keep serving, and keep their snapshots."""
    NO_LOSS = 3
    """No data is lost, changed or exposed without a confirmation. A valid snapshot has the right data."""
    TRUTHFUL = 4
    """The output and the exit status agree with what hosts then see."""
    RECOVERS = 5
    """Once the fault is repaired, the commands that health advises reach HEALTHY."""
    BACKED_UP = 6
    """Recovery points stay valid, and have the right data."""


class Violation(Exception):
    """A violated property, after which the drill cannot continue."""

    def __init__(self, violated: Property, text: str) -> None:
        super().__init__(text)
        self.violated = violated


class Result(NamedTuple):
    """The violations of a drill. ``error`` is set if it is *broken*, which means that it has not reached its checks."""

    violations: list[tuple[Property, str]]
    error: str = ""


class Kind(Enum):
    """The kind of a volume. Its value is the option of ``volume add``."""

    ACTIVE_ACTIVE = "--active-active"
    REPLICATED = "--active-passive"
    LOCAL = "--local"


PAIRED = frozenset({Kind.ACTIVE_ACTIVE, Kind.REPLICATED})


@dataclass
class Volume:
    """A volume as its host knows it."""

    name: str
    lun: int
    host: Host
    wwid: str = ""
    contents: Contents = field(default_factory=Contents)


class Installation(ABC):
    """berlin and paris with a witness. berlin has the store of ``db`` on ``disk``. Commands run at ``here``."""

    def __init__(self, directory: Path, kind: Kind, site: str, cleanup: AsyncExitStack) -> None:
        self.directory = directory
        self.kind = kind
        self.cleanup = cleanup
        self.sites = ManagedSites(directory)
        self.disk = directory / "disk"
        self.db = Volume("db", 0, Host("node"))
        self.other = Volume("other", 1, Host("bystander"))
        self.backup_host = Host("backup")
        self.new_host = Host("new")
        self.oslo = ManagedSite(directory, "oslo")
        self.instruments = instruments.Instruments(directory)
        for machine in (self.sites.berlin, self.sites.paris, self.oslo):
            machine.module = instruments.__name__
        self.token = ""
        """The token by which the sites reach the vault."""
        self.is_vault_best = False
        """True if the operator knows that no site has data as good as the vault's."""
        self.good_site = "berlin"
        """The site that has acknowledged the latest write to ``db``, and whose data the operator keeps."""
        self.lost_disk_site = ""
        """The site whose disk will not return."""
        self.lost_site = ""
        """The site that the operator knows to be off."""
        self.violations: list[tuple[Property, str]] = []
        self._site = site
        self._labels = (f"write {number}" for number in itertools.count(1))
        self._started_at = time.monotonic()

    @property
    def here(self) -> ManagedSite:
        return self.sites[self._site]

    @property
    def peer(self) -> ManagedSite:
        return self.sites["paris" if self._site == "berlin" else "berlin"]

    @property
    def running_sites(self) -> list[ManagedSite]:
        return [site for site in (self.here, self.peer) if site.running]

    @property
    def monitored_sites(self) -> list[ManagedSite]:
        """The arrays whose health the operator reads."""
        return self.running_sites

    def get_site(self, name: str) -> ManagedSite:
        return self.oslo if name == self.oslo.site else self.sites[name]

    def log(self, text: str) -> None:
        with (self.directory / "drill.log").open("a") as file:
            print(f"{time.monotonic() - self._started_at:5.1f} s  {text}", file=file)

    def check(self, is_right: object, checked: Property, text: str) -> None:
        """Record a violation of ``checked`` unless ``is_right``."""
        if not is_right:
            self.log(f"VIOLATION of property {checked.value}: {text}")
            self.violations.append((checked, text))

    def check_logs(self) -> None:
        for log in self.directory.glob("*.log"):
            if log.name != "drill.log":
                self.check("Traceback" not in log.read_text(), Property.ENDS, f"{log.name} has a traceback")

    # The operator

    @abstractmethod
    def accept_losses(self, line: str, warning: str) -> None:
        """Lower the expectations by what the operator has confirmed with the command ``line``."""

    def judge_advice(self, condition: str, command: str) -> bool | None:
        """Return whether the operator follows a piece of advice, or None to decide by its condition alone."""
        return None

    def is_inevitable(self, finding: dict[str, Any]) -> bool:
        """Return True if no command can remove ``finding``, so that the recovery ends without that."""
        return False

    # Commands

    async def cli(self, site: ManagedSite, line: str) -> ProcessResult:
        """Run a command line at ``site``. Raises Violation if it does not end in time."""
        try:
            async with asyncio.timeout(COMMAND_DEADLINE_SECONDS):
                done = await self._run_cli(site, line)
        except TimeoutError:
            raise Violation(Property.ENDS, f"`{line}` does not end at {site.site}") from None
        shown = done.error if "--json" in line else done.error + done.output.partition("\n\n")[0]
        self.log(f"{site.site}$ pairvol {line} -> {done.status}  {shown.strip()[:1500]}")
        is_bug = "Traceback" in done.error or "internal error" in done.error
        self.check(not is_bug, Property.ENDS, f"`{line}` crashes: {done.error.strip()[-200:]}")
        return done

    async def _run_cli(self, site: ManagedSite, line: str) -> ProcessResult:
        return await run_cli("-a", str(site.state), *shlex.split(line))

    async def must(self, site: ManagedSite, line: str) -> ProcessResult:
        """Run a command that prepares the drill. Raises ProcessFailed unless it succeeds."""
        done = await self.cli(site, line)
        if done.status:
            raise ProcessFailed(f"`{line}` fails at {site.site}: {done.error.strip()}")
        return done

    async def query(self, site: ManagedSite, line: str) -> Any:
        """Return the JSON output of a command that changes nothing. Raises Violation if it has none."""
        done = await self.cli(site, f"{line} --json")
        if not done.output:
            raise Violation(Property.ENDS, f"`{line}` fails at {site.site}: {done.error.strip()}")
        return json.loads(done.output)

    async def find_volume(self, site: ManagedSite, name: str) -> dict[str, Any]:
        """Return the volume's row of ``volume list``, which is empty if the site lacks the volume."""
        return next((each for each in (await self.query(site, "volume list"))["volumes"] if each["name"] == name), {})

    async def list_snapshots(self, site: ManagedSite) -> dict[tuple[str, str, str], dict[str, Any]]:
        """Return the rows of ``snapshot list``, by volume, snapshot and site."""
        rows = (await self.query(site, "snapshot list"))["snapshots"]
        return {(each["name"], each["snapshot"], each["site"]): each for each in rows}

    # Host I/O

    async def is_serving(self, volume: Volume, site: ManagedSite) -> bool:
        """Return True if the volume's host has an active path with the known WWID at ``site``."""
        path = await volume.host.find_path(site, volume.lun)
        return path is not None and path.is_active and path.wwid == volume.wwid

    async def write(self, volume: Volume, regions: range, *, is_unmap: bool = False) -> bool:
        """Write like multipath software, on the first active path that accepts it. Return False if none does."""
        label = ZEROS if is_unmap else next(self._labels)
        for site in sorted(self.running_sites, key=lambda site: site.site != self.good_site):
            if await self.is_serving(volume, site):
                outcome = await volume.host.write(site, volume.lun, regions, label)
                volume.contents.record(regions, label, is_acknowledged=outcome == GOOD)
                if volume is self.db:
                    self.log(f"{site.site}: {label or 'unmap'} to {regions} -> {outcome}")
                    self.good_site = site.site if outcome == GOOD else self.good_site
                if outcome == GOOD:
                    return True
        return False

    async def must_write(self, volume: Volume, regions: range, *, is_unmap: bool = False) -> None:
        """Repeat a write until it is acknowledged. Raises WaitTimeout."""
        what = f"a write to {volume.name}"
        await wait_until(lambda: self.write(volume, regions, is_unmap=is_unmap), what=what, interval=0.2)
