"""The default arrays of the pair tests."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import HandWrittenSites


@pytest.fixture
async def arrays(tmp_path: Path) -> AsyncIterator[HandWrittenSites]:
    """Two connected arrays with the pair data in SMPL."""
    async with HandWrittenSites(tmp_path, [PairSpec("data")]) as arrays:
        yield arrays
