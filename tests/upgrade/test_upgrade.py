"""This version serves the state directories of each frozen version, and replaces that version under host writes.

While the repository has no frozen version, the tests use a temporary one of this checkout.
"""

import asyncio
import itertools
import subprocess
import sys
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from initiator_shim.initiator.logical_units import report_luns
from initiator_shim.initiator.transport import IscsiSession
from scripts.harness.managed_sites import ManagedSite
from storage_model.process.version import VERSION
from storage_model.protocol.hello_frames import AUTO_FAILOVER_VERSION, VERSIONS
from target.api.health_report import Level
from target.testing.harness.processes import ROOT
from target.testing.harness.waiting import wait_until
from tests.matrix.hosts import CONFLICT, GOOD, REGION_BYTES, VOLUME_BYTES, Host
from tests.support.backups import read_all
from tests.upgrade.formats import NUMBERS, describe_formats, find_changes
from tests.upgrade.freeze import is_frozen
from tests.upgrade.frozen import (
    ACTIVE_ACTIVE,
    ACTIVE_PASSIVE,
    CHAP,
    CHAP_HOST,
    QUORUM,
    FrozenVersion,
    UpgradeSites,
    installation_in,
    run_tar,
)
from tests.upgrade.frozen_backups import FIRST, SECOND, source_and_vault, write

# One pytest-xdist worker runs all tests, because they share the fixed ports and the temporary frozen version.
pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("upgrade")]

THIS_CHECKOUT = FrozenVersion(Path("this-checkout"))
"""The parameter that stands for the fixture ``frozen_checkout``."""
ALL_VERSIONS = FrozenVersion.list_all()
VERSIONS_WITH_CODE = [each for each in ALL_VERSIONS if each.code.exists()]
FREEZE_TIMEOUT_SECONDS = 600
BLOCK_BYTES = 512
WRITE_INTERVAL_SECONDS = 0.02
"""The pace of each writer, at which its blocks last for minutes."""
FROZEN_REGIONS = 8
"""The regions at the start of each volume that have the data of the frozen version."""
FREE_BLOCKS = range(FROZEN_REGIONS * REGION_BYTES // BLOCK_BYTES, VOLUME_BYTES // BLOCK_BYTES)


@pytest.fixture(scope="module")
def frozen_checkout(tmp_path_factory: pytest.TempPathFactory) -> FrozenVersion:
    """This checkout, frozen in a temporary directory by the command that freezes a release."""
    directory = tmp_path_factory.mktemp("versions")
    command = sys.executable, "-m", "tests.upgrade.freeze", f"--into={directory}"
    subprocess.run(command, cwd=ROOT, check=True, timeout=FREEZE_TIMEOUT_SECONDS)
    (version,) = FrozenVersion.list_all(directory)
    return version


def resolve_version(request: pytest.FixtureRequest) -> FrozenVersion:
    """Return the frozen version that is the parameter of a fixture."""
    return request.getfixturevalue("frozen_checkout") if request.param == THIS_CHECKOUT else request.param


@pytest.fixture(scope="module", params=ALL_VERSIONS or [THIS_CHECKOUT], ids=str)
def version(request: pytest.FixtureRequest) -> FrozenVersion:
    return resolve_version(request)


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[UpgradeSites]:
    async with installation_in(tmp_path) as installation:
        yield installation
        assert not [each.log for each in installation.programs if "Traceback" in each.log]


def test_freeze_command_records_the_formats_of_this_checkout(frozen_checkout: FrozenVersion) -> None:
    """Once a version is frozen, no other test runs the command, which the next change of a format needs."""
    assert frozen_checkout.numbers == NUMBERS and is_frozen(frozen_checkout)
    assert frozen_checkout.load_expected().version == VERSION


def test_frozen_description_matches_the_formats_whose_number_is_unchanged(version: FrozenVersion) -> None:
    """The description is the same in each process, so it can be compared with a stored one."""
    frozen = version.formats.read_text().splitlines()
    for area, _ in NUMBERS.items() & version.numbers.items():
        assert find_changes(frozen, describe_formats(), area) == []


async def test_frozen_state_is_served_with_the_same_data_wwids_and_reservation(
    sites: UpgradeSites, version: FrozenVersion
) -> None:
    berlin, paris, expected = *sites.both, sites.unpack(version)
    for site in sites.both:
        await sites.check_configuration(site)
    await sites.start()
    for lun, view in expected.volumes["berlin"].items():
        assert await sites.observe(berlin, lun) == view
    assert (await berlin.status(ACTIVE_PASSIVE)).differing_bytes == expected.dirty_bytes == 3 * REGION_BYTES

    # Only the dirty bits can bring the latest writes to paris.
    await sites.run(berlin, "pair resync ap")
    await sites.until_healthy()
    await sites.make_primary(paris)
    for lun, view in expected.volumes["paris"].items():
        assert await sites.observe(paris, lun) == view

    if version.numbers["link"] >= AUTO_FAILOVER_VERSION:
        await sites.run(berlin, "pair wait quorum armed -t 30")
        assert (await paris.status(QUORUM)).has_auto_failover

    session = await IscsiSession.connect(*paris.address, paris.iqn, CHAP_HOST, chap=CHAP)
    assert await report_luns(session, 10) == [ACTIVE_PASSIVE]
    await session.logout()
    other = Host("other")
    assert await other.list_luns(berlin) == []
    await sites.run(berlin, f"host add {other.iqn} --volume aa --no-chap")
    assert [await other.write(site, ACTIVE_ACTIVE, range(1), "fenced") for site in sites.both] == [CONFLICT] * 2
    (export,) = (await sites.run(berlin, f"snapshot export aa kept --host {other.iqn} --force --json")).json()["luns"]
    assert await other.read(berlin, export["lun"]) == expected.snapshot
    await other.log_out()


class Writer:
    """A multipath host that writes each free block of ``lun`` once, and retries a failed write at the other site."""

    def __init__(self, sites: UpgradeSites, lun: int) -> None:
        self._sites = sites
        self._lun = lun
        self.acknowledged = bytearray()
        self.task = asyncio.create_task(self._write_blocks())

    async def _write_blocks(self) -> None:
        paths = itertools.cycle(self._sites.both)
        for block in FREE_BLOCKS:
            cdb = bytes.fromhex(f"2a 00 {block:08x} 00 0001 00")
            data = block.to_bytes(8) * (BLOCK_BYTES // 8)
            outcome = ""
            while outcome != GOOD:
                await asyncio.sleep(WRITE_INTERVAL_SECONDS)
                outcome, _ = await self._sites.node.send(next(paths), self._lun, cdb, data)
            self.acknowledged += data

    async def until_written(self) -> None:
        """Wait for ten more acknowledged writes."""
        goal = len(self.acknowledged) + 10 * BLOCK_BYTES
        await wait_until(lambda: len(self.acknowledged) >= goal, what=f"writes to LUN {self._lun}")

    async def verify(self, site: ManagedSite) -> None:
        written = bytes(self.acknowledged)
        cdb = bytes.fromhex(f"28 00 {FREE_BLOCKS.start:08x} 00 {len(written) // BLOCK_BYTES:04x} 00")
        assert await self._sites.node.send(site, self._lun, cdb, length=len(written)) == (GOOD, written)


@pytest.fixture(scope="module", params=VERSIONS_WITH_CODE or [THIS_CHECKOUT], ids=str)
def old(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> tuple[FrozenVersion, Path]:
    """A frozen version, and a directory with its code."""
    version = resolve_version(request)
    code = tmp_path_factory.mktemp("code")
    with tarfile.open(version.code) as tar:
        tar.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python lacks it
        tar.extractall(code)  # noqa: S202 - tests.upgrade.freeze has made the archive
    return version, code


@pytest.mark.parametrize("order", [("berlin", "paris"), ("paris", "berlin")], ids="-".join)
async def test_rolling_upgrade_loses_no_write(
    sites: UpgradeSites, old: tuple[FrozenVersion, Path], order: tuple[str, str]
) -> None:
    """Follow target/docs/upgrading.md. berlin opens the link, so the order decides which version does that."""
    expected = sites.unpack(old[0])
    first, second = (getattr(sites, name) for name in order)
    sites.use_code(old[1])
    await sites.start()
    await sites.run(sites.berlin, "pair resync ap")
    await sites.until_healthy()
    versions = dict.fromkeys(order, expected.version)
    writers = active_active, active_passive = Writer(sites, ACTIVE_ACTIVE), Writer(sites, ACTIVE_PASSIVE)

    async def until_written() -> None:
        await asyncio.gather(*(writer.until_written() for writer in writers))

    try:
        await until_written()
        await sites.witness.stop()
        sites.witness.root = ROOT
        await sites.witness.start()
        for site, other in ((first, second), (second, first)):
            await sites.check_configuration(site)
            await sites.until_healthy()
            await sites.make_primary(other)
            await site.stop()
            await until_written()
            site.root = ROOT
            versions[site.site] = VERSION
            await site.start()
            peer_protocol = old[0].numbers["link"] if site is first else max(VERSIONS)
            for health in await sites.until_healthy():
                assert {each.name: each.version for each in health.sites} == versions
                assert health.level is (Level.HEALTHY if peer_protocol == max(VERSIONS) else Level.AT_RISK)
            await until_written()
            await active_active.verify(site)
            await active_passive.verify(other)
            await sites.run(site, f"volume add new-{site.site} 1M --active-active")
            if site is first is sites.berlin:  # each version confirms a loss that the other has planned
                for here, there in ((site, other), (other, site)):
                    await sites.run(there, f"snapshot create new-{site.site} lost-at-{there.site}")
                    await sites.run(here, f"volume move new-{site.site} --site {there.site} --force")
                    await sites.run(there, f"snapshot delete new-{site.site} lost-at-{there.site}")
    finally:
        for writer in writers:
            writer.task.cancel()
        await asyncio.wait([writer.task for writer in writers])
    for site in sites.both:
        await sites.make_primary(site)
        for writer in writers:
            await writer.verify(site)
        for lun, view in expected.volumes[site.site].items():
            now = await sites.observe(site, lun)
            assert (now.wwid, now.reservation) == (view.wwid, view.reservation)
            assert now.regions[:FROZEN_REGIONS] == view.regions[:FROZEN_REGIONS]


@pytest.mark.parametrize("order", [("berlin", "paris"), ("paris", "berlin")], ids="-".join)
@pytest.mark.parametrize(
    "old", [each for each in VERSIONS_WITH_CODE if each.numbers["link"] < AUTO_FAILOVER_VERSION], indirect=True, ids=str
)
async def test_existing_cluster_gets_automatic_failover_only_by_command_after_both_upgrades(
    sites: UpgradeSites, old: tuple[FrozenVersion, Path], order: tuple[str, str]
) -> None:
    """The group has two quorum disks and two fence levels, which commands no longer allow."""
    sites.unpack(old[0])
    first, second = (getattr(sites, name) for name in order)
    sites.use_code(old[1])
    await sites.start()
    for volume in ("db 1M --active-passive", "q1 1M --quorum", "q2 1M --quorum"):
        await sites.run(sites.berlin, f"volume add {volume} --group shop")

    async def upgrade(site: ManagedSite) -> None:
        await site.stop()
        site.root = ROOT
        await site.start()
        await sites.run(site, "pair wait shop -t 30")

    async def list_fences() -> list[str]:
        return [each["fence"] for each in (await second.manage("volume list"))["volumes"] if each["group"] == "shop"]

    await upgrade(first)
    for line in ("volume set shop --auto-failover", "volume add new 1M --quorum"):
        refused = await first.cli(*line.split())
        assert refused.status == 2 and f"upgrade {second.site} first, or use --fence data" in refused.error
    await sites.run(first, "volume add new 1M --quorum --fence data")
    await sites.run(first, "volume add log 1M --active-passive --group shop --copy-rate default")
    for line in ("volume set log --copy-rate 1G", "volume add tuned 1M --active-passive --verify-every 1d"):
        refused = await first.cli(*line.split())
        assert refused.status == 2 and f"upgrade {second.site} first" in refused.error

    # The older site inspects the peer's volume of the same name, whose tuning it does not know.
    await sites.run(first, "volume add twin 1M --copy-priority low")
    await sites.run(second, "volume add twin 1M")
    await sites.run(second, "volume set twin --group own")
    assert "twin: copy priority low" in (await sites.run(first, "volume list")).output
    await sites.run(second, "volume set twin --active-passive --force")
    assert "twin: copy priority" not in (await sites.run(first, "volume list")).output

    await upgrade(second)
    await sites.run(first, "volume set log --copy-rate 1G")
    assert await list_fences() == ["never", "data", "data", "data"]
    assert "protected:" in (await sites.run(first, "volume set shop --auto-failover --accept redundancy:shop")).output
    assert await list_fences() == ["auto"] * 4
    await sites.run(first, "volume set q2 --group other")


async def check_backups_continue(version: FrozenVersion, directory: Path, **roots: Path) -> None:
    """Restore and continue the frozen backups. ``roots`` has the code of each site that does not run this checkout."""
    run_tar(directory, "--extract", "--no-same-owner", "--file", version.backups)
    async with source_and_vault(directory) as (rome, oslo):
        for site in (oslo, rome):
            site.root = roots.get(site.site, ROOT)
            await site.start()
        oldest = (await rome.manage("backup list", name="db"))["points"][0]
        await rome.manage("backup restore", name="db", point=oldest["point"], new_name="first")
        await oslo.manage("backup promote", name="db", new_name="second")
        assert await read_all(rome, "first") + await read_all(oslo, "second") == [FIRST, SECOND]

        assert (await rome.manage("backup run", name="db"))["sent_bytes"] == 0
        await write(rome, SECOND[::-1])
        await rome.manage("backup run", name="db")
        await oslo.manage("backup promote", name="db", new_name="third")
        assert await read_all(oslo, "third") == [SECOND[::-1]]

        assert [each["keep"] for each in (await rome.manage("snapshot schedule list"))["schedules"]] == [2]
        scheduled = (await rome.manage("snapshot list"))["snapshots"][0]
        await rome.manage("snapshot restore", name="db", snapshot=scheduled["snapshot"], force=True)
        assert await read_all(rome, "db") == [FIRST]


async def test_frozen_backups_are_restored_and_continued(version: FrozenVersion, tmp_path: Path) -> None:
    await check_backups_continue(version, tmp_path)


@pytest.mark.parametrize("site", ["rome", "oslo"])
async def test_backups_continue_with_a_frozen_source_or_vault(
    old: tuple[FrozenVersion, Path], site: str, tmp_path: Path
) -> None:
    await check_backups_continue(old[0], tmp_path, **{site: old[1]})
