"""This version replaces the previous release under host writes."""

import subprocess
import sys
from pathlib import Path

import pytest

from storage_model.process.version import VERSION
from target.testing.harness.processes import ROOT
from tests.upgrade.formats import NUMBERS
from tests.upgrade.freeze import is_frozen
from tests.upgrade.frozen import (
    PREVIOUS_VERSION,
    FrozenVersion,
    UpgradeSites,
)
from tests.upgrade.frozen_backups import unpack_backups
from tests.upgrade.scenarios import (
    check_backups_continue,
    check_mixed_takeover,
    check_rolling_upgrade,
)

# One pytest-xdist worker runs all tests, because they share the fixed ports.
pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("upgrade"), pytest.mark.suite("upgrade")]

FREEZE_TIMEOUT_SECONDS = 600


def test_freeze_command_records_the_formats_of_this_checkout(tmp_path: Path) -> None:
    """No other test runs the command, which the next release needs."""
    command = sys.executable, "-m", "tests.upgrade.freeze", f"--into={tmp_path}"
    subprocess.run(command, cwd=ROOT, check=True, timeout=FREEZE_TIMEOUT_SECONDS)

    frozen = FrozenVersion(tmp_path)
    assert frozen.numbers == NUMBERS and is_frozen(frozen)
    assert frozen.load_expected().version == VERSION


@pytest.mark.parametrize("order", [("berlin", "paris"), ("paris", "berlin")], ids="-".join)
async def test_rolling_upgrade_loses_no_write(sites: UpgradeSites, previous_code: Path, order: tuple[str, str]) -> None:
    """berlin opens the link, so the order decides which version does that."""
    expected = sites.unpack(PREVIOUS_VERSION)
    await check_rolling_upgrade(sites, expected, previous_code, order)


@pytest.mark.parametrize("upgraded", ["berlin", "paris"])
async def test_takeover_between_versions_loses_no_commit(
    sites: UpgradeSites, previous_code: Path, upgraded: str
) -> None:
    sites.unpack(PREVIOUS_VERSION)
    await check_mixed_takeover(sites, previous_code, getattr(sites, upgraded))


@pytest.mark.parametrize("site", ["rome", "oslo"])
async def test_backups_continue_with_the_previous_release_as_source_or_vault(
    previous_code: Path, site: str, tmp_path: Path
) -> None:
    unpack_backups(PREVIOUS_VERSION, tmp_path)
    await check_backups_continue(tmp_path, **{site: previous_code})
