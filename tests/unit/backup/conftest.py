"""Runs the backup tests under virtual time, except for those that use sockets or threads."""

import pytest

from tests.support.virtual_time import loop_factories


def pytest_asyncio_loop_factories(item: pytest.Item) -> object:
    return loop_factories(is_virtual=item.path.name not in ("test_transport.py", "test_directory.py"))
