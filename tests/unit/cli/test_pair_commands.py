"""pairvol's argument parsing, output and exit codes, tested without an array."""

import argparse
import io
import json
import re
import socket
import threading
from dataclasses import replace

import pytest

from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.pair.protection import Protection
from storage_model.pair.states import Arbiter, FenceLevel, PairRole, PairState, Refusal
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut
from storage_model.protocol.pair_status import HostService, PairStatus, StatusFlag, VerifyState, mark_shared_names
from target.cli.arguments import parse_arguments
from target.cli.commands.cci.pairs import build_pair_command
from target.cli.commands.pair import format_verify
from target.cli.main import main
from target.cli.table import load_commands
from target.command_framework.client import ConnectedCommand
from target.command_framework.connection import select_array
from target.command_framework.progress_view import format_progress
from target.management.pair_control.display import (
    PairUnit,
    as_json,
    format_owners,
    format_pair_table,
    format_table_notes,
    is_in_target_state,
    parse_state,
    select_by_name,
    select_group,
)
from target.management.pair_control.exit_codes import refusal_exit_code, volchk_exit_code
from target.management.pair_control.hints import refusal_hint
from target.management.pair_control.operations import summarize_verify
from target.management.pair_control.progress import (
    format_copy_details,
    is_copying_or_verifying,
    list_progress,
)
from target.management.pair_control.steps import parse_owner
from target.management.pair_control.takeover import (
    TakeoverImpossible,
    TakeoverMethod,
    TakeoverPlan,
    TakeoverResult,
    format_takeover_outcomes,
    plan_takeover,
    takeover_exit_code,
)
from tests.support.health import LINKED, P_VOL, health_text, suggested_commands

OWNER = ITNexus("iqn.2026-11.org.example:host", bytes.fromhex("800000000001"))
S_VOL = replace(
    P_VOL, role=PairRole.S_VOL, ldev=11, peer_ldev=10, serial="30096", peer_serial="30095",
    flags=LINKED | StatusFlag.S_VOL_WRITABLE,
)  # fmt: skip
DISCONNECTED = replace(P_VOL, state=PairState.PSUE, flags=StatusFlag.CONFIGURED, peer_ldev=0)
UNPAIRED = replace(P_VOL, role=PairRole.SMPL, state=PairState.SMPL)


def rows(*units: PairUnit) -> list[list[str]]:
    return [line.split() for line in format_pair_table(units).splitlines()]


def test_table_has_the_format_of_pairdisplay() -> None:
    assert format_pair_table([PairUnit(1, P_VOL)]) == (
        "Group PairVol(L/R) (Port#,TID, LU),Seq#,LDEV#.P/S,Status,Fence, %,P-LDEV# M\n"
        "qgrp  quorum0(L)   (CL1-A-1,0, 1)30095    10.P-VOL PSUS DATA  , 100    11 -\n"
        "qgrp  quorum0(R)   (CL1-A-1,0, 1)30096    11.S-VOL SSUS DATA  , 100    10 -\n"
    )


def test_long_pair_name_keeps_the_columns_aligned() -> None:
    lines = format_pair_table([PairUnit(0, P_VOL), PairUnit(1, replace(P_VOL, pair_name="a" * 20))]).splitlines()
    assert len({line.index("(CL1-A") for line in lines[1:]} | {lines[0].index("(Port#")}) == 1


def test_s_vol_lists_its_p_vol_as_the_remote_volume() -> None:
    _, left, right = rows(PairUnit(1, S_VOL))
    assert "11.S-VOL" in left and "SSUS" in left and left[-1] == "W"
    assert "10.P-VOL" in right and "PSUS" in right and right[-1] == "-"


def test_peer_state_is_not_inferred_while_the_link_is_down() -> None:
    _, left, right = rows(PairUnit(1, DISCONNECTED))
    assert left[4:] == ["10.P-VOL", "PSUE", "DATA", ",", "100", "-", "-"]
    assert right[4:] == ["-.S-VOL", "----", "DATA", ",", "-", "10", "-"]
    _, left, right = rows(PairUnit(1, replace(DISCONNECTED, role=PairRole.SMPL, state=PairState.SMPL)))
    assert "10.SMPL" in left and "-.----" in right, "it may be paired there"
    assert as_json(PairUnit(1, DISCONNECTED))["peer_ldev"] is None
    assert as_json(PairUnit(1, P_VOL))["peer_ldev"] == 11


IMPLIED = "(R) lines are inferred by array 30095"


@pytest.mark.parametrize(
    ("units", "peer_asked", "lines"),
    [
        ([], False, []),
        ([PairUnit(1, P_VOL), PairUnit(2, P_VOL)], False, [f"{IMPLIED}; use --peer to query the peer"]),
        ([PairUnit(1, P_VOL, S_VOL)], True, []),
        ([PairUnit(1, P_VOL)], True, ["quorum0: the --peer array has no such pair", IMPLIED]),
    ],
)
def test_notes_explain_inferred_or_missing_peer_status(
    units: list[PairUnit], peer_asked: bool, lines: list[str]
) -> None:
    assert format_table_notes(units, peer_asked=peer_asked) == lines


REFUSALS_WITHOUT_HINT = (
    Refusal.NOT_QUORUM,
    Refusal.ALREADY_PAIRED,
    Refusal.GROUP_DIVIDED,
    Refusal.PEER_REACHABLE,
    Refusal.MIRRORING,
    Refusal.IS_P_VOL,
    Refusal.IS_S_VOL,
)
"""Refusals without a hint: their text is sufficient, or the operator has nothing to do."""


def test_hint_names_the_from_option_if_a_resync_source_is_required() -> None:
    for refusal in (Refusal.SUSPENDED_BY_ERROR, Refusal.BOTH_WRITTEN):
        assert refusal_hint("resync", refusal, P_VOL) == refusal_hint("split", refusal, P_VOL) == f"; run {RESYNC}"
    assert "the P-VOL's array" in refusal_hint("resync", Refusal.IS_S_VOL, S_VOL)
    assert refusal_hint("resync", None, P_VOL) == ""
    assert all(refusal_hint("resync", refusal, P_VOL) for refusal in Refusal)
    assert "pairvol pair swap quorum0 --to SITE" in refusal_hint("resync", Refusal.MIRRORING, P_VOL)


def test_verify_of_a_suspended_pair_advises_no_forced_resync() -> None:
    assert "--force" not in refusal_hint("verify", Refusal.SUSPENDED_BY_ERROR, DISCONNECTED)


@pytest.mark.parametrize("verb", ["resync", "split"])
def test_resync_hint_mentions_that_the_link_is_down(verb: str) -> None:
    """While the link is down, a resync with --from would also be rejected."""
    advice = ", once array 30096 is reachable: the link to it is down"
    hint = refusal_hint(verb, Refusal.SUSPENDED_BY_ERROR, DISCONNECTED)
    assert RESYNC in hint and hint.endswith(advice)
    known = replace(DISCONNECTED, flags=DISCONNECTED.flags | StatusFlag.S_VOL_INCONSISTENT)
    assert refusal_hint(verb, Refusal.SUSPENDED_BY_ERROR, known).endswith(advice)
    assert advice not in refusal_hint(verb, Refusal.SUSPENDED_BY_ERROR, replace(DISCONNECTED, flags=LINKED))


INTERRUPTED_COPY = replace(P_VOL, state=PairState.PSUE, flags=P_VOL.flags | StatusFlag.P_VOL_INCONSISTENT)


def test_hint_names_the_complete_replica_after_an_interrupted_copy() -> None:
    for refusal in (Refusal.INCONSISTENT, Refusal.SUSPENDED_BY_ERROR):
        hint = refusal_hint("resync", refusal, INTERRUPTED_COPY)
        assert hint == ONLY_S_VOL
    assert "specify the resync source" not in Refusal.INCONSISTENT.text
    assert suggested_commands(INTERRUPTED_COPY) == EITHER[1:]


@pytest.mark.parametrize(
    ("status", "flag", "side", "serial"),
    [
        (P_VOL, StatusFlag.QUARANTINED, "s", "30095"),
        (P_VOL, StatusFlag.PEER_QUARANTINED, "p", "30096"),
        (S_VOL, StatusFlag.QUARANTINED, "p", "30096"),
        (S_VOL, StatusFlag.PEER_QUARANTINED, "s", "30095"),
    ],
)
def test_rolled_back_replica_is_reported_with_the_resync_command(
    status: PairStatus, flag: StatusFlag, side: str, serial: str
) -> None:
    unit = PairUnit(1, replace(status, flags=status.flags | flag))
    assert f"rolled back: array {serial} has an earlier state" in health_text(unit.status)
    assert suggested_commands(unit.status) == [EITHER["ps".index(side)]]
    assert as_json(unit)["good_side"] == side


@pytest.mark.parametrize("verb", ["create", "split", "resync", "delete", "takeover", "verify"])
@pytest.mark.parametrize("refusal", [each for each in Refusal if each not in REFUSALS_WITHOUT_HINT])
def test_every_other_refusal_has_a_well_formed_hint(refusal: Refusal, verb: str) -> None:
    hint = refusal_hint(verb, refusal, P_VOL)
    assert hint and "{" not in hint and not hint.endswith(".")


def test_takeover_in_psue_explains_how_to_specify_the_resync_source() -> None:
    with pytest.raises(TakeoverImpossible) as error:
        plan_takeover(replace(P_VOL, state=PairState.PSUE), force=False)
    assert str(error.value).endswith(f"a resync needs a source; run {RESYNC}")


def test_status_reported_by_the_peer_overrides_the_inferred_status() -> None:
    _, _, right = rows(PairUnit(1, P_VOL, replace(S_VOL, state=PairState.PSUE)))
    assert "PSUE" in right


def test_unpaired_volume_is_shown_as_smpl_on_both_arrays() -> None:
    _, left, right = rows(PairUnit(1, UNPAIRED))
    assert "10.SMPL" in left and "11.SMPL" in right


def test_empty_table_prints_that_no_pairs_are_configured() -> None:
    assert format_pair_table([]) == "no pairs are configured at this array\n"


def test_owner_line_shows_the_quorum_owner_or_the_arbiter() -> None:
    owned = replace(P_VOL, owner=OWNER, owner_serial="30096")
    assert format_owners([PairUnit(1, P_VOL)]) == "quorum0: epoch 4, no owner\n"
    assert (
        format_owners([PairUnit(1, owned)]) == f"quorum0: epoch 4, owner {OWNER.initiator_port_name} at array 30096\n"
    )
    assert format_owners([PairUnit(1, replace(P_VOL, flags=StatusFlag.CONFIGURED))]) == ""
    active_active = replace(P_VOL, flags=StatusFlag.CONFIGURED, arbiter=Arbiter.WITNESS)
    assert "failover-ready" not in format_owners(
        [PairUnit(1, replace(active_active, protection=Protection.DISK_FAULT))]
    )
    shared = format_owners([PairUnit(1, replace(active_active, protection=Protection.PROTECTED))])
    assert (
        shared
        == "quorum0: failover-ready: after a link loss, the array that wins the tiebreak at the witness continues\n"
    )


def test_json_output_contains_pair_owner_and_peer() -> None:
    unit = PairUnit(1, replace(P_VOL, owner=OWNER, owner_serial="30095"), S_VOL)
    data = json.loads(json.dumps(as_json(unit)))
    assert (data["pair"], data["role"], data["state"], data["epoch"], data["fence"]) == (
        "quorum0", "P-VOL", "PSUS", 4, "data",
    )  # fmt: skip
    assert data["owner"] == {
        "initiator_name": OWNER.initiator_name, "isid": "800000000001", "target_port": 1, "serial": "30095",
    }  # fmt: skip
    assert data["peer"]["role"] == "S-VOL"


def test_name_selects_a_pair_or_a_group() -> None:
    units = [
        PairUnit(lun, replace(P_VOL, pair_name=f"p{lun}", volume_name=f"v{lun}", group_name="g")) for lun in (0, 1)
    ]
    assert select_by_name(units, "p1") == [units[1]]
    assert select_by_name(units, "v0") == [units[0]]
    assert select_by_name(units, "g") == units
    with pytest.raises(UserError, match="v0, v1"):
        select_by_name(units, "other")


def test_group_that_is_named_after_its_pair_is_selected_whole_and_advice_selects_the_pair() -> None:
    statuses = [replace(P_VOL, pair_name=name, group_name="db") for name in ("db", "log")]
    assert mark_shared_names(statuses[:1])[0].selector == ("db",)
    units = [PairUnit(lun, status) for lun, status in enumerate(mark_shared_names(statuses))]
    assert select_by_name(units, "db") == units
    assert select_by_name(units, "db", is_single=True) == units[:1]
    assert refusal_hint("split", Refusal.ALREADY_SUSPENDED, units[0].status).endswith("pairvol pair resync db --single")
    assert refusal_hint("split", Refusal.ALREADY_SUSPENDED, units[0].status, "db").endswith("pairvol pair resync db")


def test_state_names_are_parsed_and_unknown_ones_rejected() -> None:
    assert parse_state("pair") is PairState.PAIR
    assert parse_state("SSUS") is PairState.PSUS
    with pytest.raises(UserError, match="SMPL, COPY, PAIR"):
        parse_state("paired")


@pytest.mark.parametrize(
    ("refusal", "number"),
    [
        (Refusal.MIRRORING, 228),
        (Refusal.NOT_PAIRED, 228),
        (Refusal.EPOCH_CHANGED, 228),
        (Refusal.PEER_UNREACHABLE, 221),
        (Refusal.BUSY, 221),
        (None, 221),
    ],
)
def test_refusal_maps_to_its_cci_exit_code(refusal: Refusal | None, number: int) -> None:
    assert refusal_exit_code(refusal) == number


@pytest.mark.parametrize(
    ("arguments", "command"),
    [
        ("paircreate p", PairControlOut(PairOut.CREATE)),
        (
            "paircreate p --remote-p-vol --fence status --no-copy",
            PairControlOut(PairOut.CREATE, PairOption.REMOTE_P_VOL | PairOption.NO_COPY, FenceLevel.STATUS),
        ),
        ("pairsplit p", PairControlOut(PairOut.SPLIT)),
        ("pairsplit p -rw", PairControlOut(PairOut.SPLIT, PairOption.S_VOL_WRITABLE)),
        ("pairresync p", PairControlOut(PairOut.RESYNC)),
        ("pairresync p --swap", PairControlOut(PairOut.SWAP_RESYNC)),
        ("pairresync p --good p", PairControlOut(PairOut.RESYNC, PairOption.GOOD_P_VOL)),
        ("pairresync p --swap --good s", PairControlOut(PairOut.SWAP_RESYNC, PairOption.GOOD_S_VOL)),
        ("pairsplit -S p", PairControlOut(PairOut.DELETE)),
        ("pairsplit -S p --force", PairControlOut(PairOut.DELETE, PairOption.FORCE)),
        (
            "paircreate -g g -vr -f data -nocopy",
            PairControlOut(PairOut.CREATE, PairOption.REMOTE_P_VOL | PairOption.NO_COPY, FenceLevel.DATA),
        ),
        ("paircreate -g g -vl", PairControlOut(PairOut.CREATE)),
        ("pairsplit -g g -r", PairControlOut(PairOut.SPLIT)),
        ("pairsplit -g g -d p -rw", PairControlOut(PairOut.SPLIT, PairOption.S_VOL_WRITABLE)),
        ("pairsplit -g g -S", PairControlOut(PairOut.DELETE)),
        ("pairresync -g g", PairControlOut(PairOut.RESYNC)),
        ("pairresync -g g -swaps", PairControlOut(PairOut.SWAP_RESYNC)),
        ("pairresync -g g -swapp --peer iscsi://b", PairControlOut(PairOut.SWAP_RESYNC)),
    ],
)
def test_command_line_builds_the_pair_control_command(arguments: str, command: PairControlOut) -> None:
    assert build_pair_command(parse_arguments(["cci", *arguments.split()])) == command


@pytest.mark.parametrize("role", [PairRole.P_VOL, PairRole.S_VOL])
def test_isolated_array_refuses_even_a_forced_takeover(role: PairRole) -> None:
    status = replace(P_VOL, role=role, state=PairState.PSUE, flags=StatusFlag.NONE, is_isolated=True)
    with pytest.raises(TakeoverImpossible, match="cannot write to its state directory; free space"):
        plan_takeover(status, force=True)


@pytest.mark.parametrize(
    ("arguments", "array", "timeout"),
    [
        ("status", "iscsi://127.0.0.1:3260", 10.0),
        ("-a iscsi://b --timeout-seconds 2 status", "iscsi://b", 2.0),
        ("status -a iscsi://b --timeout-seconds 2", "iscsi://b", 2.0),
        ("--timeout-seconds 2 cci paircreate p --array iscsi://b", "iscsi://b", 2.0),
        ("pair -a iscsi://b wait p in-sync --timeout 1", "iscsi://b", 10.0),
        ("-a iscsi://a status -a iscsi://b", "iscsi://b", 10.0),
    ],
)
def test_global_options_are_accepted_before_or_after_the_verb(arguments: str, array: str, timeout: float) -> None:
    given = parse_arguments(arguments.split())
    assert (select_array(given), given.timeout_seconds) == (array, timeout)


@pytest.mark.parametrize(
    ("verb", "reached"),
    [
        (PairOut.CREATE, set()),
        (PairOut.SWAP_RESYNC, {PairState.COPY, PairState.PAIR}),
        (PairOut.SPLIT, {PairState.PSUS}),
        (PairOut.DELETE, {PairState.SMPL}),
    ],
)
def test_target_states_depend_on_the_verb(verb: PairOut, reached: set[PairState]) -> None:
    assert {s for s in PairState if is_in_target_state(PairControlOut(verb), replace(P_VOL, state=s))} == reached


def test_program_name_can_select_the_verb() -> None:
    assert parse_arguments(["-g", "g", "-S"], "/usr/bin/pairsplit").verb == "cci pairsplit"
    assert parse_arguments(["cci", "pairvolchk", "p", "-ss"], "pairvol").with_state
    assert parse_arguments(["p"], "horctakeover").verb == "cci horctakeover"
    assert parse_arguments(["status"], "/opt/pairvol.py").verb == "status"


def test_g_and_d_options_select_a_group_or_a_pair() -> None:
    units = [PairUnit(lun, replace(P_VOL, pair_name=f"p{lun}", group_name="g" if lun else "")) for lun in (0, 1, 2)]
    assert select_group(units, "g", None) == units[1:]
    assert select_group(units, "g", "p1") == [units[1]]
    assert select_group(units, None, "p0") == [units[0]]
    with pytest.raises(UserError, match=r"no group h pair p1 .*-/p0, g/p1, g/p2"):
        select_group(units, "h", "p1")


@pytest.mark.parametrize(
    ("roles_and_states", "plain", "with_state"),
    [
        ([(PairRole.SMPL, PairState.SMPL)], 1, 11),
        ([(PairRole.P_VOL, PairState.COPY)], 2, 22),
        ([(PairRole.P_VOL, PairState.PAIR)], 2, 23),
        ([(PairRole.P_VOL, PairState.PSUS)], 2, 24),
        ([(PairRole.P_VOL, PairState.PSUE)], 2, 25),
        ([(PairRole.S_VOL, PairState.COPY)], 3, 32),
        ([(PairRole.S_VOL, PairState.PAIR)], 3, 33),
        ([(PairRole.S_VOL, PairState.PSUS)], 3, 34),
        ([(PairRole.S_VOL, PairState.PSUE)], 3, 35),
        ([(PairRole.P_VOL, PairState.PAIR), (PairRole.P_VOL, PairState.PSUE)], 2, 26),
        ([(PairRole.S_VOL, PairState.PAIR), (PairRole.S_VOL, PairState.COPY)], 3, 36),
        ([(PairRole.S_VOL, PairState.PAIR), (PairRole.P_VOL, PairState.PAIR)], 236, 236),
    ],
)
def test_volchk_exit_code_encodes_role_and_state(
    roles_and_states: list[tuple[PairRole, PairState]], plain: int, with_state: int
) -> None:
    statuses = [replace(P_VOL, role=role, state=state) for role, state in roles_and_states]
    assert volchk_exit_code(statuses, with_state=False) == plain
    assert volchk_exit_code(statuses, with_state=True) == with_state


@pytest.mark.parametrize(
    ("status", "force", "method", "result"),
    [
        (P_VOL, False, TakeoverMethod.NONE, 0),
        (replace(DISCONNECTED, fence=FenceLevel.NEVER), False, TakeoverMethod.NONE, 0),
        (S_VOL, False, TakeoverMethod.SWAP, 1),
        (replace(S_VOL, state=PairState.PAIR), False, TakeoverMethod.SWAP, 1),
        (replace(DISCONNECTED, role=PairRole.S_VOL), True, TakeoverMethod.FORCE, 2),
        (DISCONNECTED, True, TakeoverMethod.FORCE, 4),
    ],
)
def test_takeover_method_follows_role_state_and_link(
    status: PairStatus, force: bool, method: TakeoverMethod, result: int
) -> None:
    assert plan_takeover(status, force=force) == TakeoverPlan(method, TakeoverResult(result))


@pytest.mark.parametrize("service", [HostService.NONE, HostService.READ_ONLY])
def test_takeover_is_not_reported_as_needless_while_a_change_in_doubt_blocks_writes(service: HostService) -> None:
    blocked = replace(DISCONNECTED, fence=FenceLevel.NEVER, flags=StatusFlag.IN_DOUBT, host_service=service)
    assert plan_takeover(blocked, force=True).method is TakeoverMethod.FORCE

    connected = replace(blocked, flags=StatusFlag.IN_DOUBT | StatusFlag.LINK_UP)
    with pytest.raises(TakeoverImpossible, match="is in doubt; retry when"):
        plan_takeover(connected, force=True)

    serving = replace(connected, host_service=HostService.READ_WRITE)
    assert plan_takeover(serving, force=False).method is TakeoverMethod.NONE


@pytest.mark.parametrize(
    ("status", "force", "number"),
    [
        (UNPAIRED, True, 228),
        (DISCONNECTED, False, 228),
        (replace(P_VOL, state=PairState.PSUE), True, 228),
        (replace(DISCONNECTED, role=PairRole.S_VOL), False, 225),
        (replace(S_VOL, state=PairState.COPY), True, 225),
        (replace(S_VOL, state=PairState.PSUE), True, 225),
        (replace(S_VOL, state=PairState.PAIR, owner=OWNER, owner_serial="30095"), True, 228),
    ],
)
def test_impossible_takeover_raises_with_its_exit_code(status: PairStatus, force: bool, number: int) -> None:
    with pytest.raises(TakeoverImpossible) as error:
        plan_takeover(status, force=force)
    assert error.value.exit_code == number
    assert "this site" not in str(error.value), "pair swap --to plans with the status of the other site"


def test_takeover_refusal_maps_to_its_cci_exit_code() -> None:
    assert takeover_exit_code(Refusal.BOTH_WRITTEN) == 223
    assert takeover_exit_code(Refusal.STALE) == 225
    assert takeover_exit_code(Refusal.PEER_REACHABLE) == 228
    assert takeover_exit_code(Refusal.NO_VOTE) == takeover_exit_code(None) == 221


def test_only_successful_takeovers_print_an_outcome() -> None:
    assert format_takeover_outcomes({"a": TakeoverResult.SWAP, "b": TakeoverResult.SVOL_SSUS, "c": 225}) == (
        "a: takeover succeeded: the local replica is now the P-VOL (exit status 1: swap takeover)\n"
    )


RESYNC = (
    "pairvol pair resync qgrp --from 30095 (keep the data of array 30095) or"
    " pairvol pair resync qgrp --from 30096 (keep the data of array 30096)"
)
ONLY_S_VOL = "; only array 30096 is a valid source; run pairvol pair resync qgrp --from 30096"
EITHER = ["pairvol pair resync quorum0 --from 30095", "pairvol pair resync quorum0 --from 30096"]
EITHER_INCOMPLETE = [f"{command} --incomplete" for command in EITHER]


def test_split_brain_is_reported_with_the_data_that_each_command_keeps() -> None:
    superseded = replace(S_VOL, flags=S_VOL.flags | StatusFlag.SUPERSEDED | StatusFlag.SPLIT_BRAIN)
    assert health_text(superseded).splitlines()[1:] == [
        "  quorum    SPLIT BRAIN: each replica has data that the other lacks; stop the hosts, then choose the data to"
        " keep: the other site's writes are discarded (see recovery.md#split-brain)",
        "  To keep the data of array 30095: pairvol pair resync quorum0 --from 30095",
        "  To keep the data of array 30096: pairvol pair resync quorum0 --from 30096",
        "  Quorum disk quorum: split brain, no owner",
    ]
    assert as_json(PairUnit(1, superseded))["split_brain"] is True


@pytest.mark.parametrize(
    ("flag", "serial", "source"), [(StatusFlag.DISK_FAILED, "30096", "p"), (StatusFlag.PEER_DISK_FAILED, "30095", "s")]
)
def test_failed_disk_is_reported_with_the_repairs(flag: StatusFlag, serial: str, source: str) -> None:
    lost = replace(S_VOL, flags=S_VOL.flags | flag)
    assert f"disk failed: the replica at array {serial} has lost writes" in health_text(lost)
    assert suggested_commands(lost) == [
        EITHER["ps".index(source)],
        f"pairvol volume move quorum --site {serial}",
    ]
    assert as_json(PairUnit(1, lost))["disk_failed"] is (flag is StatusFlag.DISK_FAILED)


@pytest.mark.parametrize(
    ("flags", "commands"),
    [
        (StatusFlag.DISK_FAILED | StatusFlag.P_VOL_INCONSISTENT, EITHER[1:]),
        (StatusFlag.DISK_FAILED | StatusFlag.S_VOL_INCONSISTENT, EITHER_INCOMPLETE[:1]),
        (StatusFlag.PEER_DISK_FAILED | StatusFlag.QUARANTINED, EITHER_INCOMPLETE),
        (StatusFlag.DISK_FAILED | StatusFlag.PEER_DISK_FAILED, EITHER_INCOMPLETE),
        (StatusFlag.DISK_FAILED | StatusFlag.QUARANTINED, EITHER[1:]),
    ],
)
def test_findings_for_combined_faults_agree_on_the_resync_source(flags: StatusFlag, commands: list[str]) -> None:
    suggested = suggested_commands(replace(P_VOL, state=PairState.PSUE, flags=P_VOL.flags | flags))
    assert [command for command in suggested if "resync" in command] == commands
    assert any("volume move" in command for command in suggested) is ("--incomplete" not in commands[0])


def test_hint_names_a_valid_source_after_a_disk_failure() -> None:
    lost = replace(P_VOL, state=PairState.PSUE, flags=P_VOL.flags | StatusFlag.DISK_FAILED)
    assert refusal_hint("resync", Refusal.STALE, lost) == ONLY_S_VOL
    incomplete = replace(lost, flags=lost.flags | StatusFlag.S_VOL_INCONSISTENT)
    command = "pairvol pair resync qgrp --from 30095 --incomplete"
    for refusal in (Refusal.STALE, Refusal.INCONSISTENT):
        assert refusal_hint("resync", refusal, incomplete).startswith(f"; run {command}")


def test_hint_after_two_forced_takeovers_is_to_recreate_the_pair() -> None:
    partitioned = replace(
        DISCONNECTED, flags=StatusFlag.CONFIGURED | StatusFlag.PEER_SUPERSEDED | StatusFlag.SPLIT_BRAIN
    )
    recreate = "pairvol cci pairsplit -S qgrp --force --advice ID && pairvol cci paircreate qgrp --overwrite"
    assert suggested_commands(partitioned)[:3] == [*EITHER, recreate]
    assert "Once array 30096 is connected, to keep the data of array 30095" in health_text(partitioned)
    superseded = replace(S_VOL, flags=StatusFlag.CONFIGURED | StatusFlag.SUPERSEDED | StatusFlag.SPLIT_BRAIN)
    assert recreate not in suggested_commands(superseded)


def test_help_explains_both_effects_of_a_forced_delete(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["cci", "pairsplit", "--help"])
    help_text = " ".join(capsys.readouterr().out.split())
    assert "delete even if the pair has an owner or registered hosts" in help_text
    assert "if the peer is unreachable, delete the pair on this array only" in help_text


RUNNING = replace(
    P_VOL, state=PairState.PAIR, copy_rate=20 << 20, bytes_per_second=1 << 20, verify=VerifyState.RUNNING,
    verified_bytes=4 << 20, verify_differing_bytes=1 << 16,
)  # fmt: skip
VERIFIED = replace(
    RUNNING, bytes_per_second=0, verify=VerifyState.ENDED, verified_bytes=15 << 20, verify_busy_bytes=1 << 20
)


def test_copy_and_verify_progress_is_shown() -> None:
    units = [PairUnit(1, status) for status in (RUNNING, VERIFIED, P_VOL)]
    assert format_copy_details(units).splitlines() == [
        "quorum0: copy_rate 20.0 MiB/s; verify running: 25 % compared, 64.0 KiB in regions that differ",
        "quorum0: copy_rate 20.0 MiB/s; verify ended: 93 % compared, 64.0 KiB in regions that differ, 1.0 MiB busy",
    ]
    copy = replace(P_VOL, state=PairState.COPY, differing_bytes=8 << 20, bytes_per_second=2 << 20)
    assert format_copy_details([PairUnit(1, copy)]) == "quorum0: 8.0 MiB to copy\n"
    assert list(map(format_progress, list_progress([copy, RUNNING, VERIFIED]))) == [
        "copying quorum: 50%, 8.0 MiB of 16.0 MiB, 2.0 MiB/s, about 4 s",
        "verifying quorum: 25%, 4.0 MiB of 16.0 MiB, 1.0 MiB/s, about 12 s",
    ]
    assert [is_copying_or_verifying([unit]) for unit in units] == [True, False, False]


def test_copy_and_verify_progress_is_in_the_json_output() -> None:
    pair = as_json(PairUnit(1, RUNNING))
    assert (pair["copy_rate"], pair["bytes_per_second"], pair["seconds_left"]) == (20 << 20, 1 << 20, 12)
    assert pair["verify"] == {
        "state": "running", "compared_bytes": 4 << 20, "differing_bytes": 1 << 16, "busy_bytes": 0,
    }  # fmt: skip
    plain = as_json(PairUnit(1, P_VOL))
    assert plain["copy_rate"] is plain["seconds_left"] is plain["verify"] is None


def test_verify_result_maps_to_exit_code_and_message() -> None:
    equal = replace(VERIFIED, verified_bytes=16 << 20, verify_differing_bytes=0, verify_busy_bytes=0)
    assert summarize_verify(equal).is_equal
    assert format_verify(summarize_verify(equal)) == "quorum: 16.0 MiB compared, equal"
    differing = summarize_verify(VERIFIED)
    assert not differing.is_equal
    assert "64.0 KiB in regions that differ, 1.0 MiB skipped (being written)" in format_verify(differing)
    for state in (VerifyState.ABORTED, VerifyState.NONE):  # NONE: the array restarted during the verify
        aborted = summarize_verify(replace(equal, verify=state))
        assert not aborted.is_equal and "verify aborted" in format_verify(aborted)


def test_every_flag_has_help() -> None:
    for command in load_commands():
        command.declare(parser := argparse.ArgumentParser())
        assert all(action.help for action in parser._actions), command.name


@pytest.mark.parametrize("verb", ["paircreate", "pairsplit", "pairresync"])
def test_help_of_a_cci_change_lists_its_exit_statuses(verb: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exited:
        main(["cci", verb, "--help"])
    assert exited.value.code == 0
    text = capsys.readouterr().out
    assert "  221  the array rejected the command (EX_CMDRJE)\n" in text
    assert "  228  the pair's state does not allow the command (EX_INVSTP)\n" in text


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["-a", "127.0.0.1:3260", "status"], "--array 127.0.0.1:3260: no such directory; expected iscsi://"),
        (["-a", "127.0.0.1", "status"], "needs the profile that pairvol token add prints"),
        (["-a", "iscsi://127.0.0.1:x", "status"], "the port must be a number"),
        (["-a", "iscsi://127.0.0.1:1", "status"], "cannot connect to 127.0.0.1:1"),
        (["-a", "iscsi://127.0.0.1:1", "pair", "wait", "p", "PAIRED"], "STATE: invalid choice: 'PAIRED'"),
        (["cci", "pairsplit"], "split: select the pairs with either NAME, or -g GROUP"),
        (["cci", "pairsplit", "p", "-g", "g"], "split: select the pairs with either NAME, or -g GROUP"),
        (["cci", "pairresync", "p", "-swapp"], "--peer must name the S-VOL's array"),
        (["cci", "pairsplit", "p", "--force"], "split: --force requires -S"),
        (["cci", "pairsplit", "-g", "g", "-r", "--force"], "split: --force requires -S"),
        (["cci", "pairresync", "p", "-swaps", "--force"], "resync: with a swap, --force requires --good"),
        (
            ["cci", "horctakeover", "p", "--force", "--owner", "iqn.x,i,0x800000000001,t,0x10000"],
            "or IQN,i,0xISID,t,",
        ),
        (
            ["cci", "horctakeover", "p", "--force", "--owner", "iqn.x,i,0x800000000001,t,0x0"],
            "the portal group tag must be 1 or greater",
        ),
        (["cci", "pairvolchk"], "volchk: select the pairs with either NAME, or -g GROUP"),
        (["-a", "iscsi://127.0.0.1:1", "cci", "pairvolchk", "p"], "cannot connect to 127.0.0.1:1"),
        (["cci", "pairevtwait", "p", "-s", "PAIRED"], "STATE PAIRED"),
        (
            ["cci", "horctakeover", "p", "--force", "--yes-i-know", "q"],
            "is not confirmed: 'q' is not p; nothing was changed",
        ),
        (["cci", "horctakeover", "p", "--yes-i-know", "p"], "require --force"),
        (["cci", "horctakeover", "p", "--owner", "iqn.x,i,0x8"], "expected IQN"),
        (["pair", "throttle", "p", "20MBit"], "RATE: '20MBit' is not a size"),
        (["pair", "throttle", "p", "1KiB"], "RATE: 1KiB per second is too slow (use at least 64KiB, or unlimited)"),
    ],
)
def test_user_errors_are_one_line(arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]) -> None:
    exit_code_is_result = {"pairvolchk", "pairevtwait", "horctakeover"} & set(arguments)
    assert main(arguments) == (242 if exit_code_is_result else 3 if "cannot connect" in message else 2)
    error = capsys.readouterr().err
    assert error.startswith("pairvol: ") and message in error and error.count("\n") == 1


@pytest.mark.parametrize(
    "arguments",
    [
        "cci pairvolchk p --bogus",
        "--bogus=1 cci pairvolchk p",
        "cci pairevtwait p",
        "cci horctakeover p --timeout-seconds x",
    ],
)
def test_usage_error_exits_242_if_the_exit_code_is_a_result(arguments: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(arguments.split()) == 242
    assert re.fullmatch(r"pairvol: .* \(usage: .*; see pairvol cci \w+ --help\)\n", capsys.readouterr().err)


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        ("cci pairevtwait p -s PAIR -t nan", 242),
        ("cci pairevtwait p -s PAIR -t -1", 242),
        ("pair wait p --timeout inf", 2),
        ("status p --watch --interval -5", 2),
        ("status p --watch --interval nan", 2),
        ("cci pairdisplay --timeout-seconds -3", 2),
        ("--timeout-seconds nan cci horctakeover p", 242),
    ],
)
def test_negative_or_non_finite_duration_is_rejected(
    arguments: str, status: int, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(arguments.split()) == status
    assert (
        "is not a number of seconds, 0 or more; give one without a unit, such as 30 (usage: " in capsys.readouterr().err
    )


@pytest.mark.parametrize(("tag", "port"), [("", 1), (",t,0x2", 2), (",t,0x00fF", 255)])
def test_owner_option_accepts_a_portal_group_tag(tag: str, port: int) -> None:
    assert parse_owner("iqn.x,i,0x800000000001" + tag) == ITNexus("iqn.x", bytes.fromhex("800000000001"), port)


def test_owner_option_accepts_a_bare_initiator_name() -> None:
    assert parse_owner("iqn.x") == ITNexus("iqn.x", bytes(6))


def test_forced_takeover_prompts_for_confirmation(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = ["-a", "iscsi://127.0.0.1:1", "cci", "horctakeover", "-g", "g", "--force"]
    for typed, outcome in (("no\n", "is not confirmed"), ("", "is not confirmed"), ("g\n", "cannot connect")):
        monkeypatch.setattr("sys.stdin", io.StringIO(typed))
        assert main(arguments) == 242
        assert outcome in capsys.readouterr().err


def test_closed_connection_error_names_the_array(capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = "{}:{}".format(*server.getsockname())
        hang_up = threading.Thread(target=lambda: server.accept()[0].close())
        hang_up.start()
        assert main(["-a", f"iscsi://{address}", "status"]) == 3
        hang_up.join()
    error = capsys.readouterr().err
    assert error.startswith(f"pairvol: {address}: the ") and error.count(address) == error.count("\n") == 1


def test_every_command_that_changes_something_has_a_dry_run() -> None:
    lacking = set()
    for command in load_commands():
        command.declare(parser := argparse.ArgumentParser())
        if isinstance(command, ConnectedCommand) and "--dry-run" not in parser._option_string_actions:
            lacking.add(command.name)
    assert lacking == {
        "health", "status", "events", "pair wait", "config show",
        *(f"{noun} list" for noun in ("volume", "host", "snapshot", "backup", "site", "job")),
        *(f"cci pair{verb}" for verb in ("display", "volchk", "curchk", "evtwait")),
    }  # fmt: skip
