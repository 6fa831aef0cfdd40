"""A LUN that has become another unit: who used the old one hears 25h/00h until it has asked which unit this is.

One unit attention would not do: every initiator retries, and writes its old file system over the new unit.
"""

from collections.abc import Awaitable, Callable

import pytest

from storage_model.nexus import ITNexus
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction, TaskFunctionResponse
from target.scsi.commands.table import COMMAND_ROWS
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.scsi.unit.lun_mask import LunMask
from target.volumes.memory_volume import MemoryVolume
from tests.conformance.scsi.bench import BLOCK, NEXUS_A, NEXUS_B, Bench

LUN = 1
TEST_UNIT_READY, REQUEST_SENSE, RESERVE = "00", "03 00 0000 ff", "16"
WRITE, READ = "2a 00 00000000 00 0001 00", "28 00 00000000 00 0001 00"
STANDARD_INQUIRY, SERIAL_NUMBER, IDENTIFICATION = "12 00 00 00ff", "12 01 80 00ff", "12 01 83 00ff"
NOT_SUPPORTED = "5 2500"
PAIR_CONTROL = (0xC0, 0xC1)
OLD, NEW = UnitIdentity("old"), UnitIdentity("new")


def put(bench: Bench, identity: UnitIdentity | None) -> LogicalUnit | None:
    """A unit of that identity at the LUN, or none, as a reload does it."""
    if bench.server.logical_units.pop(LUN, None):  # type: ignore[attr-defined]
        bench.server.on_inventory_changed(LUN)
    if identity is None:
        return None
    unit = LogicalUnit(LUN, MemoryVolume(1 << 20), identity)
    bench.server.logical_units[LUN] = unit  # type: ignore[index]
    bench.server.on_inventory_changed(LUN)
    return unit


async def sense(bench: Bench, cdb: str, data_out: bytes = b"", nexus: ITNexus = NEXUS_A) -> str:
    """Key and code of a command that is sent again after each unit attention; empty: GOOD."""
    while True:
        outcome = await bench.run(cdb, data_out, nexus, LUN)
        if outcome.status is ScsiStatus.GOOD:
            return ""
        answer = f"{outcome.sense[2] & 0xF:x} {outcome.sense[12:14].hex()}"
        if not answer.startswith("6"):
            return answer


@pytest.fixture
async def changed(bench: Bench) -> Bench:
    """Nexus A has used the unit that was there, nexus B has not."""
    put(bench, OLD)
    assert await sense(bench, WRITE, bytes(BLOCK)) == ""
    put(bench, NEW)
    return bench


async def test_who_used_the_old_unit_is_refused_again_and_again(changed: Bench) -> None:
    unit = changed.server.logical_units[LUN]
    for _ in range(8):
        assert await sense(changed, WRITE, b"x" * BLOCK) == NOT_SUPPORTED
    assert not any(await unit.volume.read(0, BLOCK))


async def test_no_command_reaches_the_new_unit(changed: Bench) -> None:
    """But for the three that tell what is at a LUN (SPC-4 6.4.1), and pair control, by which shims speak for hosts.

    Path checkers send TEST UNIT READY, which fails.
    """
    for row in COMMAND_ROWS:
        cdb = bytes((row.operation_code, row.service_action or 0)).hex()
        answered = row.name in ("INQUIRY", "REPORT_LUNS", "REQUEST_SENSE") or row.operation_code in PAIR_CONTROL
        assert (await sense(changed, cdb) == NOT_SUPPORTED) is not answered, row.name


async def test_request_sense_tells_it_and_clears_nothing(changed: Bench) -> None:
    for _ in range(2):
        data = (await changed.run(REQUEST_SENSE, lun=LUN)).data_in
        assert (data[2], data[12]) == (0x5, 0x25)
    assert await sense(changed, READ) == NOT_SUPPORTED


@pytest.mark.parametrize("cdb", [SERIAL_NUMBER, IDENTIFICATION], ids=["80h", "83h"])
async def test_who_has_asked_for_its_identity_may_use_it(changed: Bench, cdb: str) -> None:
    assert (await changed.run(cdb, lun=LUN)).status is ScsiStatus.GOOD
    outcome = await changed.run(WRITE, bytes(BLOCK), lun=LUN)
    assert outcome.sense[12:14] == b"\x29\0"  # as at every unit that is new
    assert await sense(changed, WRITE, bytes(BLOCK)) == ""


@pytest.mark.parametrize("cdb", [STANDARD_INQUIRY, "12 01 00 00ff", "12 01 b0 00ff", "a0 00 00 000000 00000100"])
async def test_what_hosts_ask_all_the_time_is_no_look(changed: Bench, cdb: str) -> None:
    """Standard INQUIRY data are the same for every disk, and multipath's ALUA prioritizer reads them each time."""
    assert (await changed.run(cdb, lun=LUN)).status is ScsiStatus.GOOD
    assert await sense(changed, WRITE, bytes(BLOCK)) == NOT_SUPPORTED


async def test_a_rescan_by_linux_is_no_look(changed: Bench) -> None:
    """``iscsiadm -m session -R``: it reads the identity of each disk that it has, and compares nothing."""
    for _ in range(2):
        for page in ("00", "80", "83", "b0"):
            assert (await changed.run(f"12 01 {page} 00ff", lun=LUN)).status is ScsiStatus.GOOD
        assert await sense(changed, TEST_UNIT_READY) == NOT_SUPPORTED
    for cdb in (STANDARD_INQUIRY, "12 01 00 00ff", SERIAL_NUMBER):  # a search for disks
        await changed.run(cdb, lun=LUN)
    assert await sense(changed, WRITE, bytes(BLOCK)) == ""


async def test_who_never_used_the_old_unit_is_not_bothered(changed: Bench) -> None:
    assert await sense(changed, WRITE, bytes(BLOCK), NEXUS_B) == ""


async def test_who_has_only_looked_at_the_old_unit_knows_it(bench: Bench) -> None:
    put(bench, OLD)
    await bench.run(STANDARD_INQUIRY, lun=LUN)
    put(bench, NEW)
    assert await sense(bench, WRITE, bytes(BLOCK)) == NOT_SUPPORTED


async def test_the_lun_may_have_been_empty_meanwhile(bench: Bench) -> None:
    put(bench, OLD)
    assert await sense(bench, WRITE, bytes(BLOCK)) == ""
    put(bench, None)
    assert await sense(bench, WRITE, bytes(BLOCK)) == NOT_SUPPORTED
    put(bench, NEW)
    assert await sense(bench, WRITE, bytes(BLOCK)) == NOT_SUPPORTED


async def test_the_old_unit_comes_back(changed: Bench) -> None:
    put(changed, OLD)
    assert await sense(changed, WRITE, bytes(BLOCK)) == ""


async def test_reservations_of_the_old_unit_are_gone(bench: Bench) -> None:
    put(bench, OLD)
    assert await sense(bench, RESERVE) == ""
    put(bench, NEW)
    assert await sense(bench, WRITE, bytes(BLOCK), NEXUS_B) == ""


@pytest.mark.parametrize("function", [TaskFunction.LOGICAL_UNIT_RESET, TaskFunction.CLEAR_TASK_SET])
async def test_its_resets_do_not_reach_the_new_unit(changed: Bench, function: TaskFunction) -> None:
    assert await sense(changed, RESERVE, nexus=NEXUS_B) == ""
    assert changed.server.affected_luns(NEXUS_A, function, LUN) == ()
    response = await changed.server.manage_tasks(NEXUS_A, function, LUN, 0)
    assert response is TaskFunctionResponse.LUN_DOES_NOT_EXIST
    assert changed.server.logical_units[LUN].reservation.holder == NEXUS_B


# --- over the end of a session

Lose = Callable[[Bench], Awaitable[None]]


async def connection_lost(bench: Bench) -> None:
    await bench.server.nexus_lost(NEXUS_A)


async def logged_out(bench: Bench) -> None:
    await bench.server.nexus_lost(NEXUS_A, logged_out=True)


@pytest.mark.parametrize(("lose", "answer"), [(connection_lost, NOT_SUPPORTED), (logged_out, "")])
async def test_who_comes_back_by_itself_has_not_looked(changed: Bench, lose: Lose, answer: str) -> None:
    """Linux keeps its disks when a connection breaks, logs in again and goes on. After a logout they are gone."""
    await lose(changed)
    changed.server.nexus_established(NEXUS_A)
    assert await sense(changed, WRITE, bytes(BLOCK)) == answer


async def test_the_unit_changes_while_the_host_is_away(bench: Bench) -> None:
    put(bench, OLD)
    assert await sense(bench, WRITE, bytes(BLOCK)) == ""
    await bench.server.nexus_lost(NEXUS_A)
    put(bench, NEW)
    bench.server.nexus_established(NEXUS_A)
    assert await sense(bench, WRITE, bytes(BLOCK)) == NOT_SUPPORTED


async def test_the_lun_is_hidden_and_shown_again(bench: Bench) -> None:
    """By access rules; it has become another unit in between."""
    put(bench, OLD)
    assert await sense(bench, WRITE, bytes(BLOCK)) == ""
    bench.server.set_lun_mask(NEXUS_A, LunMask(frozenset({0})))
    put(bench, NEW)
    assert await sense(bench, WRITE, bytes(BLOCK)) == NOT_SUPPORTED
    bench.server.set_lun_mask(NEXUS_A, None)
    assert (await bench.run("00")).sense[12:14] == b"\x3f\x0e"
    assert await sense(bench, WRITE, bytes(BLOCK)) == NOT_SUPPORTED
    await bench.run(IDENTIFICATION, lun=LUN)
    assert await sense(bench, WRITE, bytes(BLOCK)) == ""
