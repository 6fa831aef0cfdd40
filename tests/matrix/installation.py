"""The two sites of one cell, and the expectations of their hosts and their operator.

Commands act on the volume ``db``. The active/active volume ``other`` is the bystander, which must not notice them. The
arrays are reached only as users reach them: by command lines, iSCSI and files.
"""

import asyncio
import copy
import itertools
import json
import re
import shlex
import time
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from enum import IntEnum, StrEnum
from pathlib import Path
from typing import Any

from target.emulator.faults.proxy import LinkProxy
from target.testing.harness.processes import ProcessFailed, ProcessResult, run_to_end, running
from target.testing.harness.waiting import wait_until
from tests.matrix import instruments
from tests.matrix.cli_threads import run_cli
from tests.support.config_sections import section
from tests.support.hosts import GOOD, REGIONS, VOLUME_BYTES, ZEROS, Contents, Host
from tests.support.managed_sites import ManagedSite, ManagedSites
from tests.support.witness_process import WitnessProcess

COMMAND_DEADLINE_SECONDS = 60.0
INTERVAL_SECONDS = 300
"""The interval of the backups, as in the guide."""


class Property(IntEnum):
    """The properties that must hold in every cell."""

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
    """A violated property, after which the cell cannot continue."""

    def __init__(self, violated: Property, text: str) -> None:
        super().__init__(text)
        self.violated = violated


class Kind(StrEnum):
    """The kind of the volume ``db``. An encrypted volume is hand-written and unpaired, and a quorum disk is armed."""

    ACTIVE_ACTIVE = "active_active"
    REPLICATED = "replicated"
    QUORUM = "quorum"
    ACTIVE_ACTIVE_QUORUM = "active-active-quorum"
    LOCAL = "local"
    ENCRYPTED = "encrypted"

    @property
    def options(self) -> str:
        """The options of ``volume add``."""
        if self not in PAIRED:
            return "--local"
        mode = "--active-active" if self in ACTIVE_ACTIVE else "--active-passive"
        return f"{mode} --quorum" if self in (Kind.QUORUM, Kind.ACTIVE_ACTIVE_QUORUM) else mode


ACTIVE_ACTIVE = frozenset({Kind.ACTIVE_ACTIVE, Kind.ACTIVE_ACTIVE_QUORUM})
PAIRED = ACTIVE_ACTIVE | {Kind.REPLICATED, Kind.QUORUM}
MANAGED = PAIRED | {Kind.LOCAL}


@dataclass
class Volume:
    """A volume as its host knows it."""

    name: str
    lun: int
    host: Host
    wwid: str = ""
    contents: Contents = field(default_factory=Contents)


@dataclass
class Snapshot:
    """A snapshot that must stay valid unless ``may_be_lost``, and must have ``contents`` while it is valid."""

    volume: Volume
    name: str
    site: str
    contents: Contents
    may_be_lost: bool = False


class MatrixSetup:
    """berlin and paris with a witness. ``db`` is created at berlin, on ``disk``. The command runs at ``here``."""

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
        self.snapshots: list[Snapshot] = []
        self.oslo = ManagedSite(directory, "oslo")
        self.instruments = instruments.Instruments(directory)
        for machine in (self.sites.berlin, self.sites.paris, self.oslo):
            machine.module = instruments.__name__
        self.vault_link = LinkProxy()
        self.token = ""
        """The vault, which runs only in the cells that need it, and the proxy and token by which the sites reach it."""
        self.points: list[Snapshot] = []
        """The recovery points whose data is known, oldest first."""
        self.is_vault_best = False
        """True if the operator knows that no site has data as good as the vault's."""
        self.good_site = "berlin"
        """The site that has acknowledged the latest write to ``db``, and whose data the operator keeps."""
        self.hung_disk_site = ""
        """The site whose disk does not respond at present."""
        self.lost_disk_site = ""
        """The site whose disk will not return."""
        self.lost_site = ""
        """The site that the operator knows to be off."""
        self.is_store_accepted = False
        """True if the operator has chosen to keep the store of ``db`` as it is now."""
        self.confirmed = ""
        """All warnings that the operator has confirmed."""
        self.violations: list[tuple[Property, str]] = []
        self._site = site
        self._array_section = ""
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
        with (self.directory / "cell.log").open("a") as file:
            print(f"{time.monotonic() - self._started_at:5.1f} s  {text}", file=file)

    def check(self, is_right: object, checked: Property, text: str) -> None:
        """Record a violation of ``checked`` unless ``is_right``."""
        if not is_right:
            self.log(f"VIOLATION of property {checked.value}: {text}")
            self.violations.append((checked, text))

    # The operator

    def accept_losses(self, line: str, warning: str) -> None:
        """Lower the expectations by what the operator has confirmed with the command ``line``."""
        self.confirmed += warning
        keeps_data = line.startswith(("cci paircreate", "backup remove"))
        if re.search(r"\b(writes|data)\b", warning) and not keeps_data:
            self.db.contents.allow_older()
        for snapshot in self.snapshots:
            snapshot.may_be_lost |= "snapshot" in warning and snapshot.volume is self.db

    def judge_advice(self, condition: str, command: str) -> bool | None:
        """Return whether the operator follows a piece of advice, or None to decide by its condition alone."""
        return None

    def is_inevitable(self, finding: dict[str, Any]) -> bool:
        """Return True if no command can remove ``finding``, so that the recovery ends without that."""
        return bool(finding["kind"] == "backup_promoted")  # the cell checks the volumes at both places

    # Setup

    async def start(self, *, has_link_proxy: bool, copy_rate: str) -> None:
        """Set up and start both sites, without volumes."""
        self.sites.uses_cli = True
        self.sites.has_cable = has_link_proxy
        self._array_section = section("[array]", copy_rate=copy_rate or None)
        if copy_rate or self.kind is Kind.ENCRYPTED:
            self.sites.berlin.use_file(self._array_section)
            self.sites.paris.use_file(self._array_section)

        self.cleanup.push_async_callback(self.sites.stop)
        self.cleanup.push_async_callback(self._kill_all)
        await self.sites.start()

    async def add_volumes(self, *, is_db_paired: bool) -> None:
        """Add both volumes and their hosts, write data, and take a snapshot of the bystander."""
        berlin = self.sites.berlin
        file = self.disk / "db.img"
        if self.kind is Kind.ENCRYPTED:
            settings = f'name = "db"\nlun = 0\nsize = "{VOLUME_BYTES}"\nfile = "{file}"\nencrypted = true'
            berlin.use_file(f"{self._array_section}[[volumes]]\n{settings}\n")
            await self.must(berlin, "config reload")
        else:
            options = self.kind.options if is_db_paired else "--local" + " --quorum" * ("--quorum" in self.kind.options)
            await self.must(berlin, f"volume add db {VOLUME_BYTES} --lun 0 --file {file} {options}")
        await self.must(berlin, f"volume add other {VOLUME_BYTES} --lun 1 --active-active")
        await self.must(berlin, f"host add {self.backup_host.iqn} --no-chap")
        near = "--near berlin" if self.kind is Kind.QUORUM else ""
        for volume in (self.db, self.other):
            await self.must(berlin, f"host add {volume.host.iqn} --volume {volume.name} --no-chap {near}")
            path = await volume.host.find_path(berlin, volume.lun)
            assert path is not None, f"the host does not see {volume.name}"
            volume.wwid = path.wwid
        await self.must_write(self.db, range(REGIONS))
        await self.must_write(self.other, range(2))
        await self.take_snapshot(self.other, "kept", self.here)
        await self.must_write(self.other, range(1))

    async def start_spare_witness(self) -> str:
        """Start a second witness, and return its URL."""
        (directory := self.directory / "spare").mkdir()
        return (await self.cleanup.enter_async_context(running(WitnessProcess(directory)))).direct_url

    async def _kill_all(self) -> None:
        for host in (self.db.host, self.other.host, self.backup_host, self.new_host):
            host.disconnect([self.here, self.peer])
        for site in self.running_sites:
            await site.kill()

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
        """Run a command that prepares the cell. Raises ProcessFailed unless it succeeds."""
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

    def excuse_snapshots(self, site: str, *volumes: Volume) -> None:
        """Accept the loss of the snapshots of ``volumes`` at ``site``."""
        for each in self.snapshots:
            each.may_be_lost |= each.site == site and each.volume in volumes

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


async def run_tool(*command: str | Path) -> None:
    """Run a program such as ``mount``. Raises ProcessFailed."""
    done = await run_to_end([str(word) for word in command], 30.0)
    if done.status:
        raise ProcessFailed(f"{command[0]}: {done.error.strip()}")
