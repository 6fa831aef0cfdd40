"""The log text for a change of a pair record: each changed property as ``old -> new``, then the cause."""

from collections.abc import Collection
from typing import NamedTuple

from storage_model.nexus import shorten_name
from storage_model.pair.record import Owner, PairEpoch, PairRecord, is_handover, returns_fence
from storage_model.pair.replica_state import DataState, PairIdentity, compute_replica_state
from storage_model.pair.states import PairRole, PairState
from storage_model.pair.tiebreak import is_p_vol_arbiter
from storage_model.site_names import SiteNames

_DATA_CAUSES = {
    DataState.QUARANTINED: "the data of this replica no longer counts as current, so it needs a resync",
    DataState.FAILED: "the local disk has lost acknowledged writes",
    DataState.STALE: "{peer} has acknowledged writes that this replica lacks",
    DataState.UNKNOWN: "{peer} may have newer data",
}


class LateCause(str):
    """The cause of a suspension with which a replica catches up. The peer or the crash has had an event before."""

    __slots__ = ()


class ChangeText(NamedTuple):
    """The texts for one change, without the name of the pair."""

    full: str
    brief: str
    """The state, a new owner and the cause, which are the same at both arrays unless ``is_local`` is True."""
    is_step: bool
    """True if only the number of the epoch has changed."""
    is_local: bool
    """True if ``brief`` describes this array's replica: a fault, the state of its data, or the loss of its role."""


def describe_change(
    before: PairRecord, after: PairRecord, identity: PairIdentity, fault: str = "", leaving: Collection[str] = ()
) -> ChangeText | None:
    """Return a line such as ``PSUS -> COPY, epoch 2 -> 3: resync from the P-VOL``, or None if no property changed.

    ``fault`` is the cause of a suspension within an epoch. All other causes are derived from the records, so that both
    arrays log the same cause although only one of them received the request. ``leaving`` has the serial numbers of the
    arrays that have announced their stop to the other.
    """
    old = _properties(before, identity)
    new = _properties(after, identity)
    changes = {name: f"{name} {old[name]} -> {new[name]}".lstrip() for name in old if old[name] != new[name]}
    if not changes:
        return None

    cause = _find_cause(before, after, identity, fault, leaving)
    is_step = not cause and list(changes) == ["epoch"]
    cause = cause or "the arrays committed a new epoch"
    full = f"{', '.join(changes.values())}: {cause}"

    headlines = [changes[""]] if "" in changes else []
    if "owner" in changes and after.committed.owner is not None:
        headlines.append(describe_owner_change(before.committed.owner, after.committed.owner, identity.sites))

    # An array learns of its peer's takeover only when it returns. The peer has reported that, at its true time.
    is_superseded = _is_takeover(before.committed, after.committed) and after.committed.p_serial != identity.serial
    if is_superseded and new["role"] == PairRole.S_VOL.label:
        brief = f"{identity.sites.of(identity.serial)} {'became' if 'role' in changes else 'remains'} the secondary"
        stale = ", and its replica is stale" if new["data"] == DataState.STALE.name else ""
        return ChangeText(full, brief + stale, is_step=False, is_local=True)

    if isinstance(fault, LateCause) and before.committed == after.committed and before.state is not after.state:
        brief = f"the replica at {identity.sites.of(identity.serial)} has recorded the suspension: {fault}"
        return ChangeText(full, brief, is_step=False, is_local=True)

    # Within an epoch, the arrays share only the end of a copy.
    is_copy_end = before.state is PairState.COPY and after.state is PairState.PAIR
    is_local = is_superseded or (before.committed == after.committed and not is_copy_end)

    brief = f"{', '.join(headlines)}: {cause}" if headlines else cause
    return ChangeText(full, brief, is_step, is_local)


def _is_takeover(old: PairEpoch, new: PairEpoch) -> bool:
    return bool(new.superseded) and new.superseded != old.superseded


def describe_owner_change(old: Owner | None, new: Owner | None, sites: SiteNames) -> str:
    """Return a change of the owner with short host names, such as ``owner none -> node1 at berlin``."""

    def describe(owner: Owner | None) -> str:
        return "none" if owner is None else f"{shorten_name(owner.nexus.initiator_name)} at {sites.of(owner.serial)}"

    return f"owner {describe(old)} -> {describe(new)}"


def _find_cause(
    before: PairRecord, after: PairRecord, identity: PairIdentity, fault: str, leaving: Collection[str]
) -> str:
    """Return the cause of a change, or "" for a new epoch that shows no operation."""
    if before.committed != after.committed:
        return _epoch_cause(before, after.committed, identity.sites, leaving)
    if before.state is not after.state:
        is_suspended = after.state is PairState.PSUE
        return f"{fault or 'unknown fault'}; mirroring is suspended" if is_suspended else "the copy is complete"
    if before.awaits_handshake(identity.serial) and not after.awaits_handshake(identity.serial):
        return f"{identity.sites.peer} has not taken over during the restart"
    if before.is_restoring and not after.is_restoring:
        return "the resync image was restored"

    # Only the state of the data has changed.
    template = _DATA_CAUSES.get(compute_replica_state(after, identity).data, "the lost blocks were rewritten")
    return template.format(peer=identity.sites.peer)


def _properties(record: PairRecord, identity: PairIdentity) -> dict[str, object]:
    """Return the properties of a pair record whose changes are logged, by label. The first is the state, unlabelled."""
    state = compute_replica_state(record, identity)
    epoch = record.committed
    arbiter = "none"
    if epoch.arbiter and record.state is PairState.PAIR:
        arbiter = "primary" if is_p_vol_arbiter(epoch.arbiter) else "witness"

    return {
        "": record.state.label if record.visible_state is record.state else "armed",
        "role": state.role.label,
        "data": state.data.name,
        "owner": "none" if epoch.owner is None else epoch.owner.describe(identity.sites),
        "arbiter": arbiter,
        "epoch": epoch.epoch,
    }


def _epoch_cause(before: PairRecord, new: PairEpoch, sites: SiteNames, leaving: Collection[str]) -> str:
    """Return text for the log that names the operation, such as a split or a resync, that led to the epoch ``new``.

    An epoch does not store its operation, so the first difference that matches names it. If this array missed epochs in
    between, the text describes their net effect. It is empty if no difference matches.
    """
    old = before.committed

    # Changes of the pair's members, size or settings.
    if new.state is PairState.SMPL:
        return "the pair was deleted"
    if new.empty_at and not old.empty_at:
        return f"{sites.of(new.empty_at)} was replaced; its replica is empty until a resync"
    if _is_takeover(old, new):
        is_automatic = new.arbiter and not new.is_forced
        return f"{'automatic' if is_automatic else 'forced'} takeover by {sites.of(new.p_serial)}"
    if old.state is PairState.SMPL:
        return "the pair was created"
    if new.size_bytes > old.size_bytes and new.epoch == old.epoch + 1:
        return f"the pair has grown from {old.size_bytes} to {new.size_bytes} bytes"
    if new.settings is not None and new.settings != old.settings:
        reads = "lease" if new.settings.uses_leases else "confirmed"
        failover = "automatic failover" if new.settings.has_auto_failover else f"fence level {new.fence.name.lower()}"
        return f"the settings are now group {new.settings.group}, {failover}, reads {reads}"

    # Test the owner before the state, because the epoch in which a host wins the quorum volume is also a resync or a
    # swap.
    if new.owner is not None and new.owner != old.owner:
        return "a host won the quorum volume"
    if old.sole_writer and new.winner == "":
        return "an administrator lifted the fence; all hosts can write to the group until the next win"
    if returns_fence(old, new) and new.epoch == old.epoch + 1:
        return f"the owner's RESERVE has failed, so the fence returns to {new.winner}"
    if new.owner is None and old.owner is not None and not is_handover(old, new):
        return "the owner released the quorum volume"

    # Changes of the state or the roles.
    if new.state is PairState.COPY:
        kind = "resync" if new.p_serial == old.p_serial else "swap resync"
        return f"{'forced ' if new.is_forced else ''}{kind} from the {new.source.label}"
    if new.state is PairState.PSUE and (before.state is PairState.PAIR or is_handover(old, new)):
        stopping = [f"{sites.of(serial)} is stopping" for serial in leaving if serial != new.p_serial]
        cause = stopping[0] if stopping else "of a stop, a failed disk or a volume move at its peer"
        return f"handover to {sites.of(new.p_serial)}, because {cause}"
    if new.state is PairState.PSUS:
        return "the pair was split"
    if new.should_arm and not old.should_arm:
        return "the quorum disk was armed"
    if new.state is PairState.PAIR and new.p_serial != old.p_serial:
        return f"planned takeover by {sites.of(new.p_serial)}"

    # Only the arbiter is left.
    if new.state is not PairState.PAIR or new.arbiter == old.arbiter:
        return ""
    if is_p_vol_arbiter(new.arbiter):
        return "the witness is not usable; only the primary site will continue after a link loss"
    return "the arrays agreed on a new witness register; either array can take over"
