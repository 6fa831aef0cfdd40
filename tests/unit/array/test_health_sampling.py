"""A large array skips periodic health passes only while it is quiet."""

import math
import time
from types import SimpleNamespace
from typing import Any, cast

import pytest

from target.array.health import HealthMonitor


@pytest.mark.parametrize(("volumes", "is_quiet", "passes"), [(256, True, 8), (1000, False, 8), (1000, True, 2)])
def test_passes_are_skipped_only_by_a_large_quiet_array(volumes: int, is_quiet: bool, passes: int) -> None:
    stub = cast(Any, SimpleNamespace(units=range(volumes), rules=()))
    monitor = HealthMonitor(stub, stub, stub, lambda lun: (), lambda lun: ())
    monitor._changed_at = -math.inf if is_quiet else time.monotonic()
    assert sum(map(monitor.is_due, range(8))) == passes
