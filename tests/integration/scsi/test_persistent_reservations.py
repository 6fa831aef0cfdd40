"""Persistent reservations in an array process: libiscsi's suites, multiple paths, SIGKILL and restart."""

from collections.abc import Callable
from pathlib import Path

import pytest

from initiator_shim.initiator.transport import DEFAULT_ISID, IscsiSession
from initiator_shim.named_commands import build_command
from storage_model.reservations.persistent import ReservationType
from storage_model.standards.iscsi_pdu import DataOutPdu, R2TPdu, ScsiCommandPdu, ScsiResponsePdu
from storage_model.standards.scsi_cdb import PrInAction, PrOutAction
from storage_model.standards.scsi_persistent_reservation import (
    BasicParameters,
    FullStatus,
    MoveParameters,
    TransportId,
    decode_full_status,
)
from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from tests.support.array_process import HOST, ArrayProcess, running_array
from tests.support.cdbs import TEST_UNIT_READY, pr_in_cdb, pr_out_cdb, read_cdb, write_cdb
from tests.support.client_tools import SUITES, run_suite
from tests.support.raw_initiator import RawInitiator

pytestmark = pytest.mark.sample("none")

OTHER = "iqn.2026-11.org.example:other"
OTHER_ISID = bytes.fromhex("00023d0000aa")
BLOCK = 512

TWO_PORTAL_GROUPS = """
[array]
portals = ["127.0.0.1:0"]
state_dir = "{state}"
[[portal_groups]]
tag = 2
portals = ["127.0.0.1:0"]
[[volumes]]
name = "data0"
lun = 0
size = "64MiB"
"""


@pytest.fixture
def two_groups(tmp_path: Path) -> Path:
    config = tmp_path / "array.toml"
    config.write_text(TWO_PORTAL_GROUPS.format(state=tmp_path / "state"))
    return config


@pytest.mark.slow
async def test_libiscsi_suites(tmp_path: Path, two_groups: Path, require_tool: Callable[[str], str]) -> None:
    """Each suite runs with one path, then with a second path through the other target port."""
    tool = require_tool("iscsi-test-cu")
    async with running_array(tmp_path, "--config", str(two_groups)) as array:
        assert len(array.urls) == 2 and array.urls[0] != array.urls[1]
        for suite in SUITES:
            await run_suite(tool, suite, array.urls[0])
            await run_suite(tool, suite, *array.urls)
        assert "Traceback" not in array.log and "internal error" not in array.log


async def out(session: IscsiSession, action: int, data: bytes, kind: int = 0) -> int:
    """Send PERSISTENT RESERVE OUT and return its status."""
    cdb = pr_out_cdb(action, kind, len(data))
    return int((await session.execute(0, cdb, data)).status)


async def full_status(session: IscsiSession) -> tuple[int, list[FullStatus]]:
    """Return PRGENERATION and the descriptors of READ FULL STATUS."""
    outcome = await session.execute(0, *build_command("PERSISTENT RESERVE IN/READ FULL STATUS"))
    assert outcome.status == 0
    data = bytes(outcome.data_in)
    return int.from_bytes(data[:4], "big"), decode_full_status(data[8:])


async def write(session: IscsiSession, data: bytes = b"w" * BLOCK) -> int:
    return int((await session.execute(0, write_cdb(0), data)).status)


@pytest.mark.sample("one case")
@pytest.mark.parametrize("aptpl", [True, False])
async def test_reservation_survives_sigkill_with_and_without_aptpl(tmp_path: Path, aptpl: bool) -> None:
    """The restarted array must enforce the reservation from its first command."""
    arguments = ("--portal", "127.0.0.1:0", "--state-dir", str(tmp_path / "state"), "--volume", "64MiB,name=data0")
    array = await ArrayProcess(tmp_path, *arguments).start()
    try:
        holder = await array.connect()
        assert await out(holder, PrOutAction.REGISTER, BasicParameters(0, 0xA, aptpl=aptpl).encode()) == 0
        assert (
            await out(holder, PrOutAction.RESERVE, BasicParameters(0xA).encode(), ReservationType.EXCLUSIVE_ACCESS) == 0
        )
    finally:
        await array.process.kill()
    async with running_array(tmp_path, *arguments, name="again") as array:
        other = await array.connect(OTHER, OTHER_ISID)
        assert await write(other) == ScsiStatus.RESERVATION_CONFLICT
        generation, descriptors = await full_status(other)
        assert generation == 0
        holder = await array.connect()
        expected = FullStatus(
            0xA, TransportId(HOST, DEFAULT_ISID), 1, holder=True, type_code=ReservationType.EXCLUSIVE_ACCESS
        )
        assert descriptors == [expected]
        capabilities = await holder.execute(0, pr_in_cdb(PrInAction.REPORT_CAPABILITIES, 8), b"", 8)
        assert (capabilities.data_in[2] & 1, capabilities.data_in[3] & 1) == (1, aptpl)  # PTPL_C, PTPL_A
        assert await write(holder) == 0
        # The same host with a new ISID is a different I_T nexus, and the log explains this.
        changed = await array.connect(isid=OTHER_ISID)
        assert await write(changed) == ScsiStatus.RESERVATION_CONFLICT
        assert "the changed ISID makes it a different I_T nexus" in array.log
        assert await out(holder, PrOutAction.CLEAR, BasicParameters(0xA).encode()) == 0
        assert await write(changed) == 0


async def test_cleared_reservation_stays_cleared_after_a_restart(tmp_path: Path) -> None:
    arguments = ("--portal", "127.0.0.1:0", "--state-dir", str(tmp_path / "state"), "--volume", "64MiB")
    async with running_array(tmp_path, *arguments) as array:
        holder = await array.connect()
        assert await out(holder, PrOutAction.REGISTER, BasicParameters(0, 0xA, aptpl=True).encode()) == 0
        assert (
            await out(holder, PrOutAction.RESERVE, BasicParameters(0xA).encode(), ReservationType.EXCLUSIVE_ACCESS) == 0
        )
        assert await out(holder, PrOutAction.CLEAR, BasicParameters(0xA).encode()) == 0
    async with running_array(tmp_path, *arguments, name="again") as array:
        assert await write(await array.connect(OTHER, OTHER_ISID)) == 0


async def test_each_target_port_is_a_separate_nexus(tmp_path: Path, two_groups: Path) -> None:
    """ALL_TG_PT registers at every target port, and REGISTER AND MOVE moves a reservation between ports."""
    async with running_array(tmp_path, "--config", str(two_groups)) as array:
        second = array.urls[1].removeprefix("iscsi://").split("/")[0].rpartition(":")
        address = second[0], int(second[2])
        paths = [await array.connect(), await IscsiSession.connect(*address, array.iqn, HOST, DEFAULT_ISID)]
        await paths[1].execute(0, TEST_UNIT_READY)
        assert await out(paths[0], PrOutAction.REGISTER, BasicParameters(0, 0xA).encode()) == 0
        assert (
            await out(
                paths[0],
                PrOutAction.RESERVE,
                BasicParameters(0xA).encode(),
                ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY,
            )
            == 0
        )
        assert [await write(path) for path in paths] == [0, ScsiStatus.RESERVATION_CONFLICT]
        assert "the different target port makes it a different I_T nexus" in array.log
        assert await out(paths[0], PrOutAction.REGISTER, BasicParameters(0xA, 0xB, all_tg_pt=True).encode()) == 0
        assert [await write(path) for path in paths] == [0, 0]
        target = MoveParameters(0xB, 0xC, 2, TransportId(OTHER, OTHER_ISID).encode()).encode()
        assert await out(paths[0], PrOutAction.REGISTER_AND_MOVE, target) == 0
        _, descriptors = await full_status(paths[0])
        assert {(status.key, status.relative_target_port, status.holder) for status in descriptors} == {
            (0xB, 0, False),
            (0xC, 2, True),
        }
        (shared,) = [status for status in descriptors if status.key == 0xB]
        assert shared.all_target_ports


async def test_preempt_and_abort_aborts_a_write_that_waits_for_data(tmp_path: Path) -> None:
    """The write is not yet in the task set. Its data arrives after the preemption and must not be written."""
    async with running_array(tmp_path) as array, RawInitiator.connection(array.address) as victim:
        winner = await array.connect(OTHER, OTHER_ISID)
        await victim.log_in(array.iqn, InitialR2T="Yes", ImmediateData="Yes")
        victim.command(ScsiCommandPdu(cdb=bytes(16)))  # clears the power-on unit attention
        await victim.expect(ScsiResponsePdu)
        register = BasicParameters(0, 0xA).encode()
        cdb = pr_out_cdb(PrOutAction.REGISTER, 0, len(register)).ljust(16, b"\0")
        victim.command(ScsiCommandPdu(write=True, cdb=cdb, expected_data_transfer_length=24, data=register))
        assert (await victim.expect(ScsiResponsePdu)).status == 0
        assert await out(winner, PrOutAction.REGISTER, BasicParameters(0, 0xB).encode()) == 0
        assert await write(winner, b"k" * BLOCK) == 0
        itt = victim.command(
            ScsiCommandPdu(write=True, cdb=write_cdb(0).ljust(16, b"\0"), expected_data_transfer_length=BLOCK)
        )
        wanted = await victim.expect(R2TPdu)
        assert await out(winner, PrOutAction.PREEMPT_AND_ABORT, BasicParameters(0xB, 0xA).encode()) == 0
        victim.send(DataOutPdu(itt=itt, ttt=wanted.ttt, data=b"l" * BLOCK))
        aborted = await victim.expect(ScsiResponsePdu)
        assert (aborted.itt, aborted.status) == (itt, ScsiStatus.TASK_ABORTED)
        victim.command(ScsiCommandPdu(cdb=bytes(16)))
        response = await victim.expect(ScsiResponsePdu)
        assert response.itt != itt and decode_sense(bytes(response.data[2:])).asc_ascq == 0x2A05
        assert bytes((await winner.execute(0, read_cdb(0), data_in_length=BLOCK)).data_in) == b"k" * BLOCK
