"""A short run of ``scripts/verify chaos soak``, which keeps its harness working between releases."""

from pathlib import Path

import pytest

from tests.campaigns.chaos.soak.campaign import Soak
from tests.system.linux.guest_files import GuestFiles

pytestmark = pytest.mark.slow


async def test_short_soak_passes(linux_files: GuestFiles, linux_directory: Path) -> None:
    """a minute of the soak test: faults, commands, verified writes, a quorum disk and a restore"""
    (directory := linux_directory / "soak").mkdir()
    soak = Soak(directory, seed=1, seconds=60)
    assert await soak.run(), soak.journal.violations
    assert all(soak.journal.counts[name] for name in ("writes", "wins", "restores"))
