"""Compatibility with Hitachi CCI: the command lines that operators type and the columns that their scripts parse."""

from dataclasses import replace

import pytest

from storage_model.pair.states import FenceLevel, PairRole, PairState
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from target.cli.arguments import parse_arguments
from target.command_framework.connection import select_array
from target.management.pair_control.cci import check_currency, format_cli_table
from target.management.pair_control.display import PairUnit

OWN = PairStatus(
    PairRole.P_VOL, PairState.PSUS, FenceLevel.NEVER, StatusFlag.LINK_UP | StatusFlag.CONFIGURED, 97, 2, 70, 71,
    1 << 20, 1 << 30, "30095", "30096", "", None, "data0", "dgrp0", "data-70",
)  # fmt: skip


@pytest.mark.parametrize(
    "line",
    [
        "pairdisplay -g dgrp0 -fcx -CLI -IH0",
        "pairdisplay -g dgrp0 -d data0 -fxce -l -ITC5901",
        "pairdisplay -g dgrp0 -I100",
        "paircreate -g dgrp0 -f never -vl -c 15 -IH0",
        "pairresync -g dgrp0 -c 3 -I0",
        "pairsplit -g dgrp0 -rw -IH1",
        "pairevtwait -g dgrp0 -s psus -t 30 -IH1",
        "pairvolchk -g dgrp0 -ss -IM321",
        "paircurchk -g dgrp0 -IH1",
        "horctakeover -g dgrp0 -IH1",
    ],
)
def test_common_cci_command_line_is_accepted(line: str) -> None:
    program, *arguments = line.split()
    assert parse_arguments(arguments, program).group == "dgrp0"


def test_cci_instance_number_selects_the_array(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PAIRVOL_ARRAY_0", "iscsi://192.0.2.1")
    monkeypatch.setenv("PAIRVOL_ARRAY", "iscsi://192.0.2.9")
    assert select_array(parse_arguments(["-IH0"], "pairdisplay")) == "iscsi://192.0.2.1"
    assert select_array(parse_arguments([], "pairdisplay")) == "iscsi://192.0.2.9"
    monkeypatch.setenv("HORCMINST", "0")
    assert select_array(parse_arguments([], "pairdisplay")) == "iscsi://192.0.2.1"
    assert select_array(parse_arguments(["-a", "iscsi://192.0.2.7"], "pairdisplay")) == "iscsi://192.0.2.7"


def test_cli_table_has_space_separated_cci_columns() -> None:
    head, own, other = format_cli_table([PairUnit(1, OWN)], "cx", local=False).splitlines()
    assert head.split() == "Group PairVol L/R Port# TID LU Seq# LDEV# P/S Status Fence % P-LDEV# M".split()
    assert own.split() == "dgrp0 data0 L CL1-A-1 0 1 30095 46 P-VOL PSUS NEVER 97 47 -".split()
    assert other.split() == "dgrp0 data0 R CL1-A-1 0 1 30096 47 S-VOL SSUS NEVER - 46 -".split()
    _, own = format_cli_table([PairUnit(1, OWN)], "", local=True).splitlines()
    assert own.split() == "dgrp0 data0 L CL1-A-1 0 1 30095 70 P-VOL PSUS NEVER 71 -".split()


@pytest.mark.parametrize(
    ("role", "state", "fence", "flags", "number"),
    [
        (PairRole.P_VOL, PairState.PAIR, FenceLevel.DATA, StatusFlag.NONE, 225),
        (PairRole.SMPL, PairState.SMPL, FenceLevel.DATA, StatusFlag.NONE, 225),
        (PairRole.S_VOL, PairState.COPY, FenceLevel.DATA, StatusFlag.NONE, 225),
        (PairRole.S_VOL, PairState.PAIR, FenceLevel.NEVER, StatusFlag.NONE, 0),
        (PairRole.S_VOL, PairState.PSUS, FenceLevel.DATA, StatusFlag.NONE, 225),
        (PairRole.S_VOL, PairState.PSUE, FenceLevel.DATA, StatusFlag.NONE, 0),
        (PairRole.S_VOL, PairState.PSUE, FenceLevel.DATA, StatusFlag.STALE, 225),
        (PairRole.S_VOL, PairState.PSUE, FenceLevel.NEVER, StatusFlag.NONE, 225),
    ],
)
def test_currency_check_passes_only_for_a_current_s_vol(
    role: PairRole, state: PairState, fence: FenceLevel, flags: StatusFlag, number: int
) -> None:
    assert check_currency(replace(OWN, role=role, state=state, fence=fence, flags=flags))[0] == number
