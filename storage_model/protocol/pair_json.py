"""JSON form of a replica's status, used by ``pairvol --json`` and the web UI."""

from typing import Final

from storage_model.pair.extents import Extents
from storage_model.pair.protection import Protection
from storage_model.protocol.pair_status import ImageStatus, PairStatus, StatusFlag, VerifyState
from storage_model.site_names import SiteNames

OTHER_SIDE: Final = {"p": "s", "s": "p"}
INCONSISTENT_SIDES: Final = {StatusFlag.P_VOL_INCONSISTENT: "p", StatusFlag.S_VOL_INCONSISTENT: "s"}
"""For each "inconsistent" status flag, the replica that it refers to: ``p`` (P-VOL) or ``s`` (S-VOL)."""


def pair_as_json(status: PairStatus) -> dict[str, object]:
    """Return the status as a JSON object. The keys are a stable public interface."""
    owner = None
    if status.owner is not None:
        owner = {
            "initiator_name": status.owner.initiator_name,
            "isid": status.owner.isid.hex(),
            "target_port": status.owner.target_port,
            "serial": status.owner_serial,
        }

    unprotected_reason = None
    if status.protection not in (Protection.NONE, Protection.PROTECTED):
        unprotected_reason = status.protection.describe(SiteNames().peer)

    return {
        "pair": status.pair_name,
        "group": status.group_name,
        "volume": status.volume_name,
        "role": status.role.cci_label,
        "state": status.state.name,
        "fence": status.fence.name.lower(),
        "copy_percent": status.copy_percent if status.is_progress_known else None,
        "differing_bytes": status.differing_bytes if status.is_progress_known else None,
        "unreadable": _extents_as_json(status.unreadable),
        "mismatches": _extents_as_json(status.mismatches),
        "size_bytes": status.size_bytes,
        "epoch": status.epoch,
        "owner": owner,
        "serial": status.serial,
        "ldev": status.ldev,
        "peer_serial": status.peer_serial,
        "peer_ldev": status.peer_ldev if StatusFlag.LINK_UP in status.flags else None,
        "quorum": bool(status.flags & StatusFlag.QUORUM),
        "link_up": bool(status.flags & StatusFlag.LINK_UP),
        "s_vol_writable": bool(status.flags & StatusFlag.S_VOL_WRITABLE),
        "in_doubt": bool(status.flags & StatusFlag.IN_DOUBT),
        "superseded": bool(status.flags & StatusFlag.SUPERSEDED),
        "peer_superseded": bool(status.flags & StatusFlag.PEER_SUPERSEDED),
        "split_brain": bool(status.flags & StatusFlag.SPLIT_BRAIN),
        "rolled_back": bool(status.flags & StatusFlag.QUARANTINED),
        "peer_rolled_back": bool(status.flags & StatusFlag.PEER_QUARANTINED),
        "good_side": good_side(status) or None,
        "stale": bool(status.flags & StatusFlag.STALE),
        "peer_stale": bool(status.flags & StatusFlag.PEER_STALE),
        "host_service": status.host_service.name.lower().replace("_", "-"),
        "write_through": status.is_writing_through,
        "suspended_at": status.suspended_at or None,
        "stale_lun_sessions": status.stale_lun_sessions,
        "disk_failed": bool(status.flags & StatusFlag.DISK_FAILED),
        "peer_disk_failed": bool(status.flags & StatusFlag.PEER_DISK_FAILED),
        "copy_rate": status.copy_rate or None,
        "bytes_per_second": status.bytes_per_second,
        "seconds_left": seconds_left(status),
        "verify": _verify_as_json(status),
        "resync_image": None if status.image is None else _image_as_json(status.image),
        "arbiter": status.arbiter.name.lower().replace("_", "-") if status.arbiter else None,
        "active_active": status.is_active_active,
        "protected": status.protection is Protection.PROTECTED,
        "unprotected_reason": unprotected_reason,
    }


def _extents_as_json(extents: Extents) -> list[dict[str, int]]:
    return [{"offset_bytes": start, "length_bytes": end - start} for start, end in extents]


def _image_as_json(image: ImageStatus) -> dict[str, object]:
    return {
        "state": image.state.name.lower().replace("_", "-"),
        "created_at": image.created_at or None,
        "used_bytes": image.used_bytes,
        "restored_bytes": image.restored_bytes,
        "restore_bytes": image.restore_bytes or None,
        "problem": image.problem or None,
    }


def _verify_as_json(status: PairStatus) -> dict[str, object] | None:
    if status.verify is VerifyState.NONE:
        return None
    return {
        "state": status.verify.name.lower().replace("_", " "),
        "compared_bytes": status.verified_bytes,
        "differing_bytes": status.verify_differing_bytes,
        "busy_bytes": status.verify_busy_bytes,
    }


def seconds_left(status: PairStatus) -> int | None:
    """Estimate the remaining seconds of the running copy or verify. Returns None if none is making progress."""
    return status.work.left // status.bytes_per_second if status.bytes_per_second else None


_STALE_SURVIVOR_FLAGS = (StatusFlag.STALE | StatusFlag.PEER_QUARANTINED, StatusFlag.PEER_STALE | StatusFlag.QUARANTINED)


def advise_resync(status: PairStatus) -> dict[str, bool]:
    """Return the reasonable sources, ``p`` (P-VOL), ``s`` (S-VOL) or both, each with whether it needs --incomplete.

    They need it only if the array accepts neither source without it. Then a complete replica is preferred.
    A stale replica needs it too if it is to overwrite one that is quarantined, which may be an empty replacement.
    """
    if accepted := [side for side in OTHER_SIDE if side not in sides_needing_force(status)]:
        return dict.fromkeys(accepted, any(flags in status.flags for flags in _STALE_SURVIVOR_FLAGS))
    complete = [side for flag, side in INCONSISTENT_SIDES.items() if not flag & status.flags]
    return dict.fromkeys(complete or OTHER_SIDE, True)


def describe_lost_record(evidence: str, peer_name: str) -> str:
    """Return the message for a volume that is not served because its array has no record of an existing pair."""
    return (
        f"this array has no record of the pair, but {evidence}; the volume rejects host I/O until it is rebuilt."
        f" After pairvol site replace, that starts by itself. Otherwise, at {peer_name}, run the resync command"
        " that pairvol status shows there; WWIDs and reservations stay. If the pair was deleted there, run"
        " pairvol cci paircreate instead"
    )


def good_side(status: PairStatus) -> str:
    """Return the replica to recommend as the resync source: ``p`` (P-VOL), ``s`` (S-VOL), or "" for neither.

    A replica is recommended if it is the only one that a resync accepts as its source without the force option.
    """
    refused = sides_needing_force(status)
    return OTHER_SIDE[refused.pop()] if len(refused) == 1 else ""


def sides_needing_force(status: PairStatus) -> set[str]:
    """Return the replicas (``p``: P-VOL, ``s``: S-VOL) that a resync accepts as its source only if forced.

    A replica needs force if it is inconsistent, if its disk failed, or if it alone is quarantined.
    """
    flags = status.flags
    own = status.own_side
    sides = {side for flag, side in INCONSISTENT_SIDES.items() if flag & flags}
    quarantined = flags & (StatusFlag.QUARANTINED | StatusFlag.PEER_QUARANTINED)
    if flags & StatusFlag.DISK_FAILED or quarantined == StatusFlag.QUARANTINED:
        sides.add(own)
    if flags & StatusFlag.PEER_DISK_FAILED or quarantined == StatusFlag.PEER_QUARANTINED:
        sides.add(OTHER_SIDE[own])
    return sides
