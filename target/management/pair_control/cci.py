"""Compatibility with Hitachi's Command Control Interface (CCI): its options, ``pairdisplay -CLI`` and ``paircurchk``.

The source is the CCI command reference from Hitachi and HP.
"""

import re
from collections.abc import Sequence

from storage_model.pair.states import FenceLevel, PairRole, PairState
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from target.management.pair_control.display import PairUnit, format_percent, state_label
from target.management.pair_control.exit_codes import EX_VOLCUR, OK

_INSTANCE_OPTION = re.compile(r"-I(?:H|M|TC|SI)?([0-9]*)")
_FORMAT_OPTION = re.compile(r"-f[cdemx]+")
_COPY_PACE_VALUE = re.compile(r"1[0-5]|[1-9]")


def translate_cci_options(arguments: Sequence[str], name: str) -> list[str]:
    """Rewrite the options of the CCI command ``name`` that argparse cannot parse, such as ``-IH0`` and ``-fcx``.

    CCI's copy pace (``-c 15``) is dropped. pairvol throttles by rate, set with ``copy_rate`` or ``pair throttle``.
    """
    words = []
    for argument in arguments:
        instance = _INSTANCE_OPTION.fullmatch(argument)
        words.append(f"--instance={instance[1]}" if instance else argument)

    if name == "pairdisplay":
        columns = "".join(word[2:] for word in words if _FORMAT_OPTION.fullmatch(word))
        return [f"--columns={columns}" if _FORMAT_OPTION.fullmatch(word) else word for word in words]
    if name in ("paircreate", "pairresync"):
        for index, word in enumerate(words[:-1]):
            if word == "-c" and _COPY_PACE_VALUE.fullmatch(words[index + 1]):
                return words[:index] + words[index + 2 :]
    return words


_COLUMNS = "Group PairVol L/R Port# TID LU Seq# LDEV# P/S Status Fence % P-LDEV# M".split()
_PERCENT_COLUMN = _COLUMNS.index("%")


def format_cli_table(units: Sequence[PairUnit], options: str, *, local: bool) -> str:
    """Return the table of ``pairdisplay -CLI``: one line for each replica, with space-separated columns.

    If ``options`` contains ``c``, the table has a percentage column. If it contains ``x``, LDEV numbers are
    hexadecimal. If ``local`` is true, the lines for the peer's replicas are omitted.
    """
    ldev_format = "{:x}" if "x" in options else "{}"
    rows = [_COLUMNS]
    for unit in units:
        rows.append(_row(unit.status, "L", unit.lun, ldev_format))
        if local:
            continue
        if unit.peer is None:
            rows.append(_implied_peer_row(unit.status, unit.lun, ldev_format))
        else:
            rows.append(_row(unit.peer, "R", unit.lun, ldev_format))

    if "c" not in options:
        rows = [row[:_PERCENT_COLUMN] + row[_PERCENT_COLUMN + 1 :] for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "".join(" ".join(map(str.ljust, row, widths, strict=True)).rstrip() + "\n" for row in rows)


def _row(status: PairStatus, side: str, lun: int, ldev_format: str) -> list[str]:
    own = ldev_format.format(status.ldev)
    address = ["CL1-A-1", "0", str(lun), status.serial]
    row = [status.group_name or "-", status.pair_name, side, *address, own, status.role.cci_label]
    if status.role is PairRole.SMPL:
        return [*row, "-", "-", "-", "-", "-"]
    writable = status.role is PairRole.S_VOL and StatusFlag.S_VOL_WRITABLE in status.flags
    other = ldev_format.format(status.peer_ldev) if StatusFlag.LINK_UP in status.flags else "-"
    state = state_label(status.role, status.state)
    percent = format_percent(status)
    return [*row, state, status.fence.name, percent, other, "W" if writable else "-"]


def _implied_peer_row(own: PairStatus, lun: int, ldev_format: str) -> list[str]:
    """Return the peer replica's row, inferred from the local status. Unknown fields are dashes if the link is down."""
    role = {PairRole.P_VOL: PairRole.S_VOL, PairRole.S_VOL: PairRole.P_VOL}.get(own.role, PairRole.SMPL)
    known = StatusFlag.LINK_UP in own.flags
    ldev = ldev_format.format(own.peer_ldev) if known else "-"
    row = [own.group_name or "-", own.pair_name, "R", "CL1-A-1", "0", str(lun), own.peer_serial, ldev, role.cci_label]
    if role is PairRole.SMPL or not known:
        return [*row, "-", "-", "-", "-", "-"]
    return [*row, state_label(role, own.state), own.fence.name, "-", ldev_format.format(own.ldev), "-"]


def check_currency(status: PairStatus) -> tuple[int, str]:
    """Check whether this replica is an S-VOL with all of the P-VOL's data, as ``paircurchk`` does.

    Returns the exit status and the result text, such as "OK" or "suspected". An S-VOL in PAIR is current even with
    fence level never, because pairvol tracks every write that was not replicated. CCI cannot decide that case.
    """
    if status.role is not PairRole.S_VOL:
        return EX_VOLCUR, "to be confirmed: the volume is not an S-VOL"
    if status.state is PairState.COPY:
        return EX_VOLCUR, "inconsistent: a copy to the S-VOL is in progress"
    if status.replication_state is PairState.PAIR:
        return OK, "OK"
    same = status.state is PairState.PSUE and status.fence is FenceLevel.DATA and not status.flags & _SUSPECT_FLAGS
    return (OK, "OK") if same else (EX_VOLCUR, "suspected: the P-VOL may have newer data")


_SUSPECT_FLAGS = (
    StatusFlag.STALE
    | StatusFlag.SUPERSEDED
    | StatusFlag.QUARANTINED
    | StatusFlag.DISK_FAILED
    | StatusFlag.SPLIT_BRAIN
    | StatusFlag.S_VOL_INCONSISTENT
)
