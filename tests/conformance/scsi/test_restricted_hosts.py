"""A read-only or fenced host cannot keep the writer, host A, from reading or writing."""

import asyncio

import pytest

from storage_model.nexus import ITNexus
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_sense import SenseKey, decode_sense
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction, TaskFunctionResponse
from target.scsi.commands.table import COMMAND_ROWS
from target.scsi.local_unit import LocalUnit
from target.scsi.unit.lun_mask import LunMask
from tests.conformance.scsi.bench import ABORTING_FUNCTIONS, NEXUS_A, NEXUS_B, make_bench
from tests.support.cdbs import RELEASE_6, RESERVE_6, SYNCHRONIZE_CACHE, read_cdb, write_cdb
from tests.support.hostile_commands import OWN_KEY, RESERVATION_TYPES, WRITERS_KEY, list_attempts, pr_out, register

pytestmark = pytest.mark.sample("one case")

GOOD = ScsiStatus.GOOD
CONFLICT = ScsiStatus.RESERVATION_CONFLICT
DATA = b"w" * 512
STOP = bytes.fromhex("1b 00 0000 00 00")
OTHER_PATH = ITNexus(NEXUS_A.initiator_name, b"\x80\0\0\0\0\x09")
NEXUS_C = ITNexus("iqn.2026-11.org.example:c", b"\x80\0\0\0\0\x03")
ATTEMPTS = list(list_attempts(NEXUS_A.initiator_name))


def fence(bench):
    LocalUnit(bench.server, bench.lu).set_winner(NEXUS_A.initiator_name)


def make_read_only(bench):
    bench.server.set_lun_mask(NEXUS_B, LunMask(read_only=True))
    bench.server.nexuses.is_read_only_host = NEXUS_B.initiator_name.__eq__


either_restriction = pytest.mark.parametrize("restrict", [fence, make_read_only])


async def start(**options):
    bench = make_bench(**options)
    bench.server.set_lun_mask(NEXUS_B, LunMask())  # a host, which has no pair control
    await bench.good(write_cdb(0), DATA)
    return bench


async def send(bench, nexus, cdb, data=b""):
    """Return the status of a command, which is repeated once after a unit attention."""
    outcome = await bench.run(cdb, data, nexus)
    if outcome.sense and decode_sense(outcome.sense).sense_key == SenseKey.UNIT_ATTENTION:
        outcome = await bench.run(cdb, data, nexus)
    return outcome.status


async def reserve(bench, nexus, key, kind):
    assert await send(bench, nexus, *register(key)) is GOOD
    assert await send(bench, nexus, *pr_out(PrOutAction.RESERVE, key, kind=kind)) is GOOD


async def is_undisturbed(bench, nexus=NEXUS_A):
    has_data = bench.volume.contents()[:512] == DATA
    statuses = [await send(bench, nexus, read_cdb(0)), await send(bench, nexus, write_cdb(0), DATA)]
    return has_data and statuses == [GOOD, GOOD]


async def list_disturbing(restrict, kind, **options):
    """Return the names of the rows with which host B disturbs the writer, or changes the writer's reservation."""
    names = set()
    for row, commands in ATTEMPTS:
        bench = await start(**options)
        if kind:
            await reserve(bench, NEXUS_A, WRITERS_KEY, kind)
        restrict(bench)

        for cdb, data in commands:
            await send(bench, NEXUS_B, cdb, data)

        state = bench.lu.reservation.persistent
        keeps_reservation = state.reservation_type == kind and state.is_holder(NEXUS_A) is bool(kind)
        is_registered = NEXUS_A in state.registrations
        if not (await is_undisturbed(bench) and keeps_reservation and is_registered is bool(kind)):
            names.add(row.name)
    return names


@either_restriction
@pytest.mark.parametrize("kind", [None, *RESERVATION_TYPES])
async def test_no_command_of_the_table_disturbs_the_writer(restrict, kind):
    assert {row.name for row, _ in ATTEMPTS} == {row.name for row in COMMAND_ROWS}
    assert await list_disturbing(restrict, kind) == set()


@either_restriction
async def test_no_command_disturbs_the_writer_of_a_removable_medium(restrict):
    assert await list_disturbing(restrict, None, removable=True) == set()


async def test_same_commands_of_an_unrestricted_host_do_disturb_the_writer():
    names = await list_disturbing(lambda bench: None, None) | await list_disturbing(lambda bench: None, 7)
    need_more = {"CRYPTOGRAPHIC_ERASE", "EXIT_FAILURE_MODE"}  # an encrypted volume, and a failed SANITIZE
    assert names >= {row.name for row in COMMAND_ROWS if row.writes} - need_more
    assert names >= {"START_STOP_UNIT", "MODE_SELECT_6", "MODE_SELECT_10", "RESERVE_6", "RESERVE_10"}
    assert names >= {"REGISTER", "RESERVE", "RELEASE", "CLEAR", "PREEMPT", "PREEMPT_AND_ABORT"}
    assert names >= {"SET_TARGET_PORT_GROUPS", "EXTENDED_COPY_LID1"}


@either_restriction
@pytest.mark.parametrize("function", TaskFunction)
async def test_no_task_management_function_disturbs_the_writer(restrict, function):
    bench = await start()
    restrict(bench)
    await bench.server.manage_tasks(NEXUS_B, function, 0, bench.tag)
    assert await is_undisturbed(bench)


@pytest.mark.parametrize("function", ABORTING_FUNCTIONS)
async def test_read_only_host_ends_no_command_and_no_reservation_of_another(function):
    bench = await start()
    make_read_only(bench)
    await bench.good(RESERVE_6)
    bench.volume.hold("write")
    task = bench.task(write_cdb(0), DATA)
    writing = asyncio.create_task(bench.server.execute(task))
    await bench.volume.until_held("write")

    response = await asyncio.wait_for(bench.server.manage_tasks(NEXUS_B, function, 0, task.tag), 5)
    bench.volume.release()

    assert (response is TaskFunctionResponse.AUTHORIZATION_FAILED) is (function is TaskFunction.TARGET_COLD_RESET)
    assert (await writing).status is GOOD and not task.is_aborted
    assert bench.lu.reservation.holder == NEXUS_A
    await bench.good(read_cdb(0))  # without a unit attention


async def test_reset_of_a_read_only_host_ends_its_own_commands():
    bench = await start()
    make_read_only(bench)
    bench.volume.hold("read")
    task = bench.task(read_cdb(0), nexus=NEXUS_B)
    reading = asyncio.create_task(bench.server.execute(task))
    await bench.volume.until_held("read")

    resetting = asyncio.create_task(bench.server.manage_tasks(NEXUS_B, TaskFunction.LOGICAL_UNIT_RESET, 0, 0))
    await asyncio.sleep(0)
    bench.volume.release()
    await reading
    assert await resetting is TaskFunctionResponse.COMPLETE and task.is_aborted
    assert str(await bench.refused(read_cdb(0), nexus=NEXUS_B)) == "6h 29h/03h"


@either_restriction
async def test_restricted_host_can_read_flush_and_start(restrict):
    bench = await start()
    restrict(bench)
    for cdb in (read_cdb(0), SYNCHRONIZE_CACHE, "1b 00 0000 01 00", RELEASE_6):
        await bench.good(cdb, nexus=NEXUS_B)


async def test_read_only_host_gets_data_protect_for_a_change_and_a_conflict_for_a_reservation():
    bench = await start()
    make_read_only(bench)
    assert str(await bench.refused(STOP, nexus=NEXUS_B)) == "7h 27h/00h"
    assert [await send(bench, NEXUS_B, RESERVE_6), await send(bench, NEXUS_B, *register(OWN_KEY))] == [CONFLICT] * 2


async def test_key_of_a_fenced_host_does_not_fail_the_winners_reserve_6():
    bench = await start()
    fence(bench)
    assert await send(bench, NEXUS_B, *register(OWN_KEY)) is GOOD
    assert [await send(bench, NEXUS_A, cdb) for cdb in (RESERVE_6, RELEASE_6)] == [GOOD] * 2


@either_restriction
@pytest.mark.parametrize("kind", RESERVATION_TYPES)
async def test_reservation_from_before_the_restriction_blocks_nobody(restrict, kind):
    bench = await start()
    bench.server.nexus_established(NEXUS_C)
    await reserve(bench, NEXUS_B, OWN_KEY, kind)
    assert not await is_undisturbed(bench)

    restrict(bench)
    assert await is_undisturbed(bench)
    assert await send(bench, NEXUS_C, read_cdb(0)) is GOOD


@pytest.mark.parametrize(
    ("restrict", "kind"), [*((fence, kind) for kind in RESERVATION_TYPES), (make_read_only, 1), (make_read_only, 3)]
)
async def test_reservation_from_before_the_restriction_yields_to_a_reserve(restrict, kind):
    bench = await start()
    await reserve(bench, NEXUS_B, OWN_KEY, kind)
    restrict(bench)

    await reserve(bench, NEXUS_A, WRITERS_KEY, 3)
    assert await send(bench, NEXUS_B, read_cdb(0)) is CONFLICT
    assert NEXUS_B in bench.lu.reservation.persistent.registrations


@pytest.mark.parametrize("kind", RESERVATION_TYPES)
async def test_former_owners_reservation_does_not_block_an_unregistered_path_of_the_winner(kind):
    bench = await start()
    bench.server.nexus_established(OTHER_PATH)
    await reserve(bench, NEXUS_B, OWN_KEY, kind)
    await send(bench, NEXUS_A, *register(WRITERS_KEY))
    fence(bench)
    assert await is_undisturbed(bench, OTHER_PATH)


async def test_winner_can_preempt_the_former_owner_and_is_then_bound_by_its_own_reservation():
    bench = await start()
    bench.server.nexus_established(OTHER_PATH)
    await reserve(bench, NEXUS_B, OWN_KEY, 5)
    fence(bench)

    await send(bench, NEXUS_A, *register(WRITERS_KEY))
    assert await send(bench, NEXUS_A, *pr_out(PrOutAction.PREEMPT, WRITERS_KEY, OWN_KEY, 5)) is GOOD
    assert bench.lu.reservation.persistent.holder == NEXUS_A
    assert await send(bench, OTHER_PATH, write_cdb(0), DATA) is CONFLICT


async def test_reservation_that_admits_a_writer_stays_when_its_holder_becomes_read_only():
    bench = await start()
    bench.server.nexus_established(NEXUS_C)
    await reserve(bench, NEXUS_B, OWN_KEY, 5)
    await send(bench, NEXUS_A, *register(WRITERS_KEY))
    make_read_only(bench)
    assert await is_undisturbed(bench)
    assert await send(bench, NEXUS_C, write_cdb(0), DATA) is CONFLICT


@either_restriction
async def test_restricted_host_can_give_up_its_reservation_and_its_key(restrict):
    bench = await start()
    await reserve(bench, NEXUS_B, OWN_KEY, 7)
    restrict(bench)
    assert await send(bench, NEXUS_B, *pr_out(PrOutAction.RELEASE, OWN_KEY, kind=7)) is GOOD
    assert await send(bench, NEXUS_B, *register(0)) is GOOD
    assert not bench.lu.reservation.is_in_use


@pytest.mark.parametrize("name", ["RESERVE_6", "START_STOP_UNIT", "MODE_SELECT_6"])
async def test_win_ends_the_former_owners_reserve_stop_and_write_protection(name):
    bench = await start()
    [(cdb, data)] = next(commands for row, commands in ATTEMPTS if row.name == name)
    assert await send(bench, NEXUS_B, cdb, data) is GOOD
    assert not await is_undisturbed(bench)
    fence(bench)
    assert await is_undisturbed(bench)


async def test_stop_that_is_in_flight_at_the_win_has_no_effect():
    bench = await start()
    bench.volume.hold("flush")
    stopping = asyncio.create_task(bench.run(STOP, nexus=NEXUS_B))
    await bench.volume.until_held("flush")
    fence(bench)
    bench.volume.release()
    await stopping
    assert await is_undisturbed(bench)
