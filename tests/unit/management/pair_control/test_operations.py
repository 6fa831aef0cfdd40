"""The commands that pairvol sends for a group whose pairs cannot be changed atomically."""

import re
from dataclasses import dataclass, field, replace

import pytest

from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.pair_client import PairCommandFailed
from storage_model.errors import UserError
from storage_model.pair.states import PairRole, PairState, Refusal
from storage_model.protocol.pair_cdb import (
    PAIR_CONTROL_IN,
    PairControlOut,
    PairIn,
    PairOption,
    PairOut,
    encode_pair_names,
)
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from storage_model.standards.scsi_pages import report_luns
from storage_model.standards.scsi_sense import SenseData, encode_sense
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import Buffer
from target.api.commands.pair import PairUsage, ReplicaUsage
from target.command_framework.scsi_pairs import ScsiPairs
from target.management.pair_control.access import Reporter
from target.management.pair_control.commands import build_resync
from target.management.pair_control.display import PairUnit, select_by_name
from target.management.pair_control.operations import change_pairs, take_over
from target.management.pair_control.pair_plans import plan_change
from tests.support.health import P_VOL

FORCED = PairControlOut(PairOut.DELETE, PairOption.FORCE)


@dataclass
class FakeArray:
    """A fake array that records each command's LUN and GROUP option, and rejects the LUNs in ``refusals``."""

    refusals: dict[int, Refusal] = field(default_factory=dict)
    commands: list[tuple[int, bool]] = field(default_factory=list)
    statuses: dict[int, PairStatus] = field(default_factory=dict)

    async def execute(
        self, lun: int, cdb: bytes, data_out: Buffer = b"", data_in_length: int = 0, timeout: float = 8.0
    ) -> ScsiOutcome:
        if cdb[0] == PAIR_CONTROL_IN:
            return ScsiOutcome(ScsiStatus.GOOD, data_in=self.statuses[lun].encode())
        self.commands.append((lun, PairOption.GROUP in PairControlOut.decode(cdb).options))
        refusal = self.refusals.get(lun)
        if refusal is None:
            return ScsiOutcome(ScsiStatus.GOOD)
        return ScsiOutcome(ScsiStatus.CHECK_CONDITION, encode_sense(SenseData(refusal.sense_key, refusal.asc_ascq)))


def unit(lun: int, *, connected: bool, state: PairState = PairState.PSUE) -> PairUnit:
    flags = StatusFlag.CONFIGURED | (StatusFlag.LINK_UP if connected else StatusFlag.NONE)
    return PairUnit(lun, replace(P_VOL, state=state, pair_name=f"data{lun}", flags=flags))


async def run_delete(
    array: FakeArray, units: list[PairUnit], command: PairControlOut = FORCED
) -> tuple[int, list[str]]:
    lines: list[str] = []
    report = Reporter("delete", lambda note: lines.append(note.text))
    return await change_pairs(ScsiPairs(array, 5.0), units, command, report), lines


async def test_group_that_is_partly_connected_is_deleted_one_by_one() -> None:
    array = FakeArray()
    exit_code, lines = await run_delete(array, [unit(0, connected=True), unit(1, connected=False)])
    assert (exit_code, array.commands) == (0, [(0, False), (1, False)])
    assert lines[0] == "delete data0: deleted on both arrays"
    assert lines[1].startswith("delete data1: deleted on this array only")


async def test_refusal_of_one_pair_does_not_stop_the_others() -> None:
    array = FakeArray({0: Refusal.IN_DOUBT, 1: Refusal.BUSY})
    exit_code, lines = await run_delete(
        array, [unit(0, connected=True), unit(1, connected=True), unit(2, connected=False)]
    )
    assert array.commands == [(0, False), (1, False), (2, False)]
    assert [line.split(":")[0] for line in lines] == ["delete data0", "delete data1", "delete data2"]
    assert lines[0].endswith("; it was not changed") and "deleted on this array only" in lines[2]
    alone = await run_delete(FakeArray({0: Refusal.IN_DOUBT}), [unit(0, connected=True)])
    assert exit_code == alone[0] != 0


@pytest.mark.parametrize(
    ("command", "connected"),
    [(FORCED, (True, True)), (FORCED, (False, False)), (PairControlOut(PairOut.DELETE), (True, False))],
)
async def test_uniform_or_unforced_group_is_deleted_with_one_command(
    command: PairControlOut, connected: tuple[bool, bool]
) -> None:
    array = FakeArray()
    units = [unit(lun, connected=up) for lun, up in enumerate(connected)]
    assert await run_delete(array, units, command) == (0, [])
    assert array.commands == [(0, True)]


async def test_already_deleted_pair_is_ignored() -> None:
    array = FakeArray()
    units = [unit(0, connected=False, state=PairState.SMPL), unit(1, connected=True), unit(2, connected=True)]
    assert (await run_delete(array, units))[0] == 0
    assert array.commands == [(1, True)]


@pytest.mark.parametrize(
    ("other_flag", "advice"),
    [
        (StatusFlag.NONE, "only array 30096 is a valid source; run pairvol pair resync shop --from 30096"),
        (StatusFlag.PEER_DISK_FAILED, "its pairs need different resync sources; see pairvol health"),
    ],
)
async def test_group_resync_from_a_failed_disk_names_the_valid_source(other_flag: StatusFlag, advice: str) -> None:
    suspended = replace(P_VOL, state=PairState.PSUE, group_name="shop")
    units = [
        PairUnit(lun, replace(suspended, pair_name=f"data{lun}", flags=suspended.flags | flag))
        for lun, flag in enumerate((StatusFlag.NONE, StatusFlag.DISK_FAILED, other_flag))
    ]
    lines: list[str] = []
    resync = PairControlOut(PairOut.RESYNC, PairOption.GOOD_P_VOL)
    report = Reporter("resync", lambda note: lines.append(note.text))
    await change_pairs(ScsiPairs(FakeArray({0: Refusal.STALE}), 5.0), units, resync, report)
    assert lines[0].endswith(advice)


@pytest.mark.parametrize(("refusals", "exit_status"), [({}, 2), ({1: Refusal.STALE}, 225)])
async def test_pair_that_a_group_takeover_has_left_is_taken_over_alone(
    refusals: dict[int, Refusal], exit_status: int
) -> None:
    s_vol = replace(unit(0, connected=False).status, role=PairRole.S_VOL, is_active_active=True)
    units = [PairUnit(lun, replace(s_vol, pair_name=name)) for lun, name in enumerate(("db", "joining"))]
    array = FakeArray(refusals, statuses={0: replace(s_vol, role=PairRole.P_VOL, epoch=9), 1: s_vol})
    report = Reporter("takeover", lambda line: None)
    sent_before_wait: list[int] = []

    async def wait_for_restore() -> None:
        sent_before_wait.append(len(array.commands))

    assert await take_over(ScsiPairs(array, 5.0), units, report, force=True, wait_for_restore=wait_for_restore) == {
        "db": 2,
        "joining": exit_status,
    }
    assert array.commands == [(0, True), (1, False)]
    assert sent_before_wait == [1]


def test_read_only_rule_is_explained_in_words() -> None:
    assert "access rule is read-only; remove" in str(PairCommandFailed(2, SenseData(7, 0x2700)))


def test_volume_name_selects_its_pair_and_an_unknown_name_gets_a_suggestion() -> None:
    units = [PairUnit(0, replace(P_VOL, pair_name="data1", volume_name="db"))]
    assert select_by_name(units, "db") == units
    with pytest.raises(UserError, match=re.escape("did you mean data1?")):
        select_by_name(units, "dta1")


class ManyPairs:
    """An array with 1,000 pairs in groups of two. The last group is named after the first pair."""

    def __init__(self) -> None:
        self.names = [(lun, f"data{lun}", f"g{lun // 2}" if lun < 998 else "data0") for lun in range(1000)]
        self.queried: list[int] = []

    async def execute(
        self, lun: int, cdb: bytes, data_out: Buffer = b"", data_in_length: int = 0, timeout: float = 8.0
    ) -> ScsiOutcome:
        if cdb[0] != PAIR_CONTROL_IN:
            return ScsiOutcome(ScsiStatus.GOOD, data_in=report_luns(range(len(self.names))))
        if cdb[1] == PairIn.REPORT_PAIR_NAMES:
            return ScsiOutcome(ScsiStatus.GOOD, data_in=encode_pair_names(self.names))
        self.queried.append(lun)
        status = replace(unit(lun, connected=True).status, group_name=self.names[lun][2])
        return ScsiOutcome(ScsiStatus.GOOD, data_in=status.encode())


@pytest.mark.parametrize(("name", "luns"), [("data7", [7]), ("g3", [6, 7]), ("g0", [0, 1, 998, 999])])
async def test_only_the_named_pairs_are_queried(name: str, luns: list[int]) -> None:
    array = ManyPairs()
    selected = select_by_name(await ScsiPairs(array, 5.0).find([name]), name)
    assert array.queried == luns
    assert selected == select_by_name(await ScsiPairs(array, 5.0).find(), name)


def test_resync_is_a_loss_if_its_target_has_not_reported_its_writes() -> None:
    command = PairControlOut(PairOut.RESYNC, PairOption.GOOD_P_VOL)
    unwritten = {P_VOL.pair_name: ReplicaUsage()}
    assert not plan_change(command, P_VOL, PairUsage(unwritten, unwritten)).losses
    (loss,) = plan_change(command, P_VOL, PairUsage(unwritten, {})).losses
    assert loss.text.startswith("any writes")


@pytest.mark.parametrize(
    ("command", "is_lost"),
    [
        (PairControlOut(PairOut.SPLIT), False),
        (PairControlOut(PairOut.SPLIT, PairOption.S_VOL_WRITABLE), True),
        (PairControlOut(PairOut.DELETE), True),
    ],
)
def test_discarding_a_needed_resync_image_is_a_loss(command: PairControlOut, is_lost: bool) -> None:
    without_image = {P_VOL.pair_name: ReplicaUsage()}
    with_image = {P_VOL.pair_name: ReplicaUsage(needs_resync_image=True)}
    assert not plan_change(command, P_VOL, PairUsage(without_image, without_image)).losses
    losses = plan_change(command, P_VOL, PairUsage(without_image, with_image)).losses
    assert ["resync image" in each.text for each in losses] == [True] * is_lost


def make_group(*members: PairStatus) -> list[PairUnit]:
    return [PairUnit(lun, replace(each, pair_name=f"v{lun}", group_name="shop")) for lun, each in enumerate(members)]


def test_group_resync_from_a_site_with_an_inconsistent_member_is_refused() -> None:
    suspended = replace(P_VOL, state=PairState.PSUE)
    units = make_group(suspended, replace(suspended, flags=suspended.flags | StatusFlag.S_VOL_INCONSISTENT))
    with pytest.raises(UserError, match="add --incomplete"):
        build_resync(units, P_VOL.peer_serial)
    assert build_resync(units, P_VOL.serial).options == PairOption.GOOD_P_VOL
    assert (
        build_resync(units, P_VOL.peer_serial, is_incomplete=True).options == PairOption.GOOD_S_VOL | PairOption.FORCE
    )


def test_plain_resync_at_the_secondary_names_no_source_for_a_suspended_member() -> None:
    split = replace(P_VOL, role=PairRole.S_VOL, state=PairState.PSUS)
    assert build_resync(make_group(split, split), None).options == PairOption.GOOD_P_VOL
    assert build_resync(make_group(split, replace(split, state=PairState.PSUE)), None).options == PairOption.NONE


def test_split_quorum_disk_is_armed_only_if_it_is_active_passive() -> None:
    split = replace(P_VOL, state=PairState.PSUS, flags=P_VOL.flags | StatusFlag.QUORUM, is_active_active=False)
    assert split.is_armed and not replace(split, is_active_active=True).is_armed
