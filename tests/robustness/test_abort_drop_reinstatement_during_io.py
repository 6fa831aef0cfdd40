"""Abort, connection loss and session reinstatement during I/O: no leak, no late write, no lost acknowledged write.

Writes block at a gate in their worker threads, so the tests control exactly which commands are in flight.
"""

import asyncio
import random
from functools import partial

import pytest

from initiator_shim.named_commands import build_command
from storage_model.standards.iscsi_pdu import (
    RESERVED_TAG,
    DataInPdu,
    DataOutPdu,
    LoginResponsePdu,
    LogoutResponsePdu,
    NopInPdu,
    NopOutPdu,
    ScsiCommandPdu,
    ScsiResponsePdu,
    TaskManagementRequestPdu,
    TaskManagementResponsePdu,
)
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from target.iscsi import transport
from target.iscsi.connection import Phase
from target.iscsi.events import Limits
from target.testing.harness.waiting import wait_until
from tests.conformance.scsi.bench import ABORTING_FUNCTIONS
from tests.robustness.gated_array import (
    LUN_0,
    RESERVE_6,
    TEST_UNIT_READY,
    GatedArray,
    begin_login,
    block,
    gated_array,
    log_in,
    read_command,
    reset,
    responses_so_far,
    write_command,
)
from tests.robustness.sessions_mid_io import (
    ENDINGS,
    IN_THREADS,
    STATES,
    compare_and_write_behind_a_write,
    large_write_in_a_thread,
    logout,
    ordered_behind_a_write,
    write_in_a_thread,
)
from tests.support.raw_initiator import RawInitiator

pytestmark = pytest.mark.sample("none")

ABORT_TASK = TaskFunction.ABORT_TASK

# These endings have no effect: the array does not read them, or reads them as the rest of a partial PDU.
INEFFECTIVE = {
    ("mid Data-In, unread", "garbage"),
    ("mid Data-In, unread", "logout"),
    ("half a PDU", "logout"),
    ("half a PDU", "garbage"),
}
CASES = [(state, ending) for state in STATES for ending in ENDINGS if (state, ending) not in INEFFECTIVE]


@pytest.mark.sample("one case")
@pytest.mark.parametrize(("state", "ending"), CASES)
async def test_ended_session_leaks_no_resources(state: str, ending: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Checks task sets, block ranges, sessions, nexuses, buffers, asyncio tasks and file descriptors."""
    monkeypatch.setattr(transport, "LINGER_SECONDS", 0.2)
    initial_r2t = "No" if "unsolicited" in state else "Yes"
    # An array that has stopped reading detects a dead initiator only by its NOP-In pings.
    limits = Limits(nop_interval=0.3, nop_timeout=0.3) if state == "mid Data-In, unread" else Limits()
    async with gated_array(limits) as array:
        assert array.holds() == {}
        initiator = await array.session(InitialR2T=initial_r2t, FirstBurstLength="65536")
        await STATES[state](array, initiator)
        assert array.holds() != {}
        written = len(array.volume.written)
        await ENDINGS[ending](array, initiator)
        await wait_until(lambda: array.has_dropped(initiator), what="the end of the session, or its tasks aborted")
        if state in IN_THREADS and ending != "portal stops":
            assert len(array.portal.sessions) >= 1  # the nexus exists until the blocked write returns
        array.volume.open_gate()
        # The initiator's socket is still open and is not being read.
        await wait_until(lambda: array.serving(initiator) is None, what="the end of the connection")
        await array.settled()
        # Only the piece that the thread had already started may be written.
        assert len(array.volume.written) - written <= (1 if state in IN_THREADS else 0)


# No write after the response

OF_ALL_NEXUSES = ABORTING_FUNCTIONS[2:]
RUNNING = {
    "write in a thread": (write_in_a_thread, 1),
    "large write in a thread": (large_write_in_a_thread, 1),
    "ordered behind a write": (ordered_behind_a_write, 3),
    "compare and write behind a write": (compare_and_write_behind_a_write, 3),
}


def manage(initiator: RawInitiator, function: TaskFunction, referenced: int = RESERVED_TAG) -> None:
    initiator.send(
        TaskManagementRequestPdu(
            True, function, LUN_0, 0x7FFF0003, referenced, cmd_sn=initiator.cmd_sn, ref_cmd_sn=initiator.cmd_sn - 1
        )
    )


@pytest.mark.parametrize(
    ("function", "requester"),
    [(function, "the same session") for function in ABORTING_FUNCTIONS]
    + [(function, "another nexus") for function in OF_ALL_NEXUSES],
)
@pytest.mark.parametrize("state", RUNNING)
async def test_task_management_responds_after_the_last_write(
    state: str, function: TaskFunction, requester: str
) -> None:
    """SAM-5 7: the response means that the tasks have ended, so none of them may write after it."""
    begin, commands = RUNNING[state]
    async with gated_array() as array:
        initiator = await array.session()
        await begin(array, initiator)
        manager = initiator
        if requester == "another nexus":
            manager = await array.initiator()
            await log_in(manager, 2)
        manage(manager, function, initiator.itt - commands + 1)  # ABORT TASK targets the blocked write
        assert await responses_so_far(manager) == []
        array.volume.open_gate()
        response = await _answer_to_management(manager)
        written = list(array.volume.written)
        assert response.response == 0
        if function is ABORT_TASK:
            assert written[0] == (0, 1)
            await wait_until(lambda: not len(array.unit.tasks))  # the other tasks complete
            assert (0, 1) not in array.volume.written[1:]
        else:
            assert len(written) == 1  # only the piece that the thread had started
            assert not len(array.unit.tasks) and not array.volume.waiting
            await array.settled()
            assert array.volume.written == written


async def _answer_to_management(initiator: RawInitiator) -> TaskManagementResponsePdu:
    """Return the task management response. Only commands that were not aborted may precede it (RFC 7143 §4.2.3.3)."""
    while True:
        pdu = await initiator.receive()
        if isinstance(pdu, TaskManagementResponsePdu):
            return pdu
        assert isinstance(pdu, ScsiResponsePdu) and pdu.itt != initiator.itt - 2, pdu


async def test_aborted_commands_get_no_response_and_the_command_window_recovers() -> None:
    async with gated_array() as array:
        initiator = await array.session()
        wide = await window(initiator)
        await ordered_behind_a_write(array, initiator)
        manage(initiator, TaskFunction.ABORT_TASK_SET)
        assert await responses_so_far(initiator) == []
        array.volume.open_gate()
        assert (await initiator.expect(TaskManagementResponsePdu)).response == 0
        assert await responses_so_far(initiator) == []
        assert await window(initiator) == wide
        initiator.command(write_command(0, block(9)))
        assert (await initiator.expect(ScsiResponsePdu)).status == ScsiStatus.GOOD
        assert await array.read_block(0) == block(9)


async def window(initiator: RawInitiator) -> int:
    initiator.send(NopOutPdu(immediate=True, itt=0x7FFF0009, cmd_sn=initiator.cmd_sn))
    pdu = await initiator.expect(NopInPdu)
    return pdu.max_cmd_sn - pdu.exp_cmd_sn


async def test_write_that_another_nexus_aborts_gets_its_status_only_when_it_has_ended() -> None:
    """SAM-5 5.6. The host repeats the write at once, and the first attempt must not land after a later write."""
    async with gated_array() as array:
        initiator = await array.session(1)
        other = await array.session(2)
        await write_in_a_thread(array, initiator)
        manage(other, TaskFunction.CLEAR_TASK_SET)
        await responses_so_far(other)
        assert await responses_so_far(initiator) == []
        array.volume.open_gate()
        assert (await other.expect(TaskManagementResponsePdu)).response == 0
        assert (await initiator.expect(ScsiResponsePdu)).status == ScsiStatus.TASK_ABORTED
        initiator.command(write_command(0, block(2)))
        assert (await initiator.expect(ScsiResponsePdu)).status == ScsiStatus.GOOD


@pytest.mark.parametrize("function", [TaskFunction.CLEAR_TASK_SET, TaskFunction.TARGET_WARM_RESET])
@pytest.mark.parametrize(
    ("state", "count"),
    [
        ("mid R2T", 1),
        ("mid unsolicited data", 1),
        ("more writes than memory", 100),
        ("large write in a thread", 1),
        ("ordered behind a write", 3),
        ("compare and write behind a write", 3),
    ],
)
async def test_each_command_that_another_nexus_aborts_gets_task_aborted(state, count, function, monkeypatch) -> None:
    """Also if the initiator never sends the data that it owes."""
    monkeypatch.setattr(transport, "_ABORTED_DATA_OUT_SECONDS", 0.01)
    async with gated_array() as array:
        initiator = await array.session(1)
        other = await array.session(2)
        wide = await window(initiator)
        await STATES[state](array, initiator)
        manage(other, function)
        if state in IN_THREADS:
            await responses_so_far(other)
            array.volume.open_gate()
        assert (await other.expect(TaskManagementResponsePdu)).response == 0

        responses = [await initiator.expect(ScsiResponsePdu) for _ in range(count)]
        assert {each.status for each in responses} == {ScsiStatus.TASK_ABORTED}
        assert len({each.itt for each in responses}) == count
        assert await window(initiator) == wide


async def test_task_aborted_follows_the_data_that_the_initiator_owes(monkeypatch) -> None:
    """RFC 7143 §11.4.2. The write gets no further R2T, and its data is discarded."""
    monkeypatch.setattr(transport, "_ABORTED_DATA_OUT_SECONDS", 600)
    async with gated_array() as array:
        initiator = await array.session(1)
        other = await array.session(2)
        itt = initiator.command(write_command(0, blocks=12288))
        r2ts = await responses_so_far(initiator)
        manage(other, TaskFunction.LOGICAL_UNIT_RESET)
        assert (await other.expect(TaskManagementResponsePdu)).response == 0

        for r2t in r2ts:
            assert await responses_so_far(initiator) == []
            initiator.send(DataOutPdu(True, LUN_0, itt, r2t.ttt, buffer_offset=r2t.buffer_offset, data=block(1)))
        response = await initiator.expect(ScsiResponsePdu)
        assert (response.itt, response.status) == (itt, ScsiStatus.TASK_ABORTED)
        assert await array.read_block(0) == block(0)


# Session reinstatement


@pytest.mark.parametrize("state", RUNNING)
@pytest.mark.parametrize("ending", ["reinstatement", "drop and login", "RST and login", "logout and login"])
async def test_login_completes_after_the_last_write_of_the_previous_session(state: str, ending: str) -> None:
    """RFC 7143 §6.3.5: no write of the old session may change the data after the new login."""
    async with gated_array() as array:
        initiator = await array.session()
        await RUNNING[state][0](array, initiator)
        if ending != "reinstatement":
            await ENDINGS[{"drop": "FIN", "RST": "RST", "logout": "logout"}[ending.split()[0]]](array, initiator)
        newcomer = await array.initiator()
        login = asyncio.create_task(log_in(newcomer))
        # The new login is waiting for the old session, which is ending.
        await wait_until(lambda: array.has_dropped(initiator) and array.phase(newcomer) is Phase.ESTABLISHING)
        assert not login.done() and len(array.unit.tasks) >= 1
        array.volume.open_gate()
        await login
        written = list(array.volume.written)
        assert len(written) == 1 and not len(array.unit.tasks) and not array.volume.waiting
        # The new session's write follows all writes of the old session and is not overwritten.
        newcomer.command(TEST_UNIT_READY)
        newcomer.command(write_command(0, block(9)))
        await newcomer.expect(ScsiResponsePdu)
        assert (await newcomer.expect(ScsiResponsePdu)).status == ScsiStatus.GOOD
        assert await array.read_block(0) == block(9)
        await array.settled()
        assert array.volume.written == [*written, (0, 9)]


async def test_logout_completes_after_the_last_write() -> None:
    async with gated_array() as array:
        initiator = await array.session()
        await ordered_behind_a_write(array, initiator)
        await logout(array, initiator)
        await wait_until(lambda: array.has_dropped(initiator))
        array.volume.open_gate()
        assert (await initiator.expect(LogoutResponsePdu)).response == 0
        assert len(array.volume.written) == 1 and not len(array.unit.tasks)
        assert await initiator.hung_up() == []
        await array.settled()


async def test_reservation_is_held_until_the_lost_holders_writes_end() -> None:
    """Until then another host gets RESERVATION CONFLICT, and another session of the same host gets BUSY."""
    async with gated_array() as array:
        initiator = await array.session(1)
        same_host = await array.session(2)
        other = await array.session(3, InitiatorName="iqn.2026-11.org.example:other")
        initiator.command(RESERVE_6)
        assert (await initiator.expect(ScsiResponsePdu)).status == ScsiStatus.GOOD
        await write_in_a_thread(array, initiator)
        reset(initiator)
        await wait_until(lambda: array.has_dropped(initiator))
        for host, refusal in ((other, ScsiStatus.RESERVATION_CONFLICT), (same_host, ScsiStatus.BUSY)):
            host.command(RESERVE_6)
            assert (await host.expect(ScsiResponsePdu)).status == refusal
        array.volume.open_gate()
        await wait_until(lambda: array.serving(initiator) is None)
        other.command(RESERVE_6)
        assert (await other.expect(ScsiResponsePdu)).status == ScsiStatus.GOOD
        assert len(array.volume.written) == 1


async def test_only_one_of_many_concurrent_reinstatements_survives() -> None:
    """Each login ends the previous one, even if that login is still waiting."""
    async with gated_array() as array:
        initiator = await array.session()
        await write_in_a_thread(array, initiator)
        newcomers = [await array.initiator() for _ in range(10)]
        for newcomer in newcomers:
            begin_login(newcomer)
        await wait_until(lambda: all(array.phase(newcomer) is Phase.ESTABLISHING for newcomer in newcomers))
        array.volume.open_gate()
        await wait_until(lambda: len(array.portal._connections) == 1, what="one connection left")
        (last,) = [newcomer for newcomer in newcomers if array.serving(newcomer) is not None]
        response = await last.expect(LoginResponsePdu)
        assert response.status == 0 and response.tsih
        last.command(TEST_UNIT_READY)
        assert await last.expect(ScsiResponsePdu)
        assert len(array.portal.sessions) == 1 and len(array.unit.unit_attentions.nexuses) == 1
        await array.settled()


async def test_waiting_login_does_not_end_the_session_of_a_later_login(monkeypatch: pytest.MonkeyPatch) -> None:
    """The later login arrives when the old session is gone, but before the earlier login has resumed."""
    async with gated_array() as array:
        old = await array.session()
        closed = array.serving(old).closed
        resume = closed.set
        monkeypatch.setattr(closed, "set", lambda: None)
        begin_login(earlier := await array.initiator())
        await wait_until(lambda: array.serving(old) is None, what="the end of the old session")
        later = await array.session()
        resume()
        assert await earlier.hung_up() == []
        later.command(TEST_UNIT_READY)
        assert (await later.expect(ScsiResponsePdu)).status == ScsiStatus.GOOD


async def test_others_are_served_while_a_session_ends_slowly() -> None:
    async with gated_array() as array:
        initiator = await array.session(1)
        other = await array.session(2)
        await large_write_in_a_thread(array, initiator)
        reset(initiator)
        await wait_until(lambda: array.has_dropped(initiator))
        other.command(read_command(0, 8))
        assert isinstance(await other.receive(), DataInPdu)


# No acknowledged write is lost


@pytest.mark.parametrize("seed", range(4))
async def test_no_acknowledged_write_is_lost(seed: int) -> None:
    """Sessions end in random ways during a stream of writes, and each new session finds all acknowledged data.

    Each block holds a version number, which may exceed the acknowledged one by the writes that were in flight.
    """
    rng = random.Random(seed)
    acknowledged = [0] * 8
    sent = [0] * 8
    async with gated_array() as array:
        initiator = await array.session()
        for _ in range(20):
            found = [(await array.read_block(lba))[0] for lba in range(8)]
            for lba, version in enumerate(found):
                assert acknowledged[lba] <= version <= sent[lba]
            acknowledged = list(found)
            sent = list(found)
            # The order of the responses affects how many numbers a round draws, so each round has its own generator.
            await _write_for_a_while(array, initiator, random.Random(rng.random()), acknowledged, sent)
            await ENDINGS[rng.choice(["FIN", "RST", "half-close", "garbage", "logout", "reinstatement"])](
                array, initiator
            )
            login = asyncio.create_task(array.session())
            await wait_until(partial(array.has_dropped, initiator))
            array.volume.open_gate()
            initiator = await login
        assert sum(sent) > 100
        await array.settled()


async def _write_for_a_while(
    array: GatedArray, initiator: RawInitiator, rng: random.Random, acknowledged: list[int], sent: list[int]
) -> None:
    """Send random writes, at most one per block at a time, and return with some possibly still in flight."""
    pending: dict[int, int] = {}
    for _ in range(rng.randrange(1, 40)):
        lba = rng.randrange(8)
        if lba in pending.values() or (pending and rng.random() < 0.5):
            array.volume.open_gate()
            response = await initiator.expect(ScsiResponsePdu)
            assert response.status == ScsiStatus.GOOD
            acknowledged[pending[response.itt]] = sent[pending[response.itt]]
            del pending[response.itt]
            continue
        if rng.random() < 0.3:
            array.volume.close_gate()
        sent[lba] += 1
        pending[initiator.command(write_command(lba, block(sent[lba])))] = lba


# SANITIZE and FORMAT UNIT

ERASING = {
    "block erase": ScsiCommandPdu(
        lun=LUN_0, cdb=build_command("SANITIZE/BLOCK ERASE", immed=True).cdb.ljust(16, b"\0")
    ),
    "block erase, waited for": ScsiCommandPdu(
        lun=LUN_0, cdb=build_command("SANITIZE/BLOCK ERASE").cdb.ljust(16, b"\0")
    ),
    "format": ScsiCommandPdu(lun=LUN_0, cdb=build_command("FORMAT UNIT").cdb.ljust(16, b"\0")),
}


@pytest.mark.parametrize("erasing", ERASING)
@pytest.mark.parametrize("ending", ["abort task set", "LUN reset", "RST", "logout"])
async def test_erase_that_is_aborted_while_queued_does_not_start(erasing: str, ending: str) -> None:
    """The erase waits for an earlier write. Once started, it could not be aborted (SBC-3 4.11.2)."""
    async with gated_array() as array:
        initiator = await array.session()
        initiator.command(write_command(8, block(7)))
        assert (await initiator.expect(ScsiResponsePdu)).status == ScsiStatus.GOOD
        await write_in_a_thread(array, initiator)
        initiator.command(ERASING[erasing])
        await wait_until(lambda: len(array.unit.tasks) == 2)
        match ending:
            case "abort task set":
                manage(initiator, TaskFunction.ABORT_TASK_SET)
            case "LUN reset":
                manage(initiator, TaskFunction.LOGICAL_UNIT_RESET)
            case method:
                await ENDINGS[method](array, initiator)
        await wait_until(lambda: all(task.is_aborted for task in array.unit.tasks.all()))
        array.volume.open_gate()
        await wait_until(lambda: not len(array.unit.tasks))
        assert array.unit.operation is None
        await array.settled()
        assert await array.read_block(8) == block(7)
