"""The plans of the commands on pairs.

The suspension or end of replication that an operator asks for by name is an action, not a loss, so that CCI's scripts
run unchanged. A loss is a side effect: a host's disk, reservations, a resync image, or writes that only one replica
has.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from storage_model.errors import list_names
from storage_model.nexus import ITNexus
from storage_model.options.sizes import format_bytes
from storage_model.pair.extents import count_bytes
from storage_model.pair.states import PairRole, Side
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from target.api.commands.pair import PairUsage, ReplicaUsage
from target.api.plan import Loss, LossKind, Plan
from target.management.pair_control.display import changes_split_access
from target.management.pair_control.takeover import TakeoverMethod


@dataclass(frozen=True, slots=True)
class _Replica:
    site: str
    usage: ReplicaUsage
    is_known: bool = True
    """False if the site did not report its usage."""


def _list_replicas(status: PairStatus, usage: PairUsage) -> tuple[_Replica, _Replica]:
    """Return the local replica and the peer's."""
    return (
        _Replica(
            status.sites.of(status.serial),
            usage.local.get(status.pair_name, ReplicaUsage()),
            status.pair_name in usage.local,
        ),
        _Replica(status.peer_name, usage.peer.get(status.pair_name, ReplicaUsage()), status.pair_name in usage.peer),
    )


def plan_change(command: PairControlOut, status: PairStatus, usage: PairUsage) -> Plan:
    """Return the effects of a create, split, resync or delete on one pair, whose state allows it."""
    name = status.pair_name
    local, peer = _list_replicas(status, usage)
    creates_remote_p_vol = command.service_action is PairOut.CREATE and PairOption.REMOTE_P_VOL in command.options
    is_p_vol_remote = status.role is PairRole.S_VOL or creates_remote_p_vol
    p_vol, s_vol = (peer, local) if is_p_vol_remote else (local, peer)

    match command.service_action:
        case PairOut.CREATE:
            action = f"replicate {name} from {p_vol.site} to {s_vol.site}"
            if PairOption.OVERWRITE not in command.options:
                return Plan((f"{action}, unless the volume there has data or hosts",))
            data = Loss(LossKind.DATA, name, f"any data of {status.volume_name} at {s_vol.site} is overwritten")
            hosts = (f"host {host} loses {status.volume_name} at {s_vol.site}" for host in s_vol.usage.hosts)
            return Plan((action,), (data, *(Loss(LossKind.HOST_DISK, name, text) for text in hosts)))
        case PairOut.SPLIT if changes_split_access(command, status):
            return Plan((f"{'reject' if status.is_s_vol_open else 'allow'} reads of {name} at {s_vol.site}",))
        case PairOut.SPLIT:
            action = f"suspend the replication of {name}, so that only {p_vol.site} gets new writes"
            is_writable = PairOption.S_VOL_WRITABLE in command.options
            return Plan((action,), tuple(_list_lost_images(name, s_vol)) if is_writable else ())
        case PairOut.DELETE:
            action = f"end the replication of {name}; both sites keep their data, {s_vol.site} under another WWID"
            losses = (*_list_lost_hosts(status, s_vol, p_vol), *_list_lost_images(name, p_vol, s_vol))
            return Plan((action,), losses)
    return _plan_resync(command, status, usage, p_vol, s_vol)


def describe_fence_end(group: str, volumes: Sequence[str] = ()) -> Loss:
    """Return the loss of the fence of ``volumes`` in ``group``, or else of the whole group."""
    subject = f"{list_names(volumes)} of group {group}" if volumes else f"group {group}"
    text = f"fenced hosts can write to {subject} again, even a former owner that still has writes queued"
    return Loss(LossKind.DATA, group, text)


def describe_writable_split(status: PairStatus) -> Loss:
    """Return the loss that ``pair split --writable`` risks. CCI's ``pairsplit -rw`` needs no confirmation."""
    text = (
        f"both sites accept writes to {status.volume_name} under one WWID, so a host with paths to both corrupts it,"
        " and a resync discards the writes of one site"
    )
    return Loss(LossKind.DATA, status.pair_name, text)


def _plan_resync(
    command: PairControlOut, status: PairStatus, usage: PairUsage, p_vol: _Replica, s_vol: _Replica
) -> Plan:
    """Return the effects of a resync, with or without a swap.

    The P-VOL is the source, unless the command names the S-VOL, or swaps to an S-VOL that has writes of its own.
    """
    name = status.pair_name
    is_swap = command.service_action is PairOut.SWAP_RESYNC
    is_s_vol_kept = is_swap and command.good_side is Side.NONE and s_vol.usage.has_own_writes
    source, target = (s_vol, p_vol) if command.good_side is Side.S_VOL or is_s_vol_kept else (p_vol, s_vol)
    plan = Plan((f"resync {name} from {source.site} to {target.site}",))
    if is_swap:
        plan += _plan_swap(status, s_vol, p_vol)

    # The target can lose writes if the operator names the source (good_side), or if a plain resync overwrites an S-VOL
    # that was split as writable.
    may_discard_writes = command.good_side is not Side.NONE or (
        not is_swap and StatusFlag.S_VOL_WRITABLE in status.flags
    )
    if may_discard_writes and (target.usage.has_own_writes or not target.is_known):
        writes = f"{'the' if target.is_known else 'any'} writes to {name} that only {target.site} has"
        plan += Plan(losses=(Loss(LossKind.DATA, name, f"{writes} are discarded"),))
    plan += Plan(losses=tuple(_list_unprotected(name, source, target, usage)))

    if status.mismatches and (command.good_side is not Side.NONE or not is_swap):
        plan += _plan_repair(status, target, usage)

    if command.good_side in p_vol.usage.new_wwid_sources:
        text = f"{name} gets a new WWID, so hosts at both sites must detach it, and need pairvol host reattach"
        plan += Plan(losses=(Loss(LossKind.HOST_DISK, name, text),))
    return plan


def _plan_repair(status: PairStatus, target: _Replica, usage: PairUsage) -> Plan:
    """Return the effects of overwriting the mismatches at ``target``.

    The array refuses a repair whose snapshot fails, but only this plan checks that the snapshot has room to grow.
    """
    name = status.pair_name
    regions = f"the regions of {name} in which a verify has found different data"
    losses = [Loss(LossKind.DATA, name, f"{regions} are overwritten at {target.site}")]

    problem = target.usage.mismatch_snapshot_problem
    room_bytes = target.usage.image_room_bytes
    needed_bytes = count_bytes(status.mismatches) + _count_out_of_sync_bytes(usage)
    if room_bytes is not None and room_bytes < needed_bytes:
        problem = f"it needs up to {format_bytes(needed_bytes)}, and only {format_bytes(room_bytes)} can be used"
    if problem:
        text = f"{target.site} may keep no snapshot of the overwritten data of {name}, because {problem}"
        losses.append(Loss(LossKind.SNAPSHOTS, name, text))

    keeping = (
        f"keep the present data of {name} at {target.site} in a snapshot mismatch-NUMBER"
        " (see pairvol snapshot list, export and delete)"
    )
    return Plan((keeping,), tuple(losses))


def _count_out_of_sync_bytes(usage: PairUsage) -> int:
    return sum(each.out_of_sync_bytes for each in (*usage.local.values(), *usage.peer.values()))


def plan_promotion(method: TakeoverMethod, status: PairStatus, usage: PairUsage, *, is_incomplete: bool) -> Plan:
    """Return the effects of a takeover on one pair."""
    name = status.pair_name
    local, peer = _list_replicas(status, usage)
    if method is TakeoverMethod.NONE:
        return Plan()
    if method is not TakeoverMethod.FORCE:
        return _plan_swap(status, local, peer)

    loss = f"any writes to {name} that only {peer.site} has are missing at {local.site}"
    if local.usage.has_lost_power:
        loss += f", including the acknowledged writes that were unflushed when {local.site} lost power"
    elif status.role is PairRole.S_VOL and not status.flags & (StatusFlag.STALE | StatusFlag.SUPERSEDED):
        loss += "; none is on record, but not even a witness can prove that this replica is current"
    if status.mismatches and status.role is PairRole.S_VOL:
        loss += f"; hosts get the version of {local.site} in the regions in which a verify has found different data"
    losses = [Loss(LossKind.DATA, name, loss)]
    actions = [f"serve {name} at {local.site} without {peer.site}"]

    # A resync image is a snapshot from before an unfinished resync. The takeover restores it, unless the operator
    # accepts the partly copied data (is_incomplete).
    has_image = status.image is not None and status.image.state.is_restore_due
    if is_incomplete or has_image:
        text = f"if {name} gets a new WWID, its hosts must detach it, and need pairvol host reattach"
        losses.append(Loss(LossKind.HOST_DISK, name, text))
    if has_image:
        if is_incomplete:
            losses.append(Loss(LossKind.SNAPSHOTS, name, f"the resync image of {name} is discarded"))
        else:
            actions.append(f"restore the resync image of {name}, with a new WWID")
    return Plan(tuple(actions), tuple(losses))


def plan_new_owner(status: PairStatus, owner: ITNexus, winner: str) -> Plan:
    """Return the effects of a takeover that gives a quorum disk to ``owner``. ``winner`` has last won it, or is ""."""
    plan = Plan((f"make {owner.initiator_name} the owner of {status.pair_name}",))
    if status.local_owner not in ("", owner.initiator_name):
        text = f"host {status.local_owner} loses the quorum disk {status.volume_name}"
        plan += Plan(losses=(Loss(LossKind.HOST_DISK, status.pair_name, text),))
    if winner not in ("", owner.initiator_name):
        text = f"the fenced host {owner.initiator_name} can write to group {status.group_name}, with any queued writes"
        plan += Plan(losses=(Loss(LossKind.DATA, status.pair_name, text),))
    return plan


def _plan_swap(status: PairStatus, new_p_vol: _Replica, old_p_vol: _Replica) -> Plan:
    action = f"make {new_p_vol.site} the primary site of {status.pair_name}"
    if not status.is_active_active and (hosts := _list_exclusive_hosts(old_p_vol, new_p_vol)):
        action += f", where {list_names(hosts)} must log in to write"
    return Plan((action,))


def _list_exclusive_hosts(replica: _Replica, other: _Replica) -> list[str]:
    return [host for host in replica.usage.hosts if host not in other.usage.hosts]


def _list_lost_images(name: str, *replicas: _Replica) -> Iterator[Loss]:
    for replica in replicas:
        if replica.usage.needs_resync_image:
            text = f"the resync image of {name} is discarded, which leaves {replica.site} only inconsistent data"
            yield Loss(LossKind.SNAPSHOTS, name, text)


def _list_unprotected(name: str, source: _Replica, target: _Replica, usage: PairUsage) -> Iterator[Loss]:
    """Yield a loss if the image may not fit. The volumes of one command usually share a file system."""
    room_bytes = target.usage.image_room_bytes
    needed_bytes = _count_out_of_sync_bytes(usage)
    is_written = source.usage.out_of_sync_bytes or target.usage.out_of_sync_bytes
    if is_written and room_bytes is not None and room_bytes < needed_bytes:
        text = (
            f"{target.site} may have no consistent copy of {name} until the resync ends, because its resync image needs"
            f" up to {format_bytes(needed_bytes)}, and only {format_bytes(room_bytes)} can be used"
        )
        yield Loss(LossKind.REDUNDANCY, name, text)


def _list_lost_hosts(status: PairStatus, lost: _Replica, kept: _Replica) -> Iterator[Loss]:
    for host in _list_exclusive_hosts(lost, kept):
        yield Loss(
            LossKind.HOST_DISK,
            status.pair_name,
            f"host {host} loses {status.volume_name}, which it uses only at {lost.site}",
        )
