"""The default pair of the failover tests."""

from collections.abc import AsyncIterator

import pytest

from tests.support.two_sites.pairs import Stretched, stretched_pair


@pytest.fixture
async def pair() -> AsyncIterator[Stretched]:
    """A stretched pair in PAIR, with the witness as its arbiter."""
    async with stretched_pair() as pair:
        yield pair
