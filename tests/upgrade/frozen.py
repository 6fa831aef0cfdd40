"""The frozen versions in ``tests/upgrade/versions``, and the installation whose state each of them has.

The installation has the sites berlin and paris, and a witness. Its addresses are fixed, so that a test uses its files
exactly as the frozen version has left them.
"""

import errno
import os
import re
import shlex
import socket
import sqlite3
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from initiator_shim.initiator.chap import ChapCredentials
from storage_model.formats import Stored, decode_json
from storage_model.options.secret import Secret
from storage_model.pair.states import PairRole
from storage_model.process.version import PREVIOUS_RELEASE, RELEASE
from target.api.health_report import Health, Kind, Level
from target.state.stored_format import METADATA_FILE, read_format
from target.testing.harness.processes import ProcessFailed, ProcessResult
from target.testing.harness.waiting import wait_until
from tests.support.hosts import GOOD, Host
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSite, ManagedSites, run_module
from tests.support.witness_process import WitnessProcess

VERSIONS_DIRECTORY = Path(__file__).with_name("versions")
ACTIVE_ACTIVE = 0
ACTIVE_PASSIVE = 1
QUORUM = 2
"""The LUNs of the volumes ``aa``, ``ap`` and, since state format 8, ``quorum``."""
LOCAL = 3
"""The LUN of the volume ``local`` at berlin, which only the releases with drop-ins have."""
CACHED = 4
"""The LUN of the volume ``cached``, since state format 11. Its epoch has the write cache on."""
CHAP_HOST = "iqn.2026-11.org.example:backup"
CHAP_SECRET = "test-only-chap-secret"
CHAP = ChapCredentials("backup", Secret(CHAP_SECRET.encode()))
WITNESS_PORT = 11440
"""The first of the fixed ports, which are below the range of ``free_port``."""


class View(Stored, frozen=True):
    """A volume as its host sees it. ``regions`` has the label of each region, and ``reservation`` is in hex."""

    wwid: str
    regions: list[str]
    reservation: str


class Expected(Stored, frozen=True):
    """The observations of the frozen version, just before it was stopped."""

    version: str
    targets: dict[str, str]
    volumes: dict[str, dict[int, View]]
    """The view at each site, once that is in sync."""
    snapshot: list[str]
    dirty_bytes: int
    """The amount that the split volume ``ap`` has yet to copy."""
    chap_user: str = CHAP.user
    is_witness_insecure: bool = False
    """True if the sites reach the witness without TLS, because the release had no other built-in witness."""


@dataclass(frozen=True)
class FrozenVersion:
    """The directory with the formats and the sample state of one release. Its name is its number, or its date."""

    path: Path

    @classmethod
    def of(cls, release: str) -> FrozenVersion:
        return cls(VERSIONS_DIRECTORY / release)

    def __str__(self) -> str:
        return self.path.name

    @property
    def numbers_file(self) -> Path:
        return self.path / "numbers.json"

    @property
    def numbers(self) -> dict[str, int]:
        """The format number of each area."""
        return decode_json(dict[str, int], self.numbers_file.read_text())

    @property
    def formats(self) -> Path:
        return self.path / "formats.txt"

    @property
    def state(self) -> Path:
        return self.path / "state.tar.gz"

    @property
    def backups(self) -> Path:
        return self.path / "backups.tar.gz"

    @property
    def expectations(self) -> Path:
        return self.path / "expected.json"

    def read_state_format(self) -> int:
        """Return the format number of the state directories in the sample."""
        with TemporaryDirectory() as directory:
            run_tar(Path(directory), "--extract", "--file", self.state, "--wildcards", f"berlin/{METADATA_FILE}*")
            path = Path(directory, "berlin", METADATA_FILE)
            with closing(sqlite3.connect(path)) as database:
                return read_format(database, path)

    def load_expected(self) -> Expected:
        # In READ FULL STATUS, the releases before 0.2.0 added 8000h to the numbers of the peer's target ports.
        return Expected.decode(re.sub("00008(00[123]00000034)", r"00000\1", self.expectations.read_text()))


PREVIOUS_VERSION = FrozenVersion.of(PREVIOUS_RELEASE)
COMING_VERSION = FrozenVersion.of(RELEASE)
"""The directory that ``tests.upgrade.freeze`` writes. It has no formats until the release is prepared."""
ALL_VERSIONS = [FrozenVersion(each.parent) for each in sorted(VERSIONS_DIRECTORY.glob("*/state.tar.gz"))]


def read_files(directory: Path) -> dict[Path, tuple[bytes, int, dict[str, bytes]]]:
    """Return the content, the mtime and the extended attributes of each file."""
    files = {}
    for path in filter(Path.is_file, directory.rglob("*")):
        attributes = {name: os.getxattr(path, name) for name in os.listxattr(path)}
        files[path] = path.read_bytes(), path.stat().st_mtime_ns, attributes
    return files


def run_tar(directory: Path, *arguments: str | Path) -> None:
    """Run GNU tar, which preserves the volume IDs in extended attributes, the holes, and mtimes to the nanosecond."""
    subprocess.run(["tar", "--xattrs", "--directory", directory, *arguments], check=True, timeout=60)


class _StoredWitness(WitnessProcess):
    """A witness that takes all its settings from its state directory, and shuts down cleanly."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.port = WITNESS_PORT
        self._command = [sys.executable, "-m", "target", "witness", "serve", f"--state-dir={self.state}"]

    def disable_tls(self) -> None:
        self._command += "--insecure", "--address=127.0.0.1", f"--port={self.port}"

    async def stop(self) -> None:
        if self._process is not None:
            await self._process.end(TIMEOUT_SECONDS)
        await super().stop()


class UpgradeSites(ManagedSites):
    """The sites and the witness on their fixed ports, and the host ``node``, which may use both volumes."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.node = Host("node")
        self.witness = _StoredWitness(directory)
        self.both = self.berlin, self.paris
        for site, port in zip(self.both, (WITNESS_PORT + 2, WITNESS_PORT + 4), strict=True):
            site.options = replace(site.options, iscsi_port=port, link_port=port + 1)
        self.programs = self.witness, self.berlin, self.paris

    def use_code(self, root: Path) -> None:
        """Select the code for the next start of all programs."""
        for program in self.programs:
            program.root = root

    async def _start_arrays(self) -> None:
        """Start the arrays on the state directories from :meth:`unpack`, which have already joined."""
        for site in self.both:
            await site.start()

    async def stop(self) -> None:
        self.node.disconnect(self.both)
        await self.paris.stop()  # in every frozen state, berlin has stopped last
        await super().stop()

    def unpack(self, version: FrozenVersion) -> Expected:
        """Put the state directories of ``version`` in place."""
        run_tar(self.directory, "--extract", "--no-same-owner", "--file", version.state)
        expected = version.load_expected()
        if expected.is_witness_insecure:
            self.witness.disable_tls()
        for site in self.both:
            site.settings["iqn"] = expected.targets[site.site]
        return expected

    async def run(self, site: ManagedSite, line: str) -> ProcessResult:
        """Run a command line of this checkout, which must succeed."""
        done = await site.cli(*shlex.split(line))
        assert done.status == 0, f"{line}: {done}"
        return done

    async def observe(self, site: ManagedSite, lun: int) -> View:
        """Wait until ``site`` serves ``lun``, and return the host's view of it."""
        regions = await wait_until(lambda: self.node.read(site, lun), what=f"LUN {lun} at {site.site}")
        path = await self.node.find_path(site, lun)
        outcome, full_status = await self.node.send(site, lun, bytes.fromhex("5e 03 0000000000 1000 00"), length=4096)
        assert regions is not None and path is not None and outcome == GOOD
        return View(path.wwid, regions, full_status[8:].hex())  # without the generation, which a restart may reset

    async def make_primary(self, site: ManagedSite) -> None:
        """Move the active/passive volume to ``site``."""
        if (await site.status(ACTIVE_PASSIVE)).role is not PairRole.P_VOL:
            await self.run(site, "pair swap ap")

    async def check_configuration(self, site: ManagedSite) -> str:
        """Run ``config check``, which must pass, and return its warnings."""
        done = await run_module("target", "config", "check", f"--state-dir={site.state}")
        assert done.status == 0, done
        return done.error

    async def until_healthy(self) -> list[Health]:
        """Wait until both sites have no risk other than differing link protocols, and return their reports."""

        async def get_report(site: ManagedSite) -> Health:
            done = await site.cli("health", "--json")
            findings = Health.decode(done.output).findings if done.output else ()
            risks = {each.kind for each in findings if each.level is not Level.HEALTHY}
            return Health.decode(done.output) if risks == {Kind.VERSIONS_DIFFER} else Health.from_json(done.json())

        return [await wait_until(partial(get_report, site), within=60, retry_on=(ProcessFailed,)) for site in self.both]


@asynccontextmanager
async def installation_in(directory: Path) -> AsyncIterator[UpgradeSites]:
    """Yield an installation that is not running yet, once no other process uses the fixed ports."""
    with socket.socket(socket.AF_UNIX) as lock:

        def try_lock() -> bool:
            try:
                lock.bind(f"\0pairvol-test-ports-{WITNESS_PORT}")  # like a port, it belongs to the network namespace
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                return False
            return True

        await wait_until(try_lock, within=600, interval=0.2, what="the end of another upgrade test")
        installation = UpgradeSites(directory)
        try:
            yield installation
        finally:
            await installation.stop()
