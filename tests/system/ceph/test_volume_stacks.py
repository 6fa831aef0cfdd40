"""Every stack of filters on an RBD image."""

import pytest

from target.ceph.gateway import Gateway
from target.ceph.record import GatewayMember
from tests.support.volume_stacks import check_stack, each_stack

pytestmark = [pytest.mark.slow, pytest.mark.suite("ceph")]


@each_stack
async def test_all_methods_agree_on_an_image(gateways, layers):
    gateway = await Gateway.open(gateways.name, GatewayMember("1", [1], {}), 512, is_exclusive=False)
    try:
        await check_stack(gateway.volume, layers)
    finally:
        await gateway.volume.close()
