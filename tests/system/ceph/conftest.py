"""Fixtures: one Ceph cluster for the package, and a new RBD image for each test."""

from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import pytest

from tests.system.ceph.gateways import Gateways
from tests.system.ceph.small_ceph import SmallCeph, small_ceph


@pytest.fixture(scope="package")
def ceph(tmp_path_factory: pytest.TempPathFactory, require_tool: Callable[[str], str]) -> Iterator[SmallCeph]:
    require_tool("apt-get")
    with small_ceph(tmp_path_factory.mktemp("ceph")) as ceph:
        yield ceph


@pytest.fixture
async def gateways(ceph: SmallCeph, tmp_path: Path) -> AsyncIterator[Gateways]:
    gateways = Gateways(ceph, tmp_path)
    yield gateways
    await gateways.stop()
