"""Runs the tests that use in-memory arrays under virtual time."""

import pytest

from tests.support.virtual_time import loop_factories


def pytest_asyncio_loop_factories(item: pytest.Item) -> object:
    return loop_factories(is_virtual=item.path.name == "test_hints.py")
