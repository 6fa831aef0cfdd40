"""Two sites with one iSCSI target name: discovery, ALUA and fencing."""

from dataclasses import replace
from pathlib import Path

import pytest

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import IscsiSession, discover
from scripts.harness.managed_sites import TIMEOUT_SECONDS, ManagedSites
from storage_model.standards.scsi_persistent_reservation import TransportId, decode_full_status
from storage_model.standards.scsi_target_port_groups import AccessState, decode_target_port_groups
from storage_model.standards.scsi_task import ScsiStatus
from target.harness.processes import free_port
from target.harness.waiting import wait_until
from tests.support.pair_of_arrays import write_cdb
from tests.support.pair_reservations import PREEMPT, REGISTER, RESERVE, WRITE_EXCLUSIVE_REGISTRANTS_ONLY

TARGET = "iqn.2003-01.org.example:shop"
HOSTS = {"berlin": "iqn.2026-11.org.example:node1", "paris": "iqn.2026-11.org.example:node2"}
ALL_TG_PT = 0x04
MULTIP = 0x10
REGISTER_AND_MOVE = 0x07
ISID = b"\x80equal"


async def execute(session: IscsiSession, cdb: bytes, data: bytes = b"", length: int = 0) -> ScsiOutcome:
    return await execute_with_ua_retry(session, 0, cdb, data, length, TIMEOUT_SECONDS)


async def reserve_out(session: IscsiSession, action: int, key: int, action_key: int, flags: int = 0) -> None:
    cdb = bytes((0x5F, action, WRITE_EXCLUSIVE_REGISTRANTS_ONLY, 0, 0, 0, 0, 0, 24, 0))
    parameters = key.to_bytes(8) + action_key.to_bytes(8) + bytes((0, 0, 0, 0, flags, 0, 0, 0))
    assert (await execute(session, cdb, parameters)).status == ScsiStatus.GOOD


async def move_reservation(session: IscsiSession, host: str, port: int) -> None:
    """Move the reservation of key 1 to the session of ``host`` at the relative target ``port``, with key 2."""
    destination = TransportId(host, ISID).encode()
    parameters = (1).to_bytes(8) + (2).to_bytes(8) + port.to_bytes(4) + len(destination).to_bytes(4) + destination
    cdb = bytes((0x5F, REGISTER_AND_MOVE, WRITE_EXCLUSIVE_REGISTRANTS_ONLY, 0, 0, 0, 0, 0, len(parameters), 0))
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
        portals = [f"{site.address[0]}:{site.address[1]},{tag}" for tag, site in enumerate(both, 1)]
        assert await discover(*berlin.address, HOSTS["berlin"]) == [(TARGET, portals)]
        assert await discover(*paris.address, HOSTS["berlin"]) == [(TARGET, portals[::-1])]

        node1, node2 = [
            [await IscsiSession.connect(*site.address, TARGET, host, ISID, TIMEOUT_SECONDS) for site in both]
            for host in HOSTS.values()
        ]
        for path in node1:
            report = await execute(path, bytes((0xA3, 0x0A, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0)), length=1024)
            states = {each.group: each.state for each in decode_target_port_groups(bytes(report.data_in))}
            assert states == {1: AccessState.ACTIVE_OPTIMIZED, 2: AccessState.ACTIVE_NON_OPTIMIZED}
            assert (await execute(path, bytes((0x12, 0, 0, 0, 36, 0)), length=36)).data_in[6] & MULTIP

        await reserve_out(node1[0], REGISTER, 0, 1, ALL_TG_PT)
        await reserve_out(node2[1], REGISTER, 0, 2, ALL_TG_PT)
        await reserve_out(node1[0], RESERVE, 1, 0)
        assert await write_on(*node1, *node2) == {ScsiStatus.GOOD}
        await reserve_out(node1[1], PREEMPT, 1, 2)
        assert await write_on(*node1) == {ScsiStatus.GOOD}
        assert await write_on(*node2) == {ScsiStatus.RESERVATION_CONFLICT}
        status = await execute(node1[1], bytes((0x5E, 3, 0, 0, 0, 0, 0, 4, 0, 0)), length=1024)
        assert {each.key for each in decode_full_status(bytes(status.data_in))} == {1}

        await move_reservation(node1[0], HOSTS["paris"], port=2)
        for path in node1:
            status = await execute(path, bytes((0x5E, 3, 0, 0, 0, 0, 0, 4, 0, 0)), length=1024)
            holders = [each for each in decode_full_status(bytes(status.data_in)) if each.holder]
            assert [(each.key, each.relative_target_port) for each in holders] == [(2, 2)]
        assert await write_on(node2[1]) == {ScsiStatus.GOOD}
        for path in (*node1, *node2):
            path.close()

        moved = f"127.0.0.1:{free_port()}"
        await paris.manage("site set --portal", addresses=[moved], force=True)

        async def has_moved() -> bool:
            return await discover(*berlin.address, HOSTS["berlin"]) == [(TARGET, [portals[0], f"{moved},2"])]

        await wait_until(has_moved, within=TIMEOUT_SECONDS)
