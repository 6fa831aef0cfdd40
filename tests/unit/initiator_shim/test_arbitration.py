"""RESERVE arbitration (patent Figure 5), from the local GOOD (112) to GOOD (117) or RESERVATION CONFLICT (116)."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace

import pytest

from initiator_shim.arbitration import Decision, arbitrate, describe_decision, withdraw_claim
from initiator_shim.initiator.session_errors import CommandTimeout, SessionError, SessionLost
from initiator_shim.initiator.task import ScsiOutcome
from storage_model.nexus import ITNexus
from storage_model.pair.states import FenceLevel, PairRole, PairState, Refusal
from storage_model.protocol.pair_cdb import PAIR_CONTROL_IN, PairControlOut, PairOut, decode_claim
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from storage_model.standards.scsi_sense import SenseData, encode_sense
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import Buffer

pytestmark = pytest.mark.sample("one case")

HOST = ITNexus("iqn.2026-11.org.example:host-a", bytes.fromhex("800000000001"))
OTHER = ITNexus("iqn.2026-11.org.example:host-b", bytes.fromhex("800000000002"))
LUN = 3
UNIT_ATTENTION = SenseData(0x6, 0x2903)

type Answer = ScsiOutcome | SessionError | None
"""A scripted response of the array. None means GOOD."""


def status(
    role: PairRole = PairRole.P_VOL,
    state: PairState = PairState.PSUS,
    epoch: int = 6,
    owner: ITNexus | None = None,
    flags: StatusFlag = StatusFlag.QUORUM | StatusFlag.LINK_UP | StatusFlag.CONFIGURED,
    owner_serial: str = "",
) -> PairStatus:
    return PairStatus(
        role=role, state=state, fence=FenceLevel.DATA, flags=flags, copy_percent=100, epoch=epoch, ldev=10,
        peer_ldev=11, differing_bytes=0, size_bytes=1 << 20, serial="30095", peer_serial="30096", owner=owner,
        owner_serial=owner_serial or ("30095" if owner == HOST else "30096" if owner else ""),
        pair_name="quorum0", group_name="qgrp", volume_name="q",
    )  # fmt: skip


def refused(refusal: Refusal) -> ScsiOutcome:
    return check_condition(SenseData(refusal.sense_key, refusal.asc_ascq))


def check_condition(sense: SenseData) -> ScsiOutcome:
    return ScsiOutcome(ScsiStatus.CHECK_CONDITION, encode_sense(sense))


@dataclass
class ScriptedArray:
    """A fake array that responds to status reports, verbs and withdrawals from lists, repeating the last entry."""

    reports: list[PairStatus | Answer]
    verbs: list[Answer] = field(default_factory=lambda: [None])
    withdrawals: list[Answer] = field(default_factory=lambda: [None])
    log: list[tuple[str, int]] = field(default_factory=list)
    timeouts: list[float] = field(default_factory=list)
    before: Callable[[str], None] = lambda _: None

    async def execute(
        self, lun: int, cdb: bytes, data_out: Buffer = b"", data_in_length: int = 0, timeout: float = 30.0
    ) -> ScsiOutcome:
        assert lun == LUN
        self.timeouts.append(timeout)
        if cdb[0] == PAIR_CONTROL_IN:
            self.before("REPORT")
            self.log.append(("REPORT", 0))
            return self._answer(self.reports)
        command = PairControlOut.decode(cdb)
        assert decode_claim(data_out) == HOST
        name = command.service_action.name
        self.before(name)
        self.log.append((name, command.expected_epoch))
        return self._answer(self.withdrawals if command.service_action is PairOut.WITHDRAW else self.verbs)

    def _answer(self, script: list[PairStatus | Answer] | list[Answer]) -> ScsiOutcome:
        answer = script.pop(0) if len(script) > 1 else script[0]
        if isinstance(answer, SessionError):
            raise answer
        if isinstance(answer, PairStatus):
            return ScsiOutcome(ScsiStatus.GOOD, data_in=answer.encode())
        return answer or ScsiOutcome(ScsiStatus.GOOD)


@dataclass
class Countdown:
    """A fake deadline that loses ``step`` seconds on each query."""

    seconds: float = 3.0
    step: float = 0.0

    def remaining(self) -> float:
        self.seconds -= self.step
        return self.seconds


async def decide(
    array: ScriptedArray, deadline: Countdown | None = None, is_wanted: Callable[[], bool] = lambda: True
) -> Decision:
    return await arbitrate(array, HOST, LUN, deadline or Countdown(), is_wanted)


async def test_reserve_of_an_active_active_quorum_volume_passes_through() -> None:
    array = ScriptedArray([replace(status(state=PairState.PAIR), is_active_active=True)])
    decision = await decide(array)
    assert decision.has_won and not decision.is_arbitrated and array.log == [("REPORT", 0)]


@pytest.mark.parametrize(
    ("role", "verb"), [(PairRole.P_VOL, "RESYNC"), (PairRole.S_VOL, "SWAP_RESYNC")], ids=["114", "115"]
)
async def test_role_selects_the_verb_and_its_success_wins(role: PairRole, verb: str) -> None:
    array = ScriptedArray([status(role)])
    decision = await decide(array)
    assert decision.has_won and decision.is_arbitrated and decision.epoch == 7
    assert array.log == [("REPORT", 0), (verb, 6)]


@pytest.mark.parametrize("role", [PairRole.P_VOL, PairRole.S_VOL])
@pytest.mark.parametrize("refusal", [refusal for refusal in Refusal if refusal is not Refusal.EPOCH_CHANGED])
async def test_refused_verb_is_a_conflict_and_the_reservation_is_withdrawn(role: PairRole, refusal: Refusal) -> None:
    array = ScriptedArray([status(role)], verbs=[refused(refusal)])
    decision = await decide(array)
    assert not decision.has_won and decision.is_withdrawn
    assert refusal.text in decision.reason
    assert [name for name, _ in array.log] == ["REPORT", array.log[1][0], "WITHDRAW"]


@pytest.mark.parametrize("code", [ScsiStatus.BUSY, ScsiStatus.RESERVATION_CONFLICT, ScsiStatus.TASK_SET_FULL])
async def test_any_other_status_is_a_conflict(code: ScsiStatus) -> None:
    decision = await decide(ScriptedArray([status()], verbs=[ScsiOutcome(code)]))
    assert not decision.has_won


async def test_non_quorum_volume_is_not_arbitrated() -> None:
    array = ScriptedArray([status(flags=StatusFlag.CONFIGURED)])
    decision = await decide(array)
    assert decision.has_won and not decision.is_arbitrated
    assert array.log == [("REPORT", 0)]


async def test_an_array_without_pairs_is_not_arbitrated() -> None:
    array = ScriptedArray([check_condition(SenseData(0x5, 0x2000))])
    decision = await decide(array)
    assert decision.has_won and not decision.is_arbitrated


async def test_a_quorum_volume_without_a_pair_is_a_conflict() -> None:
    array = ScriptedArray([status(PairRole.SMPL, PairState.SMPL)])
    decision = await decide(array)
    assert not decision.has_won
    assert array.log == [("REPORT", 0), ("WITHDRAW", 0)]


async def test_the_owner_gets_good_again() -> None:
    array = ScriptedArray([status(state=PairState.PAIR, owner=HOST)])
    decision = await decide(array)
    assert decision.has_won and decision.epoch == 6
    assert array.log == [("REPORT", 0), ("RESYNC", 6)]


@pytest.mark.parametrize("linked", [StatusFlag.LINK_UP, StatusFlag.NONE])
async def test_owner_of_an_armed_pair_wins_with_the_current_epoch(linked: StatusFlag) -> None:
    """In PSUS without the peer, GOOD may rest on a prepared epoch, which must not be reported as won."""
    flags = StatusFlag.QUORUM | StatusFlag.CONFIGURED | linked
    decision = await decide(ScriptedArray([status(owner=HOST, flags=flags)]))
    assert decision.has_won and decision.epoch == 6
    assert "already the owner; the next epoch is also committed or prepared for it" in decision.reason


async def test_owner_at_the_peer_wins_a_new_epoch_on_this_array() -> None:
    decision = await decide(ScriptedArray([status(PairRole.S_VOL, owner=HOST, owner_serial="30096")]))
    assert (decision.epoch, decision.reason) == (7, "the swap resync of the S-VOL was committed")


@pytest.mark.parametrize("owner", [HOST, replace(HOST, isid=bytes(6))], ids=["this login", "an earlier login"])
async def test_owner_retries_after_the_epoch_has_moved(owner: ITNexus) -> None:
    moved = status(PairRole.P_VOL, PairState.COPY, epoch=7, owner=owner, owner_serial="30095")
    array = ScriptedArray([status(PairRole.S_VOL), moved], verbs=[refused(Refusal.EPOCH_CHANGED), None])
    decision = await decide(array)
    assert decision.has_won and decision.epoch == 7
    assert array.log == [("REPORT", 0), ("SWAP_RESYNC", 6), ("REPORT", 0), ("RESYNC", 7)]


@pytest.mark.parametrize("owner", [OTHER, None])
async def test_moved_epoch_with_another_or_no_owner_is_a_conflict(owner: ITNexus | None) -> None:
    moved = status(PairRole.P_VOL, PairState.COPY, epoch=7, owner=owner)
    array = ScriptedArray([status(), moved], verbs=[refused(Refusal.EPOCH_CHANGED)])
    decision = await decide(array)
    assert not decision.has_won and decision.epoch == 7
    assert array.log == [("REPORT", 0), ("RESYNC", 6), ("REPORT", 0), ("WITHDRAW", 0)]


async def test_an_epoch_that_moves_again_is_a_conflict() -> None:
    moved = status(epoch=7, owner=HOST)
    array = ScriptedArray([status(), moved], verbs=[refused(Refusal.EPOCH_CHANGED)])
    assert not (await decide(array)).has_won
    assert len(array.log) == 5


async def test_unit_attentions_on_the_control_session_are_retried() -> None:
    """The reset that a cluster sends before its RESERVE raises a unit attention for every nexus (patent ¶58)."""
    attention = check_condition(UNIT_ATTENTION)
    array = ScriptedArray([attention, status()], verbs=[attention, attention, None])
    assert (await decide(array)).has_won


async def test_endless_unit_attentions_are_a_conflict() -> None:
    array = ScriptedArray([status()], verbs=[check_condition(UNIT_ATTENTION)])
    assert not (await decide(array)).has_won


@pytest.mark.parametrize("error", [SessionLost("gone"), CommandTimeout("late")])
@pytest.mark.parametrize("where", ["reports", "verbs"])
async def test_lost_session_or_timeout_is_a_conflict(error: SessionError, where: str) -> None:
    array = ScriptedArray([error] if where == "reports" else [status()], verbs=[error])
    decision = await decide(array)
    assert not decision.has_won and decision.is_withdrawn
    assert array.log[-1] == ("WITHDRAW", 0)


async def test_malformed_status_data_is_a_conflict() -> None:
    assert not (await decide(ScriptedArray([ScsiOutcome(ScsiStatus.GOOD, data_in=b"\0\0\0\1x")]))).has_won


async def test_only_the_withdrawal_is_sent_after_the_deadline() -> None:
    array = ScriptedArray([status()])
    decision = await decide(array, Countdown(seconds=1.5, step=1.0))
    assert not decision.has_won and "deadline" in decision.reason
    assert array.log == [("REPORT", 0), ("WITHDRAW", 0)]


async def test_command_timeout_is_the_time_left_until_the_deadline() -> None:
    array = ScriptedArray([status()])
    await decide(array, Countdown(seconds=3.0, step=1.0))
    assert array.timeouts == [2.0, 1.0]


@pytest.mark.parametrize("answer", [SessionLost("gone"), refused(Refusal.BUSY)])
async def test_failed_withdrawal_is_recorded_in_the_decision(answer: Answer) -> None:
    array = ScriptedArray([status()], verbs=[refused(Refusal.MIRRORING)], withdrawals=[answer])
    decision = await decide(array)
    assert not decision.has_won and not decision.is_withdrawn


async def test_withdrawal_that_succeeds_on_a_retry_is_recorded_in_the_decision() -> None:
    failed = Decision(has_won=False, epoch=1, reason="timed out", is_withdrawn=False)

    retried = await withdraw_claim(ScriptedArray([]), HOST, LUN, failed)

    assert retried.is_withdrawn and not retried.has_won


async def test_withdrawal_from_a_removed_lun_is_not_retried() -> None:
    missing = check_condition(SenseData(0x5, 0x2500))
    decision = await decide(ScriptedArray([missing], withdrawals=[missing]))
    assert not decision.has_won and decision.is_withdrawn


@pytest.mark.parametrize("gone_before", ["REPORT", "RESYNC"])
async def test_aborted_reserve_is_withdrawn(gone_before: str) -> None:
    wanted = [True]

    def before(name: str) -> None:
        wanted[0] = wanted[0] and name != gone_before

    array = ScriptedArray([status()], before=before)
    decision = await decide(array, is_wanted=lambda: wanted[0])
    assert not decision.has_won
    names = [name for name, _ in array.log]
    assert names == (["REPORT", "WITHDRAW"] if gone_before == "REPORT" else ["REPORT", "RESYNC", "WITHDRAW"])


async def test_decision_is_described_with_epoch_and_reason() -> None:
    won = await decide(ScriptedArray([status()]))
    assert describe_decision(won, HOST, LUN) == (
        f"RESERVE of LUN 3 by {HOST.initiator_port_name}: won epoch 7, the resync of the P-VOL was committed"
    )
    taken = status(state=PairState.PAIR, owner=OTHER)
    lost = await decide(ScriptedArray([taken], verbs=[refused(Refusal.MIRRORING)]))
    assert describe_decision(lost, HOST, LUN) == (
        f"RESERVE of LUN 3 by {HOST.initiator_port_name}: refused in epoch 6, because the pair is in sync; "
        f"{OTHER.initiator_port_name} at array 30096 was the owner; to challenge that host,"
        " reset the LUN and repeat the RESERVE after 4 s"
    )
    passed = await decide(ScriptedArray([status(flags=StatusFlag.NONE)]))
    assert "passed through" in describe_decision(passed, HOST, LUN)


async def test_refusal_after_a_site_loss_refers_to_health() -> None:
    suspended = status(state=PairState.PSUE, owner=OTHER)
    lost = await decide(ScriptedArray([suspended], verbs=[refused(Refusal.SUSPENDED_BY_ERROR)]))
    assert lost.reason.endswith("run pairvol health at the array")


async def test_win_at_a_standalone_array_is_not_logged_as_a_resync() -> None:
    decision = await decide(ScriptedArray([status(state=PairState.PSUE)]))
    assert decision.has_won and decision.reason == "the claim was committed without array 30096"


async def test_rival_at_a_standalone_array_is_advised_to_challenge_the_owner() -> None:
    owned = status(state=PairState.PSUE, owner=OTHER, owner_serial="30095")
    decision = await decide(ScriptedArray([owned], verbs=[refused(Refusal.OWNED)]))
    assert not decision.has_won and "to challenge that host, reset the LUN" in decision.reason
