"""Recovery hints: the next command to suggest after a rejected request or for a replica in an error state."""

from datetime import datetime

from storage_model.pair.change_log import describe_lost_record
from storage_model.pair.extents import Extents
from storage_model.pair.states import PairRole, PairState, Refusal
from storage_model.protocol.pair_json import INCONSISTENT_SIDES, OTHER_SIDE, good_side, sides_needing_force
from storage_model.protocol.pair_status import HostService, PairStatus, StatusFlag

_HINTS_BY_VERB = {
    ("delete", Refusal.OWNED): "; use --force to delete the pair anyway",
    ("delete", Refusal.RESERVED): "; use --force to delete the pair and the registrations",
    ("delete", Refusal.PEER_UNREACHABLE): "; use --force to delete the pair on this array only",
    ("delete", Refusal.NOT_CONFIGURED): "; use --force to delete the pair on this array only",
    ("resync", Refusal.IS_S_VOL): "; run this on the P-VOL's array, {peer}, or swap roles with -swaps",
    ("resync", Refusal.IS_P_VOL): "; run this on the S-VOL's array, {peer}, or swap roles with -swapp --peer",
    ("resync", Refusal.MIRRORING): "",
    ("verify", Refusal.IS_S_VOL): "; run this on the P-VOL's array, {peer}",
    ("takeover", Refusal.STALE): "; use --incomplete to promote it anyway",
    ("takeover", Refusal.PEER_REACHABLE): "; omit --force",
    ("takeover", Refusal.PEER_UNREACHABLE): "; use --force to take over without it",
}
_DEFAULT_HINTS = {
    Refusal.NOT_PAIRED: "; create the pair with pairctl create",
    Refusal.COPYING: "; wait for the copy with pairctl wait NAME PAIR",
    Refusal.MIRRORING: "; suspend it with pairctl split",
    Refusal.EPOCH_CHANGED: "; check pairctl status, then retry",
    Refusal.ALREADY_SUSPENDED: "; resume replication with pairctl resync",
    Refusal.NOT_CONFIGURED: "; both configurations need its [[pairs]] section",
    Refusal.OWNED: "; the P-VOL moves when a host of the other site wins a RESERVE",
    Refusal.VOLUMES_DIFFER: "; see the array logs for the difference, and make both configurations match",
    Refusal.RECORD_LOST: "; create the pair from the array that has the data, or use --force to overwrite that data",
    Refusal.OFFLINE: "; see pairctl status for the cause, fix it, and reload the array",
    Refusal.STALE: "; use --force to make it the resync source anyway",
    Refusal.RESERVED: "; release them from the hosts first (PERSISTENT RESERVE OUT, CLEAR)",
    Refusal.PEER_UNREACHABLE: "; check the replication link, then retry",
    Refusal.IN_DOUBT: "; it is resolved when the link is back up",
    Refusal.NO_VOTE: "; check pairctl status, then retry",
    Refusal.NOT_ADMIN: "; run pairctl on the array's machine, or add admin = true to its [[access]] rule",
    Refusal.BUSY: "; retry",
    Refusal.FENCES_DIFFER: "; choose one with --fence",
    Refusal.DISK_FAILED: "; rewrite it from a host or with FORMAT UNIT, or create the pair from the other volume",
}
_NEEDS_RESYNC_SOURCE = (Refusal.SUSPENDED_BY_ERROR, Refusal.BOTH_WRITTEN, Refusal.INCONSISTENT, Refusal.ROLLED_BACK)
_STALE_FLAGS = StatusFlag.STALE | StatusFlag.SUPERSEDED | StatusFlag.ROLLED_BACK
_SERVICE_TEXTS = {
    HostService.READ_ONLY: "hosts can only read here",
    HostService.HELD: "hosts are not served here until the tiebreak is decided",
    HostService.NONE: "hosts are not served here",
}
_MAX_SHOWN_EXTENTS = 8
_SIDE_LABELS = {"p": "P-VOL", "s": "S-VOL"}


def resync_hint(status: PairStatus) -> str:
    """Return the resync command to suggest for a suspended pair that needs an explicit resync source."""
    good, need_force = good_side(status), sides_needing_force(status)
    if good:
        return f"resync --good {good}"
    if not need_force:
        return "resync --good p or --good s, whichever has the newer data"
    complete = [side for flag, side in INCONSISTENT_SIDES.items() if not flag & status.flags]
    if len(complete) == 1:
        return f"resync --good {complete[0]} --force, because only the {_SIDE_LABELS[complete[0]]} has complete data"
    return "resync --force with --good p or --good s, whichever has the better data"


def refusal_hint(verb: str, refusal: Refusal | None, status: PairStatus | None = None) -> str:
    """Return the hint to append to a refusal's message, or "". ``status`` is the pair's status before the command."""
    if refusal is None:
        return ""
    need_force = set() if status is None else sides_needing_force(status)
    needs_source = refusal in _NEEDS_RESYNC_SOURCE or (verb == "resync" and refusal is Refusal.STALE and need_force)
    if not needs_source:
        peer = "the peer" if status is None else status.peer_serial
        return _HINTS_BY_VERB.get((verb, refusal), _DEFAULT_HINTS.get(refusal, "")).format(peer=peer)
    command = "" if verb == "resync" else "resync "
    link = "" if status is None or StatusFlag.LINK_UP in status.flags else _link_down_hint(status)
    if status is None or not need_force:
        return f" ({command}--good p or --good s){link}"
    good = good_side(status)
    if not good:
        return f" ({resync_hint(status)}){link}"
    other = OTHER_SIDE[good]
    return f" ({command}--good {good}; --good {other} --force discards data only the {_SIDE_LABELS[good]} has){link}"


def _link_down_hint(status: PairStatus) -> str:
    """Return the suffix for a resync hint while the link is down: the operator must wait until the peer is reachable.

    A resync needs the link, because both arrays must agree on which replica is the source.
    """
    return f", once array {status.peer_serial} is reachable: the link to it is down"


def format_suspended_since(status: PairStatus) -> str:
    """Return " since TIME" for the failure that suspended the pair, or "" if the time is unknown.

    The time comes from the array's clock and is shown in the local time zone.
    """
    if not status.suspended_at:
        return ""
    return f" since {datetime.fromtimestamp(status.suspended_at).isoformat(' ')}"


def host_service_hints(status: PairStatus) -> list[str]:
    """Return a line that says whether a disconnected replica serves hosts and, if it does not, how to take over."""
    name, service, peer = status.pair_name, status.host_service, status.peer_serial
    if status.flags & StatusFlag.LINK_UP or status.role is PairRole.SMPL or service is HostService.OFFLINE:
        return []
    if service is HostService.READ_WRITE:
        return [f"{name}: hosts are served here"] if status.state is PairState.PSUE else []
    own = "p" if status.role is PairRole.P_VOL else "s"
    is_known_bad = status.flags & _STALE_FLAGS or own in sides_needing_force(status)
    is_current = status.role is PairRole.P_VOL and service is HostService.READ_ONLY
    risk = "" if is_known_bad or is_current else f"; this replica may be stale, if array {peer} has continued alone"
    command = f"pairctl takeover {status.group_name or name} --force{' --incomplete' if is_known_bad else ''}"
    return [f"{name}: {_SERVICE_TEXTS[service]}{risk}. If array {peer} is lost, fence its hosts and run {command}"]


def recovery_hints(status: PairStatus) -> list[str]:
    """Return one line for each problem of a suspended pair, such as a failed disk or a stale replica.

    All lines that suggest a resync command suggest the same one.
    """
    name, flags, resync = status.pair_name, status.flags, resync_hint(status)
    if status.role is PairRole.SMPL and flags & StatusFlag.ROLLED_BACK:
        return [f"{name}: {describe_lost_record('it was created before', status.peer_serial)}"]
    own, other = ("p", "s") if status.role is PairRole.P_VOL else ("s", "p")
    lines = [
        f"{name}: disk failed: the {_SIDE_LABELS[side]} at array {serial} has lost writes; fix the disk, then {resync}"
        for flag, serial, side in (
            (StatusFlag.DISK_FAILED, status.serial, own),
            (StatusFlag.PEER_DISK_FAILED, status.peer_serial, other),
        )
        if flag & flags
    ]
    rolled_back = [
        serial
        for flag, serial in (
            (StatusFlag.ROLLED_BACK, status.serial),
            (StatusFlag.PEER_ROLLED_BACK, status.peer_serial),
        )
        if flag & flags
    ]
    if rolled_back:
        arrays = " and array ".join(rolled_back)
        lines.append(f"{name}: rolled back: array {arrays} has an earlier state and rejects host I/O; {resync}")
    since = format_suspended_since(status)
    is_split = status.state is PairState.PSUS
    if flags & StatusFlag.STALE and not lines and not (is_split and flags & StatusFlag.LINK_UP):
        outlook = "" if is_split else "; it resyncs when the arrays reconnect"
        lines.append(
            f"{name}: stale: this replica lacks writes that array {status.peer_serial} has acknowledged{since}"
            f"{outlook}; takeover --force --incomplete would discard those writes"
        )
    if flags & StatusFlag.PEER_STALE and not lines and not is_split:
        lines.append(
            f"{name}: the replica at array {status.peer_serial} is stale: it lacks writes acknowledged here{since}; it"
            " resyncs when the arrays reconnect"
        )
    for flag, side in INCONSISTENT_SIDES.items():
        if flag & flags and not lines:
            lines.append(
                f"{name}: inconsistent: a copy was interrupted, and only the {_SIDE_LABELS[OTHER_SIDE[side]]} has"
                f" complete data; {resync}"
            )
    return lines


def data_hints(status: PairStatus) -> list[str]:
    """Return a line for the blocks that a copy cannot read, and one for the regions that a verify found to differ."""
    name, lines = status.pair_name, []
    if status.unreadable:
        lines.append(
            f"{name}: unreadable: the copy source cannot read {_format_extents(status.unreadable)}; the pair reaches"
            " PAIR once a host has rewritten these blocks or the disk is repaired"
        )
    if status.mismatches:
        lines.append(
            f"{name}: mismatch: verify found different data in {_format_extents(status.mismatches)}; to repair, split,"
            " then resync --good p (the P-VOL is correct) or --good s"
        )
    return lines


def _format_extents(extents: Extents) -> str:
    shown = ", ".join(f"{end - start} bytes at offset {start}" for start, end in extents[:_MAX_SHOWN_EXTENTS])
    return shown + (", and more (see --json)" if len(extents) > _MAX_SHOWN_EXTENTS else "")
