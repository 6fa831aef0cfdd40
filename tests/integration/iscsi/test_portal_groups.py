"""An array with several portal groups, accessed by third-party clients and by pairvol's initiator."""

import re
from collections.abc import Callable
from pathlib import Path

import pytest

from initiator_shim.initiator.transport import IscsiSession, discover
from initiator_shim.named_commands import build_command
from storage_model.standards.scsi_pages import Association, DesignatorType, VpdPage, decode_designators
from storage_model.standards.scsi_target_port_groups import (
    AccessState,
    decode_target_port_groups,
    set_target_port_groups,
)
from tests.support.array_process import HOST, ArrayProcess, running_array
from tests.support.cdbs import RESERVE_6, TEST_UNIT_READY, read_cdb
from tests.support.client_tools import run_tool

pytestmark = pytest.mark.sample("none")

type RequireTool = Callable[[str], str]
ARGUMENTS = ("--portal", "127.0.0.1:0", "--portal", "127.0.0.1:0,5", "--volume", "1MiB", "--volume", "2MiB")
ISID = bytes.fromhex("00023d000042")
REPORT = build_command("REPORT TARGET PORT GROUPS", read=4096).cdb
NOT_ACCESSIBLE = b"\x04\x0b"


def addresses(array: ArrayProcess) -> list[str]:
    return list(dict.fromkeys(url.split("/")[2] for url in array.urls))


async def log_in(address: str, isid: bytes = ISID) -> IscsiSession:
    """Log in and clear the power-on unit attention of both logical units."""
    host, _, port = address.rpartition(":")
    session = await IscsiSession.connect(host, int(port), initiator_name=HOST, isid=isid)
    for lun in (0, 1):
        await session.execute(lun, TEST_UNIT_READY)
    return session


async def test_iscsi_ls_shows_every_portal_with_its_units(tmp_path: Path, require_tool: RequireTool) -> None:
    async with running_array(tmp_path, *ARGUMENTS) as array:
        one, five = addresses(array)
        output = await run_tool(require_tool("iscsi-ls"), "-s", f"iscsi://{one}")
        for portal in (f"{one},1", f"{five},5"):
            _, _, after = output.partition(f"Target:{array.iqn} Portal:{portal}\n")
            assert [line.split()[0] for line in after.splitlines()[:2]] == ["Lun:0", "Lun:1"], output
        assert await discover(*array.address) == [(array.iqn, [f"{one},1", f"{five},5"])]


async def test_one_initiator_on_two_ports_is_two_nexuses(tmp_path: Path) -> None:
    """The name and the ISID are equal, but only one of the two sessions can hold the reservation."""
    async with running_array(tmp_path, *ARGUMENTS) as array:
        one, five = [await log_in(address) for address in addresses(array)]
        for session, number in ((one, 1), (five, 5)):
            page = (
                await session.execute(0, *build_command("INQUIRY", page_code=VpdPage.DEVICE_IDENTIFICATION))
            ).data_in
            port = {d.designator_type: d.value for d in decode_designators(page) if d.association == Association(1)}
            assert port[DesignatorType.RELATIVE_TARGET_PORT] == number.to_bytes(4)
        assert (await one.execute(0, RESERVE_6)).status == 0
        assert (await five.execute(0, RESERVE_6)).status == 0x18
        await one.logout()
        assert (await five.execute(0, RESERVE_6)).status == 0
        await five.logout()


async def test_a_port_is_put_into_standby_and_back(tmp_path: Path) -> None:
    async with running_array(tmp_path, *ARGUMENTS) as array:
        one, five = [await log_in(address) for address in addresses(array)]
        groups = decode_target_port_groups((await one.execute(0, REPORT, data_in_length=4096)).data_in)
        assert [(group.group, group.state, group.relative_target_ports) for group in groups] == [
            (1, AccessState.ACTIVE_OPTIMIZED, (1,)),
            (5, AccessState.ACTIVE_OPTIMIZED, (5,)),
        ]
        for state, sense in ((AccessState.STANDBY, NOT_ACCESSIBLE), (AccessState.ACTIVE_OPTIMIZED, None)):
            parameters = set_target_port_groups({5: state})
            cdb = build_command("SET TARGET PORT GROUPS", parameter_list_length=len(parameters)).cdb
            assert (await one.execute(0, cdb, parameters)).status == 0
            assert (await one.execute(0, TEST_UNIT_READY)).status == 0
            for lun in (0, 1):  # the state applies to every LUN; each first reports a unit attention
                assert (await five.execute(lun, TEST_UNIT_READY)).sense[12:14] == b"\x2a\x06"
                outcome = await five.execute(lun, read_cdb(0), data_in_length=512)
                assert (outcome.sense[12:14] if outcome.status else None) == sense
        await one.logout()
        await five.logout()
        await array.assert_serving()
        assert re.search(
            r"target port group 5: \S+ -> standby: SET TARGET PORT GROUPS from iqn\.2026-11\.org\.example:host",
            array.log,
        )
