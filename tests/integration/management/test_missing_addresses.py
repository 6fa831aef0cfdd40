"""A site runs although addresses are missing or in use, and the commands that health shows give it new ones."""

import asyncio
import shlex
import shutil
import socket
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from storage_model.options.address import Address
from target.api.health_report import Health, Kind, Level
from target.state.site_files import SiteFiles
from target.testing.harness.processes import ChildProcess, ProcessFailed, free_port
from target.testing.harness.waiting import wait_until
from tests.support.health_waits import has_text, is_healthy, wait_for_health
from tests.support.managed_sites import ManagedSite, ManagedSites

pytestmark = pytest.mark.slow

_FORMER_HOSTS = {"berlin": "198.51.100.1", "paris": "198.51.100.2"}


def store_former_addresses(site: ManagedSite, *, has_peer_moved: bool = True) -> None:
    """Make the record of a stopped site that of a machine that had another address."""
    files = SiteFiles(site.state)
    record = files.load_record()
    setup = record.setup
    assert setup is not None

    def former(address: Address, owner: str = site.site) -> Address:
        return Address(_FORMER_HOSTS[owner], address.port)

    peer = setup.peer
    if peer is not None and has_peer_moved:
        peer = replace(peer, address=former(peer.address, peer.site))
    setup = replace(setup, portals=(former(setup.portals[0]),), link_address=former(setup.link_address), peer=peer)
    api = record.api and replace(record.api, listen=former(record.api.listen))
    web_address = record.web_address and former(record.web_address)
    files.save_record(replace(record, setup=setup, api=api, web_address=web_address))


async def test_both_sites_start_without_any_address_and_the_advice_reconnects_them(tmp_path: Path) -> None:
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        both = sites.berlin, sites.paris
        await sites.berlin.manage("volume add", name="db", size="1MiB", mode="active/passive")
        await sites.berlin.manage("site set --api", address=f"127.0.0.1:{free_port()}")
        await sites.berlin.manage("site set --http", address=f"0.0.0.0:{free_port()}")
        for site in both:
            await site.stop()
            store_former_addresses(site)

        async def follow_advice(site: ManagedSite) -> int:
            await site.start()
            findings = [each for each in (await site.fetch_health()).findings if each.kind is Kind.NOT_LISTENING]
            assert findings[0].level is Level.NO_SERVICE
            await site.manage("config reload")  # a missing address blocks no other change
            for finding in findings:
                _, *words = shlex.split(finding.fixes[0].command.replace("ADDRESS", "127.0.0.1"))
                result = await site.cli(*words)
                assert result.status == 0, result
            return len(findings)

        assert list(await asyncio.gather(*map(follow_advice, both))) == [4, 2]
        await sites.berlin.manage("site set --link-address", name="paris", address="127.0.0.1")
        await wait_for_health(sites.berlin, is_healthy)


async def test_site_waits_for_a_port_but_a_copy_of_a_running_site_does_not_start(tmp_path: Path) -> None:
    site = ManagedSite(tmp_path, "berlin")
    site.init()
    copy = ManagedSite(tmp_path, "berlin", machine="copy")
    shutil.copytree(site.state, copy.state)
    portal = Address("127.0.0.1", site.options.iscsi_port or 0)

    async with AsyncExitStack() as cleanup:
        with socket.create_server(portal):
            cleanup.push_async_callback((await site.start()).stop)
            (finding,) = (await site.fetch_health()).findings
            assert finding.describe().startswith(f"cannot listen on its portal {portal}; Address already in use; stop")
        await wait_for_health(site, is_healthy)
        socket.create_connection(portal).close()

        with pytest.raises(ProcessFailed, match="cannot listen: Address already in use"):
            cleanup.push_async_callback((await copy.start()).stop)


async def test_copy_on_another_machine_contacts_neither_the_peer_nor_the_witness(tmp_path: Path) -> None:
    async with ManagedSites(tmp_path) as sites, AsyncExitStack() as cleanup:
        await sites.berlin.manage("volume add", name="db", size="1MiB", mode="active/passive")
        copy = ManagedSite(tmp_path, "berlin", machine="copy")
        shutil.copytree(sites.berlin.state, copy.state, ignore=shutil.ignore_patterns("*.sock"))
        store_former_addresses(copy, has_peer_moved=False)
        cleanup.push_async_callback((await copy.start()).stop)

        def is_isolated(health: Health) -> bool:
            return sum("not contacted until" in each.describe() for each in health.findings) == 2

        await wait_for_health(copy, is_isolated, within=30)
        assert "replaced by a new connection" not in sites.paris.log
        await wait_for_health(sites.paris, is_healthy)


async def test_copy_on_another_machine_opens_no_export_until_it_has_an_address(
    tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    port = free_port()
    requests = tmp_path / "requests"
    options = "-f", "-i", "127.0.0.1", "-p", str(port), "-P", str(tmp_path / "pid"), "--filter=log"
    command = [require_tool("nbdkit"), *options, "memory", "1M", f"logfile={requests}"]
    site = ManagedSite(tmp_path, "berlin")
    site.init()

    async with AsyncExitStack() as cleanup:
        cleanup.push_async_callback((await ChildProcess.start("nbdkit", command, tmp_path)).kill)
        await wait_until((tmp_path / "pid").exists, what="the NBD server")
        cleanup.push_async_callback((await site.start()).stop)
        await site.manage("volume add", name="db", nbd=f"nbd://127.0.0.1:{port}", mode="local")
        await site.stop()
        store_former_addresses(site)
        connections = requests.read_text().count(" Connect ")

        await site.start()
        await site.manage("config reload")
        await wait_for_health(site, has_text("its store is not opened until the site has a portal"))
        assert requests.read_text().count(" Connect ") == connections > 0

        await site.manage("site set --portal", addresses=["127.0.0.1"], force=True)
        await site.manage("site set --link-address", name="berlin", address="127.0.0.1")
        await wait_for_health(site, is_healthy)
