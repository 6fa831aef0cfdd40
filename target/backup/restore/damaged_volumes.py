"""The steps that make damaged volumes writable for a restore from a vault: new stores, and a takeover. [IO]

The restore is stored before the first of them, so no host and no backup sees an empty store or stale data.

A script accepts the loss of the writes since the point, and not a split brain. The takeover therefore also needs
evidence that the peer serves no host: from the peer itself, from the witness, or else from ``--takeover``.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from storage_model.errors import UserError, list_names
from storage_model.formats import Request
from storage_model.pair.record import PairRefused
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairRole, PairVerb
from storage_model.pair.timeouts import WITNESS_POLL_INTERVAL_SECONDS, WITNESS_POLLS_PER_INCREMENT
from storage_model.shell import format_command
from storage_model.volume import MediumFailure
from target.api.plan import Loss, LossKind, Plan
from target.api.site_facts import CauseKind
from target.array.array import Array
from target.array.peering.peer import Peer
from target.array.serving.offline_volumes import OfflineCause
from target.array.serving.served_volume import ServedVolume
from target.backup.model.requests import BackupRestoreRequest
from target.catalog.groups import Member
from target.catalog.settings import Mode
from target.configuration.site_record import DefaultStore, Store
from target.configuration.volumes import VolumeConfig
from target.management.commands.volume.accept import list_snapshot_losses
from target.management.commands.volume.new_store import (
    check_new_file,
    choose_new_store,
    create_store,
    hosts_held,
    is_store_intact,
    switch_store,
)
from target.management.commands.volume_facts import open_volume
from target.management.execution.context import Context, Wait, step
from target.management.reconcile.site_volume import find_store
from target.management.reconcile.stores import list_overwrite_losses
from target.replication.control.store_change import locked_for_store_change
from target.replication.resync.data_scan import Content
from target.snapshots.file_store import SnapshotsUnavailable
from target.store_identity.examination import StoreRefused
from target.store_identity.verdict import StoreVerdict

PEER_SILENCE_SECONDS = 1.5 * WITNESS_POLLS_PER_INCREMENT * WITNESS_POLL_INTERVAL_SECONDS
"""The time within which a running peer increments its witness counter."""


class _PairsRequest(Request, frozen=True):
    pairs: tuple[str, ...]


@dataclass(slots=True)
class Repair:
    """The planned steps before a restore. ``plan`` lacks the space for ``stores``, which are by volume name."""

    plan: Plan = field(default_factory=Plan)
    stores: dict[str, Store] = field(default_factory=dict)
    rewritten: list[str] = field(default_factory=list)
    """The volumes that keep a disk that has lost writes."""
    taken_over: dict[str, str] = field(default_factory=dict)
    """The pairs that need a takeover, by volume name."""


def get_size(array: Array, volume: VolumeConfig) -> int:
    """Return the size in bytes that hosts see of a volume, or last saw if it is offline."""
    return array.units[volume.lun].volume.size_bytes


async def plan_repair(context: Context, volumes: Sequence[VolumeConfig], request: BackupRestoreRequest) -> Repair:
    """Plan to make ``volumes`` writable at this site. Raises UserError if that is impossible or would be wrong."""
    array = context.array
    names = [each.name for each in volumes]
    repair = Repair()
    _check_groups_can_open(array, names)

    # Find the reason why each volume needs a new store, if it does.
    problems = {each.name: await _find_store_problem(array, each, request) for each in volumes}
    if request.file is not None and len(volumes) == 1:
        problems[names[0]] = problems[names[0]] or "--file replaces it"
    if request.file is not None and sum(map(bool, problems.values())) != 1:
        raise UserError(
            "--file is the store of one volume", fix="restore one volume at a time, or give --directory instead"
        )

    for volume in volumes:
        if problems[volume.name]:
            await _plan_new_store(context, volume, problems[volume.name], request, repair)
        elif (cause := _find_cause(array, volume.name)) and isinstance(cause.error, SnapshotsUnavailable):
            repair.plan += Plan(losses=tuple(list_snapshot_losses(cause.error.records, context.site)))
        if volume.name not in repair.stores and _has_lost_writes(array, volume.name):
            repair.rewritten.append(volume.name)

    # Replicas that cannot be restored as they are need a takeover, which is safe only without the peer.
    members = [array.volumes.groups.members[name] for name in names]
    replicas = [each for each in members if _is_replica(array, each)]
    failed = {*repair.stores, *repair.rewritten, *(each for each in names if each not in array.volumes)}
    if problem := _find_replica_problem(array, replicas, failed):
        await _check_peer_is_lost(context, replicas, problem, request, is_writable=not failed)
        repair.plan += _plan_takeover(context, replicas)
        repair.taken_over = {each.volume: each.pair for each in replicas}
    return repair


# Stores


def _find_cause(array: Array, name: str) -> OfflineCause | None:
    return next((cause for each, cause in array.volumes.offline.volumes.items() if each.name == name), None)


def _check_groups_can_open(array: Array, names: Collection[str]) -> None:
    """Raise UserError if a volume that is not restored keeps one of ``names`` offline."""
    groups = array.volumes.groups
    for member in (groups.members[name] for name in names if name not in array.volumes):
        for other in groups.list_others(member.group, member.volume) if member.pair else ():
            cause = _find_cause(array, other.volume)
            if other.pair and other.volume not in names and cause is not None and cause.kind is not CauseKind.GROUP:
                raise UserError(
                    f"volume {member.volume} stays offline without volume {other.volume}: {cause.error.problem}",
                    fix=f"restore the whole group {member.group}, or first bring {other.volume} online",
                )


def _has_lost_writes(array: Array, name: str) -> bool:
    if (volume := array.volumes.get(name)) is None:
        pair = array.volumes.groups.members[name].pair
        return bool(pair) and array.config.serial in array.metadata.load_pair(pair).disk_failed
    control = volume.control
    return volume.filter.has_lost_writes or (
        control is not None and control.serial in control.replica.record.disk_failed
    )


async def _find_store_problem(array: Array, volume: VolumeConfig, request: BackupRestoreRequest) -> str:
    """Return the reason why ``volume`` needs a new store, or ""."""
    if (cause := _find_cause(array, volume.name)) is not None:
        return "" if cause.kind in (CauseKind.GROUP, CauseKind.SIDE_FILES) else cause.error.problem
    served = array.volumes.require(volume.name)
    if not await is_store_intact(served):
        return "it does not respond, or is no longer at its path"
    if volume.is_managed and not await _is_readable(served):
        return "it cannot be read"
    has_failed = _has_lost_writes(array, volume.name) or served.unit.is_restoring
    return "--directory replaces it" if request.directory is not None and has_failed else ""


async def _is_readable(volume: ServedVolume) -> bool:
    """Return False if the store fails at its start, its middle and its end, and so has more than bad blocks."""
    block_bytes = volume.config.block_length
    last = volume.size_bytes // block_bytes - 1
    for block in (0, last // 2, last):
        with suppress(MediumFailure):
            await volume.filter.read(block * block_bytes, block_bytes)
            return True
    return False


async def _plan_new_store(
    context: Context, volume: VolumeConfig, problem: str, request: BackupRestoreRequest, repair: Repair
) -> None:
    """Add a new store for ``volume`` to ``repair``, because its present one has ``problem``. Raises UserError."""
    array = context.array
    name = volume.name
    site_volume = open_volume(context, name)
    size_bytes = get_size(array, volume)
    old = find_store(volume, site_volume.base)
    store = await _choose_store(context, volume, old, request)

    # A store that is being served cannot replace itself. If it is intact, the restore simply overwrites it.
    if store == old and name in array.volumes:
        if await is_store_intact(array.volumes[name]):
            return
        raise UserError(f"volume {name} still has {store.location} open", fix="give another --file")
    if (owner := site_volume.list_locations().get(store.location, name)) != name:
        raise UserError(f"{store.location} is the file of volume {owner}", fix="choose another file")

    losses = list(list_snapshot_losses(array.snapshots.table.list_records(volume=name), context.site))
    if store.file is not None:
        content = await check_new_file(context, volume, Path(store.file), size_bytes)
        if content is Content.DATA and request.file is None:
            raise UserError(
                f"volume {name}: {problem}", fix=format_command("to overwrite it, add --file {}", store.file)
            )
        losses += list_overwrite_losses(content, store.location)
    if old is not None and old != store:
        losses.append(Loss(LossKind.DATA, name, f"volume {name} no longer uses {old.location}, which stays as it is"))

    action = f"put volume {name} into {store.location} (its present store: {problem})"
    repair.plan += Plan((action,), tuple(losses))
    repair.stores[name] = store


async def _choose_store(
    context: Context, volume: VolumeConfig, old: Store | None, request: BackupRestoreRequest
) -> Store:
    """Return the store into which to restore ``volume``, whose damaged store is ``old``. Raises UserError."""
    array = context.array
    cause = _find_cause(array, volume.name)
    found = cause.error.found if cause is not None and isinstance(cause.error, StoreRefused) else None
    is_emptied = found is not None and found.verdict is StoreVerdict.EMPTY and found.store_id
    if is_emptied and old is not None and request.file is None and request.directory is None:
        return old  # it is the volume's own, and has nothing to lose

    # Only its operator may give a hand-written volume another path, but an offline one can reuse its file.
    may_reuse_file = not volume.is_managed and volume.name not in array.volumes
    if may_reuse_file and old is not None and old.file is not None and request.file in (None, old.file):
        return old
    volume.check_is_managed("give it a new file or device there, restart the array, and repeat the command")

    if request.file is not None:
        return Store(file=request.file)
    place = context.record.default_store if request.directory is None else DefaultStore(request.directory)
    return await choose_new_store(open_volume(context, volume.name), place, get_size(array, volume))


async def bring_online(context: Context, names: Sequence[str], stores: Mapping[str, Store]) -> None:
    """Serve the volumes ``names``, some of them from new ``stores``. Repeating this is harmless. Raises UserError."""
    array = context.array
    for name in names:
        site_volume = open_volume(context, name)
        volume = site_volume.require()
        cause = _find_cause(array, name)
        error = None if cause is None else cause.error
        is_failed = cause is not None and cause.kind is not CauseKind.GROUP
        old = find_store(volume, site_volume.base)

        # Skip a store to which an earlier attempt has switched.
        if name in stores and (is_failed or stores[name] != old):
            size_bytes = get_size(array, volume)
            if isinstance(error, StoreRefused) and error.found.store_id and stores[name] == old:
                # The volume reuses its refused store, which already has an ID.
                volume_id = error.found.store_id
            else:
                volume_id = await create_store(volume, stores[name], size_bytes)
            guard = partial(locked_for_store_change, force=True, needs_peer=False)
            async with hosts_held(array, volume):
                await switch_store(context, volume, stores[name], size_bytes, volume_id, guard, is_move=False)
        elif isinstance(error, SnapshotsUnavailable):
            await array.snapshots.table.abandon(error.records, f"abandoned, because {error.problem}")
            await context.reloader.reapply()

    # Check only at the end, because a volume stays offline until the rest of its group is back.
    for name in names:
        if (cause := _find_cause(array, name)) is not None:
            raise cause.error.within(f"volume {name} stays offline")


async def accept_lost_writes(array: Array, names: Collection[str]) -> None:
    """Let flushes succeed again on volumes that the restore rewrites in full."""
    for volume in map(array.volumes.require, names):
        (volume.filter if volume.control is None else volume.control.replica.disk_health).clear_lost_writes()
    await array.storage.lost_writes.wait_until_saved()


# Takeover


def _is_replica(array: Array, member: Member) -> bool:
    if (volume := array.volumes.get(member.volume)) is None:
        return member.pair in array.volumes.offline.pairs
    return volume.control is not None and volume.control.replica.role is not PairRole.SMPL


def _find_replica_problem(array: Array, replicas: Sequence[Member], failed: Collection[str]) -> UserError | None:
    """Return the reason why ``replicas`` cannot be restored as they are. The volumes ``failed`` lack data."""
    for member in replicas:
        if member.volume in failed or member.volume not in array.volumes:
            problem = f"the replica of pair {member.pair} at this site is offline or has failed"
            repair = format_command("pairvol volume move {} --site {}", member.volume, array.config.site_name)
            return UserError(problem, fix=f"to rebuild it from the other replica, run {repair}")
    try:
        array.restores.find_pairs([each.volume for each in replicas]).check_usable()
    except UserError as error:
        return error
    return None


async def _check_peer_is_lost(
    context: Context,
    replicas: Sequence[Member],
    problem: UserError,
    request: BackupRestoreRequest,
    *,
    is_writable: bool,
) -> None:
    """Raise UserError if the peer has the pairs or may have them, because its replicas may be the better data.

    ``is_writable`` is True if the stores of ``replicas`` are online and intact.
    """
    peer = context.array.peer
    request_at_peer = _PairsRequest(tuple(each.pair for each in replicas))
    site = context.array.config.peer_site_name
    if peer is None:
        return

    # A disconnected peer is lost if the operator confirms that, or if the witness shows it.
    if not peer.link.is_up:
        if not request.takeover and (doubt := await _watch_peer(context, peer)):
            raise UserError(
                f"the restore needs a takeover, after which both sites could accept writes, because {doubt}",
                fix=f"restore the link, or make sure that {site} serves no host and add --takeover",
            )
        return

    if not await context.peer.run(_has_replicas, request_at_peer):
        return

    # The peer is connected and has replicas, so the takeover is refused. The rest selects the advice.
    volumes = context.array.volumes
    scope = replicas[0].group if replicas[0].group in volumes.groups.by_name else replicas[0].pair
    resync = format_command("pairvol pair resync {} --from {} --wait", scope, context.site)
    is_online = all(each.volume in volumes for each in replicas)  # otherwise a restore at the peer takes over
    if is_online and not is_writable and await context.peer.run(_has_failed_disk, request_at_peer):
        raise UserError(
            f"{problem.problem}, and the disk at {site} has failed too",
            fix=f"stop the array at {site}, and repeat this. If the disks work again and this site has the better"
            f" data, you can instead run {resync} --incomplete",
        )
    if is_writable and not await context.peer.run(_can_restore, request_at_peer):
        raise UserError(
            f"{problem.problem}, and the replica at {site} cannot be restored either",
            fix=f"first resync from the site with the better data, and then repeat this; for this site, run {resync}",
        )
    command = format_command("pairvol backup restore {} {}", request.name, request.point)
    raise UserError(
        f"{problem.problem}, and {site} has the other replica",
        fix=f"{problem.fix}. To return to the recovery point instead, run at {site}: {command}",
    )


async def _watch_peer(context: Context, peer: Peer) -> str:
    """Return the reason why the disconnected ``peer`` may be running, or "" if the witness has lost it too."""
    site = context.array.config.peer_site_name
    wait = Wait(context)
    first = latest = await peer.witness_polls.read_peer_counter()
    while first and latest == first and wait.idle_seconds < PEER_SILENCE_SECONDS:
        await wait.pause(f"checking at the witness whether {site} is running")
        latest = await peer.witness_polls.read_peer_counter()
    if not latest:
        return f"no witness shows whether {site} is running"
    return "" if latest == first else f"the witness shows that {site} is running"


@step("backup.can-restore", is_read_only=True)
async def _can_restore(context: Context, request: _PairsRequest) -> bool:
    """Return True if the replicas of the pairs at this site can be restored as they are."""
    replicas = [each for each in context.array.volumes.groups.members.values() if each.pair in request.pairs]
    return _find_replica_problem(context.array, replicas, ()) is None


@step("backup.has-failed-disk", is_read_only=True)
async def _has_failed_disk(context: Context, request: _PairsRequest) -> bool:
    """Return True if the disk of one of the pairs has lost writes, hangs, or is unreadable at this site."""
    for volume in [each for each in context.array.volumes.values() if each.shared_name in request.pairs]:
        if _has_lost_writes(context.array, volume.name):
            return True
        if not (await is_store_intact(volume) and await _is_readable(volume)):
            return True
    return False


@step("backup.has-replicas", is_read_only=True)
async def _has_replicas(context: Context, request: _PairsRequest) -> bool:
    """Return True if one of the pairs is online at this site."""
    peer = context.array.peer
    return peer is not None and any(each in peer.controls for each in request.pairs)


def _plan_takeover(context: Context, replicas: Sequence[Member]) -> Plan:
    """Plan the forced takeover of ``replicas``, with the other pairs of their group that must follow them."""
    array = context.array
    peer = array.config.peer_site_name
    others = list(_list_followers(array, replicas))
    pairs = [each.pair for each in (*replicas, *others)]
    names = list_names(pairs)
    risk = f"{context.site} takes over {names}: if {peer} still serves hosts, both sites accept writes (split brain)"
    losses = [Loss(LossKind.DATA, peer, risk)]

    # The other pairs are taken over but not restored, so hosts get the data of their local replicas.
    for other in others:
        record = array.metadata.load_pair(other.pair)
        serial = array.config.serial
        if not record.is_complete(serial) or serial in (*record.quarantined, *record.disk_failed):
            raise UserError(
                f"volume {other.volume} would be taken over too, and its replica at this site is incomplete",
                fix=f"restore the whole group {other.group}",
            )
        losses.append(Loss(LossKind.DATA, other.pair, f"any writes to {other.pair} that only {peer} has are missing"))
        losses.append(
            Loss(LossKind.HOST_DISK, other.pair, f"pair {other.pair} may get a new WWID, and its hosts must rescan")
        )

    imaged = (each for each in pairs if array.metadata.load_pair(each).image)
    losses += (Loss(LossKind.SNAPSHOTS, each, f"the resync image of {each} is discarded") for each in imaged)
    return Plan((f"serve {names} at {context.site} without {peer}",), tuple(losses))


def _list_followers(array: Array, replicas: Sequence[Member]) -> Iterator[Member]:
    """Yield the other pairs that a takeover of ``replicas`` affects, because a group with an arbiter moves as one."""
    first = replicas[0]
    settings = array.metadata.load_pair(first.pair).settings
    if first.mode is Mode.ACTIVE_ACTIVE or (settings is not None and settings.has_auto_failover):
        others = array.volumes.groups.list_others(first.group, first.volume)
        yield from (each for each in others if each not in replicas and _is_replica(array, each))


async def take_over(context: Context, names: Collection[str]) -> None:
    """Make the replicas of the volumes ``names`` the P-VOLs by force, whatever data they have. Raises UserError."""
    for control, epoch in [(each, each.epoch) for each in context.array.volumes.list_controls(names)]:
        try:
            if control.epoch == epoch:  # otherwise it has followed its group
                await control.request(PairRequest(PairVerb.TAKEOVER, control.serial, force=True))
        except PairRefused as refused:
            replica = control.replica
            problem = f"pair {replica.identity.name}: takeover refused: {refused.describe(replica.sites)}"
            raise UserError(problem, fix="see pairvol health, and repeat the command") from None
