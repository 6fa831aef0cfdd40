"""The default pair of the failover tests."""

from collections.abc import AsyncIterator

import pytest

from tests.support.two_sites.pairs import ActiveActive, active_active_pair


@pytest.fixture
async def pair(is_cached: bool) -> AsyncIterator[ActiveActive]:
    """An active/active pair in PAIR, with the witness as its arbiter."""
    async with active_active_pair(is_cached=is_cached) as pair:
        yield pair
