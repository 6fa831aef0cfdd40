"""Fixtures of the upgrade tests."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from storage_model.process.version import PREVIOUS_RELEASE
from tests.upgrade.frozen import UpgradeSites, installation_in
from tests.upgrade.history import export_release

pytest.register_assert_rewrite("tests.upgrade.scenarios")


@pytest.fixture(scope="session")
def previous_code(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the code of the previous release. A program with this ``root`` bypasses the fork server."""
    return export_release(PREVIOUS_RELEASE, tmp_path_factory.mktemp("previous"))


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[UpgradeSites]:
    async with installation_in(tmp_path) as installation:
        yield installation
        assert not [log for log in tmp_path.glob("*.log") if "Traceback" in log.read_text()]
