"""The health of an array that is a gateway for a shared Ceph image."""

from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

import pytest

from target.api.health_report import Level
from target.scsi.unit.logical_unit import GatewayRole
from tests.support.array_reload import started_array
from tests.support.configuration import load_configuration
from tests.support.health import format_status


@pytest.mark.parametrize(
    ("role", "served_at", "level"),
    [
        (GatewayRole.ACTIVE, "{site}", Level.HEALTHY),
        (GatewayRole.STANDBY, "another gateway", Level.HEALTHY),
        (GatewayRole.OUT_OF_TOUCH, "no site", Level.NO_SERVICE),
    ],
)
async def test_only_the_active_gateway_is_listed_as_serving(role: GatewayRole, served_at: str, level: Level) -> None:
    async with started_array(load_configuration(["--portal=127.0.0.1:0", "--volume=1MiB"])[0]) as array:
        with patch.object(array.units[0], "gateway", cast(Any, SimpleNamespace(role=role))):
            health = array.health()
    row = next(line for line in format_status(health) if line.startswith("volume0"))
    assert f"  {served_at.format(site=health.sites[0].name)}  " in row
    assert health.level is level
