"""Random commands, aborts and reconnections by several initiators on a stalling volume leave no resources behind.

This complements the hand-written cases in ``test_abort_drop_reinstatement_during_io``.
"""

import asyncio
import random
from collections.abc import Callable

import pytest

from initiator_shim.named_commands import build_command
from storage_model.standards.iscsi_pdu import (
    NopInPdu,
    NopOutPdu,
    ScsiCommandPdu,
    TaskManagementRequestPdu,
    TaskManagementResponsePdu,
)
from storage_model.standards.scsi_task import TaskFunction
from target.testing.harness.waiting import wait_until
from tests.robustness.gated_array import (
    LUN_0,
    LUN_1,
    RESERVE_6,
    TEST_UNIT_READY,
    GatedArray,
    begin_login,
    block,
    gated_array,
    log_in,
    read_command,
    reset,
    write_command,
)
from tests.support.raw_initiator import RawInitiator

pytestmark = pytest.mark.sample("none")

INITIATORS = 3
STEPS = 60
FUNCTIONS = [function for function in TaskFunction if function is not TaskFunction.TARGET_COLD_RESET]
type Action = Callable[[GatedArray, RawInitiator, random.Random], None]


def _write(array: GatedArray, initiator: RawInitiator, rng: random.Random) -> None:
    initiator.command(write_command(rng.randrange(8), block(1)), attribute=rng.choice((1, 1, 1, 2, 3)))


def _write_without_data(array: GatedArray, initiator: RawInitiator, rng: random.Random) -> None:
    initiator.command(write_command(0, blocks=1024))


def _compare_and_write(array: GatedArray, initiator: RawInitiator, rng: random.Random) -> None:
    cdb = build_command("COMPARE AND WRITE", lba=rng.randrange(8), blocks=1).cdb
    data = block(1) + block(1)
    initiator.command(ScsiCommandPdu(write=True, lun=LUN_0, cdb=cdb, expected_data_transfer_length=1024, data=data))


def _read(array: GatedArray, initiator: RawInitiator, rng: random.Random) -> None:
    initiator.command(read_command(0, rng.choice((1, 2048))))


def _reserve(array: GatedArray, initiator: RawInitiator, rng: random.Random) -> None:
    initiator.command(RESERVE_6, lun=rng.choice((LUN_0, LUN_1)))


def _manage(array: GatedArray, initiator: RawInitiator, rng: random.Random) -> None:
    back = rng.randrange(1, 6)
    initiator.send(
        TaskManagementRequestPdu(
            True, rng.choice(FUNCTIONS), LUN_0, rng.getrandbits(30), initiator.itt - back + 1 & 0xFFFFFFFF,
            cmd_sn=initiator.cmd_sn, ref_cmd_sn=initiator.cmd_sn - back & 0xFFFFFFFF,
        )
    )  # fmt: skip


def _toggle_gate(array: GatedArray, initiator: RawInitiator, rng: random.Random) -> None:
    if rng.random() < 0.5:
        array.volume.close_gate()
    else:
        array.volume.open_gate()


ACTIONS: list[tuple[Action, int]] = [
    (_write, 6),
    (_write_without_data, 2),
    (_compare_and_write, 3),
    (_read, 2),
    (_reserve, 1),
    (_manage, 3),
    (_toggle_gate, 3),
]


@pytest.mark.parametrize("seed", range(12))
async def test_random_commands_and_session_losses_leak_no_resources(seed: int) -> None:
    rng = random.Random(seed)
    actions = [action for action, weight in ACTIONS for _ in range(weight)]
    async with gated_array() as array:
        sessions = [await array.session(isid) for isid in range(INITIATORS)]
        for _ in range(STEPS):
            which = rng.randrange(INITIATORS)
            if rng.random() < 0.12:
                sessions[which] = await _new_session(array, sessions[which], which, rng)
            else:
                rng.choice(actions)(array, sessions[which], rng)
            await asyncio.sleep(0)
        for initiator in sessions:
            _manage(array, initiator, rng)
        array.volume.open_gate()
        for initiator in sessions:
            await _assert_responsive(initiator)
        await wait_until(
            lambda: not array.volume.waiting and not len(array.portal._tasks), what="the volume to be idle"
        )
        for unit in array.server.logical_units.values():
            assert not len(unit.tasks) and not unit.tasks._watchers
            assert not unit.range_lock._shared and not unit.range_lock.exclusive
        assert len(array.portal.sessions) == len(array.portal._connections) == INITIATORS
        await array.settled()


async def _new_session(array: GatedArray, older: RawInitiator, isid: int, rng: random.Random) -> RawInitiator:
    """Replace the session ``older``, which is reset, half-closed or reinstated, sometimes after abandoned logins."""
    method = rng.randrange(4)
    if method == 0:
        reset(older)
    elif method == 1:
        older._writer.write_eof()
    for _ in range(rng.choice((0, 0, 2))):
        quitter = await array.initiator()
        begin_login(quitter, isid)
        reset(quitter)
    newcomer = await array.initiator()
    login = asyncio.create_task(log_in(newcomer, isid))
    await wait_until(lambda: array.has_dropped(older), what="the end of the session before")
    array.volume.open_gate()
    await login
    newcomer.command(TEST_UNIT_READY)
    return newcomer


async def _assert_responsive(initiator: RawInitiator) -> None:
    """Assert that the session still responds to ABORT TASK SET and then to a ping."""
    initiator.send(
        TaskManagementRequestPdu(True, TaskFunction.ABORT_TASK_SET, LUN_0, 0x7FFF0004, cmd_sn=initiator.cmd_sn)
    )
    managed = pinged = False
    while not (managed and pinged):
        pdu = await initiator.receive()
        if isinstance(pdu, TaskManagementResponsePdu) and pdu.itt == 0x7FFF0004:
            managed = True
            initiator.send(NopOutPdu(True, itt=0x7FFF0001, cmd_sn=initiator.cmd_sn))
        pinged = pinged or (isinstance(pdu, NopInPdu) and pdu.itt == 0x7FFF0001)
