"""A release with older formats is refused, but its state works once each later release has taken it over."""

import os
from pathlib import Path

import pytest

from storage_model.process.version import PREVIOUS_RELEASE
from target.api.health_report import Finding, Kind
from target.state.metadata_store import METADATA_FILE
from target.testing.harness.processes import ROOT
from target.testing.harness.waiting import wait_until
from tests.support.managed_sites import ManagedSite, run_module
from tests.upgrade.frozen import (
    FrozenVersion,
    UpgradeSites,
)
from tests.upgrade.frozen_backups import source_and_vault, unpack_backups
from tests.upgrade.history import export_release
from tests.upgrade.scenarios import check_backups_continue, check_rolling_upgrade, check_state_is_served

# One pytest-xdist worker runs all tests, because they share the fixed ports.
pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("upgrade")]

RETIRED_RELEASE = "0.3.0"
"""The latest release whose formats are refused."""
RETIRED_VERSION = FrozenVersion.of(RETIRED_RELEASE)
INTERMEDIATE_RELEASE = "0.4.0"
"""The release that converts those formats. It has no support either, but its formats are those of the previous one."""


@pytest.fixture(scope="module")
def retired_code(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return export_release(RETIRED_RELEASE, tmp_path_factory.mktemp("retired"))


@pytest.fixture(scope="module")
def later_codes(tmp_path_factory: pytest.TempPathFactory, previous_code: Path) -> list[Path]:
    """The code of each release after the retired one, oldest first."""
    return [export_release(INTERMEDIATE_RELEASE, tmp_path_factory.mktemp("intermediate")), previous_code]


def read_files(directory: Path) -> dict[Path, object]:
    """Return the content, the mtime and the extended attributes of each file."""
    files: dict[Path, object] = {}
    for path in filter(Path.is_file, directory.rglob("*")):
        attributes = {name: os.getxattr(path, name) for name in os.listxattr(path)}
        files[path] = path.read_bytes(), path.stat().st_mtime_ns, attributes
    return files


async def check_is_refused_untouched(site: ManagedSite) -> None:
    token = ManagedSite(site.directory, f"peer-of-{site.site}").init()
    before = read_files(site.state)

    results = [
        await run_module("target", "serve", f"--state-dir={site.state}"),
        await run_module("target", "config", "check", f"--state-dir={site.state}"),
        await site.pairvol("init"),
        await site.pairvol("init", "--vault"),
        await site.pairvol("join", token),
    ]

    for done in results:
        assert done.status == 2 and done.error.count("\n") == 1
        assert f"nothing was changed; run pairvol {PREVIOUS_RELEASE} on it first" in done.error
    assert read_files(site.state) == before


async def take_over(site: ManagedSite, later_codes: list[Path]) -> None:
    """Start and stop each release in turn, as the refusals advise. The next start runs this checkout."""
    for code in later_codes:
        site.root = code
        await site.start()
        await site.stop()
    site.root = ROOT


async def test_state_is_refused_until_the_later_releases_have_run(sites: UpgradeSites, later_codes: list[Path]) -> None:
    expected = sites.unpack(RETIRED_VERSION)
    await check_is_refused_untouched(sites.berlin)

    for code in later_codes:
        sites.use_code(code)
        await sites.start()
        await sites.run(sites.berlin, "pair wait aa -t 30")
        await sites.stop()

    sites.use_code(ROOT)
    await check_state_is_served(sites, expected)


async def test_state_of_a_crashed_array_is_refused_untouched(sites: UpgradeSites, retired_code: Path) -> None:
    sites.unpack(RETIRED_VERSION)
    sites.use_code(retired_code)
    await sites.berlin.start()
    await sites.berlin.kill()
    assert (sites.berlin.state / f"{METADATA_FILE}-wal").stat().st_size > 0

    await check_is_refused_untouched(sites.berlin)


async def test_backups_are_refused_until_the_later_releases_have_run(later_codes: list[Path], tmp_path: Path) -> None:
    unpack_backups(RETIRED_VERSION, tmp_path)
    async with source_and_vault(tmp_path) as (rome, oslo):
        await check_is_refused_untouched(oslo)
        await take_over(oslo, later_codes)
        await take_over(rome, later_codes)

    await check_backups_continue(tmp_path)


async def test_rolling_upgrade_of_inherited_state_loses_no_write(sites: UpgradeSites, previous_code: Path) -> None:
    expected = sites.unpack(FrozenVersion.of(INTERMEDIATE_RELEASE))
    await check_rolling_upgrade(sites, expected, previous_code, ("paris", "berlin"))


async def test_inherited_cluster_gets_automatic_failover_only_by_command(
    sites: UpgradeSites, retired_code: Path, later_codes: list[Path], tmp_path_factory: pytest.TempPathFactory
) -> None:
    """The group has two quorum disks and two fence levels, which only the commands of 0.2.0 allowed."""
    berlin, paris = sites.both

    async def list_fences() -> list[str]:
        volumes = (await paris.manage("volume list"))["volumes"]
        return [each["fence"] for each in volumes if each["group"] == "shop"]

    sites.unpack(FrozenVersion.of("0.2.0"))
    sites.use_code(export_release("0.2.0", tmp_path_factory.mktemp("first")))
    await sites.start()
    for volume in ("db 1M", "q1 1M --quorum", "q2 1M --quorum"):
        await sites.run(berlin, f"volume add {volume} --active-passive --group shop")

    for code in (retired_code, *later_codes, ROOT):
        await sites.stop()
        sites.use_code(code)
        await sites.start()
        await sites.run(berlin, "pair wait shop -t 30")
    assert await list_fences() == ["never", "data", "data"]

    changed = await sites.run(berlin, "volume set shop --auto-failover --accept redundancy:shop")
    assert "protected:" in changed.output
    assert await list_fences() == ["auto"] * 3
    await sites.run(berlin, "volume set q2 --group other")


@pytest.mark.parametrize(("newer", "older"), [("berlin", "paris"), ("paris", "berlin")])
async def test_peer_is_refused_until_it_runs_the_previous_release(
    sites: UpgradeSites, retired_code: Path, later_codes: list[Path], newer: str, older: str
) -> None:
    async def find_refusals() -> list[Finding]:
        health = await sites[newer].fetch_health()
        return [each for each in health.findings if each.kind is Kind.INCOMPATIBLE]

    sites.unpack(RETIRED_VERSION)
    await take_over(sites[newer], later_codes)
    checked = await run_module("target", "config", "check", f"--state-dir={sites[newer].state}")
    assert checked.status == 2
    assert f"would cut off {older}, which last ran {RETIRED_RELEASE}" in checked.error
    assert f"first upgrade both sites to {PREVIOUS_RELEASE}" in checked.error

    # The operator ignores that error.
    sites[older].root = retired_code
    for program in sites.programs:
        await program.start()
    await wait_until(lambda: all("no common version" in site.log for site in sites.both), what="the refused handshake")
    (finding,) = await wait_until(find_refusals, what="the finding")
    assert finding.text.startswith(f"cannot connect: it last ran {RETIRED_RELEASE}")
    assert finding.detail == f"upgrade {older} to the version of {newer}, one release at a time"

    await sites[older].stop()
    await take_over(sites[older], later_codes)
    sites[older].root = later_codes[-1]
    await sites[older].start()
    await sites.linked()
