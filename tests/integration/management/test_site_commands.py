"""``pairvol site list`` and ``site set`` on the command line."""

import re
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from target.testing.harness.processes import free_port
from tests.support.managed_sites import ManagedSite, ManagedSites

pytestmark = pytest.mark.sample("none")


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[ManagedSites]:
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        yield sites


async def list_sites(site: ManagedSite) -> list[list[str]]:
    return [re.split("  +", line) for line in (await site.cli("site", "list")).output.splitlines()[1:]]


def row(site: ManagedSite, state: str) -> list[str]:
    link, portal = (f"127.0.0.1:{port}" for port in (site.options.link_port, site.options.iscsi_port))
    return [site.site, state, link, portal, "the state directory", site.settings["iqn"]]


async def test_list_shows_both_sites_and_what_is_known_of_a_lost_one(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    assert await list_sites(paris) == [row(paris, "this site"), row(berlin, "connected")]
    await paris.kill()
    assert await list_sites(berlin) == [row(berlin, "this site"), [*row(paris, "not connected")[:4], "-", "-"]]


async def test_portals_have_the_order_of_the_command_even_if_one_is_already_listening(sites: ManagedSites) -> None:
    berlin = sites.berlin
    portals = f"127.0.0.1:{free_port()}", f"127.0.0.1:{berlin.port}"

    assert (await berlin.cli("site", "set", "--portal", *portals)).status == 0

    script = (await berlin.cli("host", "add", "iqn.2026-11.org.example:host", "--script")).output
    assert script.index(portals[0]) < script.index(portals[1])


async def test_set_changes_the_named_site_or_else_this_one(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    before = await list_sites(berlin)
    port = free_port()
    link = f"127.0.0.2:{free_port()}"
    set_portal = "site", "set", "paris", "--portal", f"127.0.0.1:{port}"
    assert (await paris.cli(*set_portal, "--dry-run")).status == 0
    for arguments, message in (
        ("paris", "add one of these: --link-address, --portal, --trust, --http, --api, --store"),
        ("--portal 127.0.0.2 --link-address 127.0.0.2", "give only one of them"),
        ("paris --http 127.0.0.1:8080", "this is berlin, not paris; run this command on the machine of paris"),
        ("paris --store /", "this is berlin, not paris; run this command on the machine of paris"),
        ("--store /missing", "--store /missing: No such file or directory"),
        ("paris --trust 00", "omit paris"),
        ("paris --portal 127.0.0.2", "this is berlin, not paris; run this command on the machine of paris"),
        ("paris --portal 127.0.0.1:99999", "'127.0.0.1:99999' is not an address: the port must be"),
        ("rome --link-address 127.0.0.2", "rome"),
    ):
        status, _, error = await berlin.cli("site", "set", *arguments.split())
        assert status == 2 and message in error and error.count("\n") == 1
    assert await list_sites(berlin) == before

    assert (await paris.cli(*set_portal)).output.startswith(f"paris accepts iSCSI logins at 127.0.0.1:{port}\n")
    socket.create_connection(("127.0.0.1", port)).close()
    assert (await paris.cli("site", "set", "--link-address", link)).status == 0
    assert (await berlin.cli("site", "reconnect")).status == 0
    assert await list_sites(berlin) == [before[0], ["paris", "connected", link, f"127.0.0.1:{port}", *before[1][4:]]]
