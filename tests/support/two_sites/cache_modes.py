"""Marks that set the fixture ``is_cached``, which a test or its fixture passes to ``enable_write_cache``."""

import pytest

in_both_cache_modes = pytest.mark.parametrize("is_cached", [False, True], ids=["durable", "cached"])
with_write_cache = pytest.mark.parametrize("is_cached", [True], ids=["cached"])
"""For a test that needs an unflushed write, or a flush that reaches the disks."""
