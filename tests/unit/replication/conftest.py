"""Runs the replication tests under virtual time, except for those that use sockets or threads."""

from collections.abc import AsyncIterator

import pytest

from tests.support.two_sites.pairs import Pair
from tests.support.virtual_time import loop_factories


def pytest_asyncio_loop_factories(item: pytest.Item) -> object:
    return loop_factories(is_virtual=item.path.parent.name != "link" and item.path.name != "test_data_scan.py")


@pytest.fixture
async def pair(is_cached: bool) -> AsyncIterator[Pair]:
    """Two connected arrays with a quorum pair in SMPL. A module that needs another pair overrides this fixture."""
    async with Pair().enable_write_cache(is_cached) as pair:
        yield pair


@pytest.fixture
def is_cached() -> bool:
    """Whether the write cache is on. The marks of ``tests.support.two_sites.cache_modes`` override this default."""
    return False
