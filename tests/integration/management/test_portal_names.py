"""The commands treat a portal that is configured by name like one that is configured by address."""

from contextlib import closing
from pathlib import Path

import pytest

from storage_model.options.address import Address
from storage_model.options.token import ShimToken
from target.testing.harness.processes import free_port, running
from tests.support.managed_sites import ManagedSite, ManagedSites

pytestmark = pytest.mark.sample("none")

HOST = "iqn.2026-11.org.example:node2"


async def test_shim_token_has_the_name_of_the_portal_and_not_one_of_its_addresses(tmp_path: Path) -> None:
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        portal = Address("localhost", free_port())
        assert (await sites.paris.cli("site", "set", "--portal", str(portal))).status == 0
        await sites.berlin.manage("volume add", name="quorum", size="1M", quorum=True)

        for site in (sites.berlin, sites.paris):
            added = await site.manage("host add", name=HOST, near="paris", volumes=["quorum"])
            assert ShimToken.decode(added["shim"]["token"]).array == portal


async def test_removal_of_a_named_portal_that_a_host_uses_needs_a_confirmation(tmp_path: Path) -> None:
    site = ManagedSite(tmp_path, "berlin", host="localhost")
    site.init()
    async with running(site):
        await site.manage("host add", name=HOST, chap=False)
        with closing(await site.connect(HOST)):
            result = await site.cli("site", "set", "--portal", f"localhost:{free_port()}")
    assert result.status == 2 and f"{HOST}, which is logged in at localhost:" in result.error
