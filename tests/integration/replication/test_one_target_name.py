"""Two sites with one iSCSI target name: discovery, ALUA and fencing."""

import socket
from dataclasses import replace
from pathlib import Path

import pytest

from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.session_errors import LoginRefused
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import IscsiSession, discover
from initiator_shim.named_commands import build_command
from storage_model.options.address import Address, format_address
from storage_model.options.secret import Secret
from storage_model.reservations.persistent import ReservationType
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_pages import VpdPage
from storage_model.standards.scsi_persistent_reservation import TransportId, decode_full_status
from storage_model.standards.scsi_target_port_groups import AccessState, decode_target_port_groups
from storage_model.standards.scsi_task import ScsiStatus
from target.management.setup import commands
from target.testing.harness.processes import free_port
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import pr_out_cdb, write_cdb
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSite, ManagedSites

pytestmark = pytest.mark.sample("none")

TARGET = "iqn.2003-01.org.example:shop"
HOSTS = {"berlin": "iqn.2026-11.org.example:node1", "paris": "iqn.2026-11.org.example:node2"}
ALL_TG_PT = 0x04
MULTIP = 0x10
ISID = b"\x80equal"


async def execute(session: IscsiSession, cdb: bytes, data: bytes = b"", length: int = 0) -> ScsiOutcome:
    return await execute_with_ua_retry(session, 0, cdb, data, length, TIMEOUT_SECONDS)


async def reserve_out(session: IscsiSession, action: int, key: int, action_key: int, flags: int = 0) -> None:
    cdb = pr_out_cdb(action, ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY)
    parameters = key.to_bytes(8) + action_key.to_bytes(8) + bytes((0, 0, 0, 0, flags, 0, 0, 0))
    assert (await execute(session, cdb, parameters)).status == ScsiStatus.GOOD


async def move_reservation(session: IscsiSession, host: str, port: int) -> None:
    """Move the reservation of key 1 to the session of ``host`` at the relative target ``port``, with key 2."""
    destination = TransportId(host, ISID).encode()
    parameters = (1).to_bytes(8) + (2).to_bytes(8) + port.to_bytes(4) + len(destination).to_bytes(4) + destination
    cdb = pr_out_cdb(PrOutAction.REGISTER_AND_MOVE, ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY, len(parameters))
    assert (await execute(session, cdb, parameters)).status == ScsiStatus.GOOD


async def write_on(*paths: IscsiSession) -> set[int]:
    return {(await execute(path, write_cdb(0, 1), bytes(512))).status for path in paths}


@pytest.mark.slow
async def test_both_sites_are_one_target(tmp_path: Path) -> None:
    sites = ManagedSites(tmp_path)
    berlin, paris = both = sites.berlin, sites.paris
    berlin.options = replace(berlin.options, target_name=TARGET)
    async with sites:
        await berlin.manage("volume add", name="db", size="1MiB", mode="active/active")
        for site, host in HOSTS.items():
            await berlin.cli("host", "add", host, "--volume", "db", "--near", site, "--no-chap")
        portals = [portal_of(site, tag) for tag, site in enumerate(both, 1)]
        assert await discover(*berlin.address, HOSTS["berlin"]) == [(TARGET, portals)]
        assert await discover(*paris.address, HOSTS["berlin"]) == [(TARGET, portals[::-1])]

        node1, node2 = [
            [await IscsiSession.connect(*site.address, TARGET, host, ISID, TIMEOUT_SECONDS) for site in both]
            for host in HOSTS.values()
        ]
        for path in node1:
            report = await execute(path, *build_command("REPORT TARGET PORT GROUPS", read=1024))
            states = {each.group: each.state for each in decode_target_port_groups(bytes(report.data_in))}
            assert states == {1: AccessState.ACTIVE_OPTIMIZED, 2: AccessState.ACTIVE_NON_OPTIMIZED}
            assert (await execute(path, *build_command("INQUIRY", read=36))).data_in[6] & MULTIP
            ports = await execute(path, *build_command("INQUIRY", page_code=VpdPage.SCSI_PORTS, read=1024))
            assert all(f"{TARGET},t,0x000{tag}".encode() in bytes(ports.data_in) for tag in (1, 2))

        await reserve_out(node1[0], PrOutAction.REGISTER, 0, 1, ALL_TG_PT)
        await reserve_out(node2[1], PrOutAction.REGISTER, 0, 2, ALL_TG_PT)
        await reserve_out(node1[0], PrOutAction.RESERVE, 1, 0)
        assert await write_on(*node1, *node2) == {ScsiStatus.GOOD}
        await reserve_out(node1[1], PrOutAction.PREEMPT, 1, 2)
        assert await write_on(*node1) == {ScsiStatus.GOOD}
        assert await write_on(*node2) == {ScsiStatus.RESERVATION_CONFLICT}
        status = await execute(node1[1], *build_command("PERSISTENT RESERVE IN/READ FULL STATUS", read=1024))
        assert {each.key for each in decode_full_status(bytes(status.data_in[8:]))} == {1}

        await move_reservation(node1[0], HOSTS["paris"], port=2)
        for path in node1:
            status = await execute(path, *build_command("PERSISTENT RESERVE IN/READ FULL STATUS", read=1024))
            holders = [each for each in decode_full_status(bytes(status.data_in[8:])) if each.holder]
            assert [(each.key, each.relative_target_port) for each in holders] == [(2, 2)]
        assert await write_on(node2[1]) == {ScsiStatus.GOOD}
        for path in (*node1, *node2):
            path.close()


def portal_of(site: ManagedSite, tag: int) -> str:
    return f"{format_address(site.address)},{tag}"


async def list_discovered(site: ManagedSite) -> list[str]:
    ((target, portals),) = await discover(*site.address, HOSTS["berlin"])
    assert target == site.iqn
    return portals


async def until_discovered(site: ManagedSite, *portals: str) -> None:
    async def is_listed() -> bool:
        return await list_discovered(site) == list(portals)

    await wait_until(is_listed, within=TIMEOUT_SECONDS, what=f"{site.name} to list {portals}")


async def test_discovery_follows_the_loss_replacement_and_removal_of_a_site(tmp_path: Path) -> None:
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        lost = sites.berlin
        paris = sites.paris
        await lost.manage("host add", name=HOSTS["berlin"])
        await lost.kill()
        await paris.kill()
        await paris.start()
        assert await list_discovered(paris) == [portal_of(paris, 2), portal_of(lost, 1)]
        with pytest.raises(LoginRefused):
            await discover(*paris.address, "iqn.2026-11.org.example:unknown")

        new = sites.new_machine("berlin", "127.0.0.2")
        await new.join((await paris.manage("site replace", name="berlin"))["token"])
        await new.start()
        assert new.iqn == lost.iqn
        await until_discovered(paris, portal_of(paris, 2), portal_of(new, 1))
        await until_discovered(new, portal_of(new, 1), portal_of(paris, 2))

        await paris.manage("site remove", name="berlin", force=True)
        assert await list_discovered(paris) == [portal_of(paris, 2)]
        await sites.new_machine("berlin").join(commands.issue_token(paris.state)["token"])
        assert await list_discovered(paris) == [portal_of(paris, 2)]

        await new.manage("site remove", name="paris", force=True)
        await new.stop()
        assert commands.init(new.state, replace(new.options, target_name=TARGET))["iqn"] == TARGET


@pytest.mark.system  # needs an IPv6 loopback address
async def test_wildcard_of_the_other_ip_version_is_not_listed_with_the_link_address(tmp_path: Path) -> None:
    sites = ManagedSites(tmp_path, has_witness=False)
    paris = sites.new_machine("paris", "::1")
    async with sites:
        port = free_port()
        await paris.manage("host add", name=HOSTS["berlin"])
        await paris.manage("site set --portal", addresses=[f"0.0.0.0:{free_port()}", f"[::]:{port}"])
        await until_discovered(sites.berlin, portal_of(sites.berlin, 1), f"[::1]:{port},2")


async def test_discovery_follows_the_portals_of_the_peer(tmp_path: Path) -> None:
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        berlin = sites.berlin
        paris = sites.paris
        own = portal_of(berlin, 1)
        first, second = free_port(), free_port()
        await berlin.manage("host add", name=HOSTS["berlin"])

        await paris.manage("site set --portal", addresses=[f"0.0.0.0:{first}"])
        await until_discovered(berlin, own, f"127.0.0.1:{first},2")
        await paris.manage("site set --portal", addresses=[f"127.0.0.2:{first}", f"127.0.0.3:{second}"])
        await until_discovered(berlin, own, f"127.0.0.2:{first},2", f"127.0.0.3:{second},2")

        await paris.stop()
        with socket.create_server(("127.0.0.2", first)):
            await paris.start()
            await until_discovered(berlin, own, f"127.0.0.3:{second},2")
        await until_discovered(berlin, own, f"127.0.0.2:{first},2", f"127.0.0.3:{second},2")

        await paris.kill()
        await berlin.manage("site set --portal", addresses=[format_address(berlin.address), f"127.0.0.2:{first}"])
        assert await list_discovered(berlin) == [own, f"127.0.0.2:{first},1", f"127.0.0.3:{second},2"]


async def test_discovery_with_chap_lists_the_public_address_of_a_site_behind_nat(tmp_path: Path) -> None:
    sites = ManagedSites(tmp_path, has_witness=False)
    paris = sites.paris
    paris.options = replace(paris.options, listen=Address("127.0.0.1", 0))
    async with sites:
        account = (await paris.manage("host add", name=HOSTS["berlin"]))["chap"]
        chap = ChapCredentials(account["user"], Secret(account["secret"].encode()))
        public = f"192.0.2.2:{paris.address[1]}"
        await paris.manage("site set --portal", addresses=[public], force=True)
        portals = portal_of(sites.berlin, 1), f"{public},2"
        await until_discovered(sites.berlin, *portals)

        for site in sites.berlin, paris:
            ((_, listed),) = await discover(*site.address, HOSTS["berlin"], chap=chap)
            assert set(listed) == set(portals)


async def test_disks_of_one_site_get_luns_that_the_other_does_not_use(tmp_path: Path) -> None:
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        await sites.berlin.manage("host add", name=HOSTS["berlin"])
        for site in "berlin", "paris":
            await sites[site].manage("volume add", name=f"at-{site}", size="1MiB", mode="local")
            await sites[site].manage("snapshot create", name=f"at-{site}", snapshot="nightly")

        for site, lun in ("berlin", 2), ("paris", 3):
            names = {"name": f"at-{site}", "snapshot": "nightly"}
            export = await sites[site].manage("snapshot export", **names, host=HOSTS["berlin"])
            assert export["luns"][0]["lun"] == lun
