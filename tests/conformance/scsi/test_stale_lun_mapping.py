"""Stale LUN mappings: after a LUN is reassigned, users of the old LU get 25h/00h until they are reattached.

A unit attention is not enough: initiators retry the command and would write the old file system over the new LU.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace

import pytest

from storage_model.nexus import ITNexus
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction, TaskFunctionResponse
from target.scsi.commands.table import COMMAND_ROWS
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.scsi.unit.lun_mask import LunMask
from target.volumes.memory_volume import MemoryVolume
from tests.conformance.scsi.bench import BLOCK, NEXUS_A, NEXUS_B, Bench

pytestmark = pytest.mark.sample("one case")

LUN = 1
TEST_UNIT_READY = "00"
REQUEST_SENSE = "03 00 0000 ff"
RESERVE = "16"
WRITE = "2a 00 00000000 00 0001 00"
READ = "28 00 00000000 00 0001 00"
STANDARD_INQUIRY = "12 00 00 00ff"
SERIAL_NUMBER = "12 01 80 00ff"
IDENTIFICATION = "12 01 83 00ff"
NOT_SUPPORTED = "5 2500"
PAIR_CONTROL = (0xC0, 0xC1)
OLD = UnitIdentity("old")
NEW = UnitIdentity("new")


def replace_lu(bench: Bench, identity: UnitIdentity | None) -> LogicalUnit | None:
    """Replace the LU at ``LUN`` as a reload does. An identity of None only removes the old LU."""
    if bench.server.logical_units.pop(LUN, None):  # type: ignore[attr-defined]
        bench.server.on_inventory_changed(LUN)
    if identity is None:
        return None
    unit = LogicalUnit(LUN, MemoryVolume(1 << 20), identity)
    bench.server.logical_units[LUN] = unit  # type: ignore[index]
    bench.server.on_inventory_changed(LUN)
    return unit


async def sense(bench: Bench, cdb: str, data_out: bytes = b"", nexus: ITNexus = NEXUS_A) -> str:
    """Send a command, retrying after unit attentions. Return the sense key and code, or "" for GOOD."""
    while True:
        outcome = await bench.run(cdb, data_out, nexus, LUN)
        if outcome.status is ScsiStatus.GOOD:
            return ""
        answer = f"{outcome.sense[2] & 0xF:x} {outcome.sense[12:14].hex()}"
        if not answer.startswith("6"):
            return answer


@pytest.fixture
async def changed(bench: Bench) -> Bench:
    """A bench whose LU has been replaced. Nexus A used the old LU; nexus B did not."""
    replace_lu(bench, OLD)
    assert await sense(bench, WRITE, bytes(BLOCK)) == ""
    replace_lu(bench, NEW)
    return bench


async def test_stale_nexus_is_rejected_on_every_retry(changed: Bench) -> None:
    unit = changed.server.logical_units[LUN]
    for _ in range(8):
        assert await sense(changed, WRITE, b"x" * BLOCK) == NOT_SUPPORTED
    assert not any(await unit.volume.read(0, BLOCK))


async def test_stale_nexus_can_send_only_discovery_and_pair_control_commands(changed: Bench) -> None:
    """INQUIRY, REPORT LUNS and REQUEST SENSE pass (SPC-4 6.4.1), as does pair control, which shims send for hosts.

    TEST UNIT READY fails, so path checkers detect the change.
    """
    for row in COMMAND_ROWS:
        cdb = bytes((row.operation_code, row.service_action or 0)).hex()
        is_allowed = row.name in ("INQUIRY", "REPORT_LUNS", "REQUEST_SENSE") or row.operation_code in PAIR_CONTROL
        assert (await sense(changed, cdb) == NOT_SUPPORTED) is not is_allowed, row.name


async def test_request_sense_reports_the_stale_mapping_without_clearing_it(changed: Bench) -> None:
    for _ in range(2):
        data = (await changed.run(REQUEST_SENSE, lun=LUN)).data_in
        assert (data[2], data[12]) == (0x5, 0x25)
    assert await sense(changed, READ) == NOT_SUPPORTED


async def test_no_discovery_command_clears_the_stale_mapping(changed: Bench) -> None:
    """``smartctl -i`` reads the identity as a scan does, while the old file system is still mounted."""
    for cdb in (SERIAL_NUMBER, IDENTIFICATION, STANDARD_INQUIRY, SERIAL_NUMBER, "a0 00 00 000000 00000100"):
        assert (await changed.run(cdb, lun=LUN)).status is ScsiStatus.GOOD
        assert await sense(changed, WRITE, bytes(BLOCK)) == NOT_SUPPORTED


async def test_reattached_host_can_write_until_the_wwid_changes_again(changed: Bench) -> None:
    server = changed.server
    unit = server.logical_units[LUN]
    for identity in (UnitIdentity("third"), UnitIdentity("fourth")):
        server.stale_hosts.reattach(unit, NEXUS_A.initiator_name)
        assert await sense(changed, WRITE, bytes(BLOCK)) == ""
        server.stale_hosts.set_identity(unit, identity)
        assert await sense(changed, WRITE, bytes(BLOCK)) == NOT_SUPPORTED


async def test_nexus_that_never_used_the_old_lu_is_unaffected(changed: Bench) -> None:
    assert await sense(changed, WRITE, bytes(BLOCK), NEXUS_B) == ""


async def test_inquiry_of_the_old_lu_counts_as_use(bench: Bench) -> None:
    replace_lu(bench, OLD)
    await bench.run(STANDARD_INQUIRY, lun=LUN)
    replace_lu(bench, NEW)
    assert await sense(bench, WRITE, bytes(BLOCK)) == NOT_SUPPORTED


async def test_mapping_stays_stale_if_the_lun_was_empty_in_between(bench: Bench) -> None:
    replace_lu(bench, OLD)
    assert await sense(bench, WRITE, bytes(BLOCK)) == ""
    replace_lu(bench, None)
    assert await sense(bench, WRITE, bytes(BLOCK)) == NOT_SUPPORTED
    replace_lu(bench, NEW)
    assert await sense(bench, WRITE, bytes(BLOCK)) == NOT_SUPPORTED


async def test_restoring_the_old_lu_clears_the_stale_mapping(changed: Bench) -> None:
    replace_lu(changed, OLD)
    assert await sense(changed, WRITE, bytes(BLOCK)) == ""


@pytest.mark.parametrize("cdb", [SERIAL_NUMBER, IDENTIFICATION])
async def test_host_that_has_read_the_new_wwid_stays_stale_if_the_old_lu_returns(changed: Bench, cdb: str) -> None:
    """Multipath may have added the path to the map of the new disk."""
    await changed.run(cdb, lun=LUN)
    for identity in (OLD, NEW, OLD):
        replace_lu(changed, identity)
        await changed.run(cdb, lun=LUN)
        assert await sense(changed, WRITE, bytes(BLOCK)) == NOT_SUPPORTED
    changed.server.stale_hosts.reattach(changed.server.logical_units[LUN], NEXUS_A.initiator_name)
    assert await sense(changed, WRITE, bytes(BLOCK)) == ""


async def test_reservations_of_the_old_unit_are_gone(bench: Bench) -> None:
    replace_lu(bench, OLD)
    assert await sense(bench, RESERVE) == ""
    replace_lu(bench, NEW)
    assert await sense(bench, WRITE, bytes(BLOCK), NEXUS_B) == ""


@pytest.mark.parametrize("function", [TaskFunction.LOGICAL_UNIT_RESET, TaskFunction.CLEAR_TASK_SET])
async def test_task_management_from_stale_nexus_does_not_reach_the_new_lu(
    changed: Bench, function: TaskFunction
) -> None:
    assert await sense(changed, RESERVE, nexus=NEXUS_B) == ""
    response = await changed.server.manage_tasks(NEXUS_A, function, LUN, 0)
    assert response is TaskFunctionResponse.LUN_DOES_NOT_EXIST
    assert changed.server.logical_units[LUN].reservation.holder == NEXUS_B


# Across sessions

type Lose = Callable[[Bench], Awaitable[None]]


async def connection_lost(bench: Bench) -> None:
    await bench.server.nexus_lost(NEXUS_A)


async def logged_out(bench: Bench) -> None:
    await bench.server.nexus_lost(NEXUS_A, logged_out=True)


@pytest.mark.parametrize("lose", [connection_lost, logged_out])
@pytest.mark.parametrize("nexus", [NEXUS_A, replace(NEXUS_A, isid=b"\x80other")], ids=["same ISID", "new ISID"])
async def test_stale_mapping_survives_every_new_login(changed: Bench, lose: Lose, nexus: ITNexus) -> None:
    """libiscsi reconnects with a new ISID."""
    await lose(changed)
    changed.server.nexus_established(nexus)
    await changed.run(IDENTIFICATION, nexus=nexus, lun=LUN)
    assert await sense(changed, WRITE, bytes(BLOCK), nexus) == NOT_SUPPORTED


async def test_host_that_logged_out_before_the_replacement_is_unaffected(bench: Bench) -> None:
    replace_lu(bench, OLD)
    assert await sense(bench, WRITE, bytes(BLOCK)) == ""
    await logged_out(bench)
    replace_lu(bench, NEW)
    bench.server.nexus_established(NEXUS_A)
    assert await sense(bench, WRITE, bytes(BLOCK)) == ""


async def test_logout_of_one_session_leaves_the_host_attached_through_a_lost_one(bench: Bench) -> None:
    other = replace(NEXUS_A, isid=b"\x80other")
    bench.server.nexus_established(other)
    replace_lu(bench, OLD)
    assert await sense(bench, READ) == await sense(bench, READ, nexus=other) == ""
    await bench.server.nexus_lost(other)
    await logged_out(bench)
    replace_lu(bench, NEW)
    bench.server.nexus_established(NEXUS_A)
    assert await sense(bench, READ) == NOT_SUPPORTED


async def test_replacement_while_disconnected_makes_the_mapping_stale(bench: Bench) -> None:
    replace_lu(bench, OLD)
    assert await sense(bench, WRITE, bytes(BLOCK)) == ""
    await bench.server.nexus_lost(NEXUS_A)
    replace_lu(bench, NEW)
    bench.server.nexus_established(NEXUS_A)
    assert await sense(bench, WRITE, bytes(BLOCK)) == NOT_SUPPORTED


async def test_replacement_while_masked_makes_the_mapping_stale(bench: Bench) -> None:
    replace_lu(bench, OLD)
    assert await sense(bench, WRITE, bytes(BLOCK)) == ""
    bench.server.set_lun_mask(NEXUS_A, LunMask(frozenset({0})))
    assert (await bench.run("00")).sense[12:14] == b"\x3f\x0e"
    replace_lu(bench, NEW)
    assert await sense(bench, WRITE, bytes(BLOCK)) == NOT_SUPPORTED
    bench.server.set_lun_mask(NEXUS_A, None)
    assert (await bench.run("00")).sense[12:14] == b"\x3f\x0e"
    assert await sense(bench, WRITE, bytes(BLOCK)) == NOT_SUPPORTED
    bench.server.stale_hosts.reattach(bench.server.logical_units[LUN], NEXUS_A.initiator_name)
    assert await sense(bench, WRITE, bytes(BLOCK)) == ""
