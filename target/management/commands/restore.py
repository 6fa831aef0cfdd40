"""The command ``snapshot restore``, and the plan, the abort and the wait for the pairs of every restore. [IO]"""

import logging
import time
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict, replace

from storage_model.errors import UserError
from storage_model.formats import Message, Request
from storage_model.options.sizes import format_bytes
from storage_model.pair.record import PairRefused
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairRole, PairState, PairVerb
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME, is_shim_name
from storage_model.shell import format_command
from storage_model.snapshot import RestoreSize, describe_lost_regions, describe_suspicion
from target.api.commands.hosts import list_replacement_steps
from target.api.commands.snapshot import SNAPSHOT_RESTORE, RestoreRequest, RestoreResult, SnapshotInfo
from target.api.plan import Loss, LossKind, Plan, SpaceNeed, name_omitted_member
from target.array.array import Array
from target.array.restores.restore_pairs import SETTLE_SECONDS, RestoredPairs
from target.array.restores.restore_sources import RestoreSource, RestoreSubject, SnapshotSource
from target.array.serving.served_volume import ServedVolume
from target.array.snapshot_operations import find_snapshot, find_volumes
from target.catalog.catalog import Catalog
from target.catalog.groups import Groups
from target.management.commands.newer_data import list_backups_of
from target.management.commands.other_site import advise_running_at
from target.management.commands.snapshots import (
    check_disks_respond,
    check_names,
    describe_snapshot,
    list_abort_losses,
    list_space_needs,
    report_while,
)
from target.management.execution.context import Context, PeerUnavailable, Wait, handles, intent, is_link_trusted, step
from target.management.pair_control.progress import GroupProgress
from target.replication.control.control import PairControl
from target.replication.data_path.status_report import build_pair_status
from target.replication.replica import quorum_state
from target.replication.replica.replica import Replica
from target.scsi.unit.logical_unit import LogicalUnit
from target.snapshots.rollback import SnapshotRollback
from target.volumes.store_access import StoreUnresponsive

log = logging.getLogger("pairvol.management")

MAX_NAMED_HOSTS = 8
MAX_OUTAGE_SECONDS = 60.0
"""How long the peer may be away and still get its P-VOLs back. After that, hosts are assumed to have failed over."""


class _PairsRequest(Request, frozen=True):
    sizes: dict[str, RestoreSize]
    """The effect of the restore at the sender, by pair name."""


class _Hosts(Message, frozen=True):
    """The hosts that may have the volumes mounted, each as ``NAME at SITE``."""

    logged_in: tuple[str, ...] = ()
    disconnected: tuple[str, ...] = ()
    """The hosts whose sessions have ended without a logout."""


class _PeerEffects(Message, frozen=True):
    hosts: _Hosts
    space: tuple[SpaceNeed, ...]


class _SwapRequest(Request, frozen=True):
    pair: str
    epoch: int


class _Restoration(Request, frozen=True):
    """The pairs that a restore changes only for its duration."""

    subject: str
    """The names of all of them."""
    split_epochs: dict[str, int]
    """The epoch in which it splits each pair that was not split before. A later split is the operator's."""
    borrowed: tuple[str, ...]
    """The active/passive pairs whose P-VOLs it takes from the peer."""


@handles(SNAPSHOT_RESTORE)
async def restore_snapshot(context: Context, request: RestoreRequest) -> RestoreResult:
    """Restore the volumes of a snapshot, or abort an unfinished restore. Then wait for the resync of their pairs."""
    array = context.array
    site = request.site
    check_names(request)
    if site is not None and not array.config.is_this_site(site):
        raise UserError(f"--site {site}: a restore runs at the snapshot's site", fix=advise_running_at(site))

    records = find_snapshot(array, request.name, request.snapshot)
    source = array.restores.open_snapshot(records)
    if request.abort:
        plan = plan_abort(context, source, keeps_wwids=request.keep_wwid)
    else:
        plan = await _plan_restore(context, source, keeps_wwids=request.keep_wwid)
    await context.present(plan.for_group(request.name, source.volumes))

    outcome = RestoreOutcome(context, source.volumes, plan, is_aborted=request.abort)
    async with returning_pairs(context, array.restores.find_pairs(source.volumes), outcome.notes):
        if request.abort:
            await run_abort(context, source)
        else:
            # Look the snapshot up again, because its state may have changed during the planning.
            source = array.restores.open_snapshot(find_snapshot(array, request.name, request.snapshot))
            outcome.restored_bytes = await run_restore(context, source, keeps_wwids=request.keep_wwid)

    if added := [each for each in find_volumes(array, request.name) if each not in source.volumes]:
        outcome.notes.append(f"the snapshot does not include {', '.join(added)}, which kept the present data")
    records = array.snapshots.table.list_records(number=records[0].number) or records
    return outcome.describe(describe_snapshot(array, records))


class RestoreOutcome:
    """The result of the restore of ``volumes`` or of its abort, as it accumulates. Create it before any change."""

    def __init__(self, context: Context, volumes: Sequence[str], plan: Plan, *, is_aborted: bool = False) -> None:
        self._array = context.array
        self._volumes = volumes
        self._is_aborted = is_aborted
        self._old_wwids = _read_wwids(_find_units(context.array, volumes))
        self.restored_bytes = 0
        self.notes = [] if is_aborted else [loss.text for loss in plan.losses if loss.kind is LossKind.HOST_DISK]

    def describe(self, source: SnapshotInfo) -> RestoreResult:
        """Return the result, with the present state of the volumes."""
        pairs = self._array.restores.find_pairs(self._volumes)
        units = _find_units(self._array, self._volumes)
        attachments = self._array.server.attachments
        stale_hosts = {host for unit in units.values() for host in attachments.list_stale_hosts(unit)}
        return RestoreResult(
            **asdict(source),
            notes=tuple(self.notes),
            is_aborted=self._is_aborted,
            restored_bytes=self.restored_bytes,
            pairs={each.replica.identity.name: quorum_state.format_state(each.replica) for each in pairs.controls},
            wwids=_read_wwids(units),
            old_wwids=self._old_wwids,
            stale_hosts=tuple(sorted(stale_hosts)),
        )


def _find_units(array: Array, volumes: Iterable[str]) -> dict[str, LogicalUnit]:
    """Return the LU of each of ``volumes`` that has one, by name."""
    members = array.volumes.groups.members
    units = {name: array.units.get(members[name].lun) for name in volumes if name in members}
    return {name: unit for name, unit in units.items() if unit is not None}


def _read_wwids(units: Mapping[str, LogicalUnit]) -> dict[str, str]:
    return {name: unit.identity.linux_wwid for name, unit in units.items()}


def plan_abort(context: Context, subject: RestoreSubject, *, keeps_wwids: bool) -> Plan:
    """Plan to give up the restore ``subject``. Raises UserError."""
    restores = context.array.restores
    if keeps_wwids:
        raise UserError("--keep-wwid does not apply to --abort", fix="omit it")
    if not any(each is not None and each.key == subject.key for each in map(restores.find, subject.volumes)):
        raise UserError(f"{subject.label} is not being restored", fix="see pairvol snapshot list")
    restores.find_pairs(subject.volumes).check_peer_usable()
    return Plan((f"abort the restore of {subject.label}",), list_abort_losses(context.array, subject.volumes))


async def run_abort(context: Context, subject: RestoreSubject) -> None:
    await report_while(context, context.array.restores.abort(subject.key), lambda: "stopping the restore")


async def _plan_restore(context: Context, source: SnapshotSource, *, keeps_wwids: bool) -> Plan:
    """Plan to start, continue or wait for the restore of a snapshot. Raises UserError if it is impossible."""
    array = context.array
    pairs = array.restores.find_pairs(source.volumes)
    if source.key in array.restores.running:
        return Plan((f"wait for the running restore of {source.label}",))
    array.restores.check(source)
    if source.has_begun:
        return Plan((f"continue the restore of {source.label}",))
    pairs.check_usable()
    await check_disks_respond(array, source.volumes)

    sizes = {each.volume: await SnapshotRollback(array.snapshots).measure(each) for each in source.records}
    plan = await plan_rollback(context, source.label, sizes, pairs, keeps_wwids=keeps_wwids)
    needs = {name: count_growth(array.volumes[name], size) + size.copied_bytes for name, size in sizes.items()}

    snapshot = f"{source.records[0].scope}/{source.records[0].name}"
    if lost := describe_lost_regions(source.records):
        text = f"{lost} become zeros, because the snapshot has lost them"
        plan += Plan(losses=(Loss(LossKind.DATA, snapshot, text),))
    if suspicion := describe_suspicion(source.records):
        plan += Plan(losses=(Loss(LossKind.DATA, snapshot, f"the restored data may be wrong, because {suspicion}"),))
    return Plan(space=await list_space_needs(context, needs)) + plan


async def plan_rollback(
    context: Context, label: str, sizes: Mapping[str, RestoreSize], pairs: RestoredPairs, *, keeps_wwids: bool
) -> Plan:
    """Plan to return the volumes in ``sizes`` to the state ``label``. The caller adds the space at this site."""
    changed_bytes = sum(each.changed_bytes for each in sizes.values())
    amount = f" ({format_bytes(changed_bytes) if changed_bytes else 'none so far'})"
    if not all(each.is_compared for each in sizes.values()):
        amount = " (if there were any)"

    hosts = _find_hosts(context, list(sizes))
    peer = await _query_peer(context, pairs, sizes)
    array = context.array

    names = ", ".join(sizes)
    first = min(sizes)  # the subject of the losses; for a group, the caller substitutes the group's name
    rescan = "" if keeps_wwids else ", and the WWIDs change, so hosts must add the disks again"
    actions = [f"restore {names} to {label}", f"{'keep the' if keeps_wwids else 'assign new'} WWIDs"]
    if pairs.controls:
        actions.append(f"split and resync {', '.join(each.replica.identity.name for each in pairs.controls)}")
    losses = [Loss(LossKind.DATA, first, f"all writes to {names} since {label} are lost{amount}{rescan}")]
    losses += _list_torn_groups(array.volumes.groups, sizes)

    logged_in = hosts.logged_in + (peer.hosts.logged_in if peer else ())
    if keeps_wwids:
        _require_none(logged_in)
    users = [*logged_in, *hosts.disconnected, *(peer.hosts.disconnected if peer else ())]
    if peer is None:
        users.insert(0, f"any at {array.config.peer_site_name}, which is not reachable")
    if users:
        effect = f"corrupt {names} if still attached" if keeps_wwids else f"lose {names} until you reattach them"
        losses.append(Loss(LossKind.HOST_DISK, first, f"these hosts {effect}: {_format_hosts(users)}"))

    host_steps = () if keeps_wwids else _list_host_steps(array, sizes)
    return Plan(tuple(actions), tuple(losses), peer.space if peer else (), host_steps)


def _list_host_steps(array: Array, volumes: Iterable[str]) -> tuple[str, ...]:
    """Return the commands for the hosts that are attached to ``volumes`` at either site, if there are any."""
    units = _find_units(array, volumes)
    hosts = {host for unit in units.values() for host in array.server.attachments.list_hosts(unit.lun)}
    return tuple(list_replacement_steps(_read_wwids(units), sorted(hosts))) if hosts else ()


def _list_torn_groups(groups: Groups, restored: Collection[str]) -> Iterator[Loss]:
    """Yield a loss for each volume that keeps its data, while others of its group return to an earlier state."""
    for group in groups.by_name.values():
        others = [name for name in group.volumes if name not in restored]
        if len(others) == len(group.members):
            continue

        for name in others:
            text = f"group {group.name} is no longer consistent, because {name} is not restored and keeps its data"
            yield Loss(LossKind.DATA, name_omitted_member(group.name, name), text)


def count_growth(volume: ServedVolume, size: RestoreSize) -> int:
    """Return the bytes that a restore allocates in the file system of the volume."""
    return size.growth_bytes if volume.config.is_thin and volume.backend.regular_file is not None else 0


async def _query_peer(context: Context, pairs: RestoredPairs, sizes: Mapping[str, RestoreSize]) -> _PeerEffects | None:
    """Return the effects of the restore of the volumes in ``sizes`` at the peer, or None if they are unknown."""
    replicas = [each.replica for each in pairs.paired]
    if not replicas:
        return _PeerEffects(_Hosts(), ())
    with suppress(PeerUnavailable):
        if all(each.is_connected for each in replicas):
            by_pair = {each.identity.name: sizes[each.identity.volume_name] for each in replicas}
            return await context.peer.run(_find_peer_effects, _PairsRequest(by_pair))
    return None


@step("snapshot.restore-effects", is_read_only=True)
async def _find_peer_effects(context: Context, request: _PairsRequest) -> _PeerEffects:
    """Return the hosts of the pairs, and the space for their resync. Only a resync image may be dropped for space.

    A hung disk needs no space, because it gets no resync until it is repaired.
    """
    array = context.array
    needs = {}
    for pair in array.config.pairs:
        if (size := request.sizes.get(pair.name)) is not None:
            kinds = {each.kind for each in array.snapshots.table.list_records(volume=pair.volume) if not each.problem}
            copied_bytes = size.overwritten_bytes if any(not kind.is_temporary for kind in kinds) else 0
            needs[pair.volume] = count_growth(array.volumes.require(pair.volume), size) + copied_bytes

    space: tuple[SpaceNeed, ...] = ()
    with suppress(StoreUnresponsive):
        await check_disks_respond(array, needs)
        space = await list_space_needs(context, needs) if is_link_trusted(array) else ()  # the needs reveal paths
    return _PeerEffects(_find_hosts(context, list(needs)), space)


def _find_hosts(context: Context, volumes: Sequence[str]) -> _Hosts:
    """Return this site's hosts of ``volumes``. A session that only may see one of them counts too."""
    array = context.array
    members = array.volumes.groups.members
    units = [array.units[members[volume].lun] for volume in volumes]  # that of an offline volume is a placeholder
    luns = {unit.lun for unit in units}
    nexuses = [each.nexus for each in array.portal.logged_in if each.nexus and each.origin != context.origin]
    hosts = {each.initiator_name for each in nexuses if not luns.isdisjoint(array.server.nexuses.visible_units(each))}
    hosts.update(host for lun in luns for host in array.list_initiators(lun))
    hosts = {host for host in hosts if not is_shim_name(host)}  # a shim caches no data
    lost = {each.initiator_name for unit in units for each in array.server.attachments.list_lost_users(unit)}
    return _Hosts(
        tuple(f"{host} at {context.site}" for host in sorted(hosts - {ADMIN_INITIATOR_NAME})),
        tuple(f"{host} at {context.site} (disconnected)" for host in sorted(lost - hosts)),
    )


def _format_hosts(hosts: Sequence[str]) -> str:
    more = f" and {len(hosts) - MAX_NAMED_HOSTS} more" if hosts[MAX_NAMED_HOSTS:] else ""
    return ", ".join(hosts[:MAX_NAMED_HOSTS]) + more


def _require_none(logged_in: Sequence[str]) -> None:
    if logged_in:
        raise UserError(
            f"--keep-wwid: hosts are logged in: {_format_hosts(logged_in)}", fix="log them out, or omit the option"
        )


async def run_restore(context: Context, source: RestoreSource, *, keeps_wwids: bool) -> int:
    """Run the restore until the volumes are ready, and return the number of bytes that it has written."""

    async def prepare() -> None:
        if keeps_wwids:
            # Check again, because a host may have logged in since the plan.
            sizes = dict.fromkeys(source.volumes, RestoreSize())
            peer = await _query_peer(context, context.array.restores.find_pairs(source.volumes), sizes)
            _require_none(_find_hosts(context, list(sizes)).logged_in + (peer.hosts.logged_in if peer else ()))
            await _mark_backups(context, source.volumes)

    restore = context.array.restores.start(source, prepare, keeps_wwids=keeps_wwids)
    await report_while(context, restore.wait(), lambda: restore.progress)

    if context.array.config.state_dir is not None:
        context.scheduler.update()  # so that health no longer advises this restore
    if restore.total_bytes is None:
        raise UserError(f"{restore.label} was not restored: an earlier restore was ending", fix="repeat the command")
    return restore.written_bytes


async def _mark_backups(context: Context, volumes: Sequence[str]) -> None:
    """Make the next recovery points of ``volumes``, from either site, show a restore that their WWIDs do not show."""
    names = {name for volume in volumes for name in list_backups_of(context, volume)}
    now = int(time.time())

    def mark(catalog: Catalog) -> Catalog:
        for name in names.intersection(catalog.backups):
            backup = catalog.backups[name]
            catalog = catalog.with_backup(name, replace(backup, restored_at=max(now, backup.restored_at + 1)))
        return catalog

    if names:
        await context.catalog.change(mark)
        context.scheduler.update()  # this cancels a transfer that has yet to take its snapshot


@asynccontextmanager
async def returning_pairs(context: Context, pairs: RestoredPairs, notes: list[str]) -> AsyncIterator[None]:
    """Return the pairs to their present roles and states after the block. Add the steps that are left to ``notes``."""
    if not pairs.controls:
        yield
        return

    # An interrupted command has already split and swapped the pairs, so only its intent has their original state.
    replicas = {each.replica.identity.name: each.replica for each in pairs.controls}
    subject = " ".join(sorted(replicas))
    earlier = context.find_intent(resume_restore, subject) or _Restoration(subject, {}, ())
    split_epochs = {name: _predict_split(each) for name, each in replicas.items() if each.state is not PairState.PSUS}
    borrowed = tuple(name for name, each in replicas.items() if _is_passive(each) or name in earlier.borrowed)
    restoration = _Restoration(subject, earlier.split_epochs | split_epochs, borrowed)

    async with context.intending(resume_restore, subject, restoration) as running:
        yield
        left = await _settle_pairs(context, pairs, restoration)
        running.is_kept = bool(left)
        notes += left


def _predict_split(replica: Replica) -> int:
    """Return the epoch in which a restore splits the pair. At an S-VOL, a swap precedes it."""
    return replica.record.committed.epoch + (1 if replica.role is PairRole.P_VOL else 2)


def _is_passive(replica: Replica) -> bool:
    return replica.role is PairRole.S_VOL and not replica.identity.is_active_active


async def _settle_pairs(context: Context, pairs: RestoredPairs, restoration: _Restoration) -> list[str]:
    """Wait for the resync, and for the return of the borrowed P-VOLs. Return the steps that are left."""
    first = pairs.controls[0]
    peer = context.array.config.peer_site_name
    name = first.group_name if len(pairs.controls) > 1 else first.replica.identity.name

    notes = []
    if await _wait_for_resync(context, pairs):
        with suppress(UserError):
            await resume_restore.function(context, restoration)
            await _wait_for_resync(context, pairs)
    elif first.replica.is_connected:
        notes.append(f"{name} is still suspended; see pairvol health")
    else:
        notes.append(f"{peer} is not connected; {name} resyncs when it is. If it does not, see pairvol health")

    if _list_borrowed(context, restoration):
        command = format_command("pairvol pair swap {} --to {}", name, peer)
        notes.append(f"this site is now the primary; if that lasts, run {command}")
    return notes


@intent("snapshot restore")
async def resume_restore(context: Context, request: _Restoration) -> None:
    """Return the pairs of an interrupted restore command to their earlier states and roles.

    A restore splits its pairs, and swaps those in ``request.borrowed`` to make this site their primary. This function
    resyncs them and swaps them back. They are not swapped back if the peer stays away, or after a takeover.

    ``target.array.restores.restore`` itself continues a restore that has begun to change its volumes.
    """
    if request.borrowed and not await _wait_for_peer(context):
        log.warning("%s: this site stays the primary after the restore, because its peer is away", request.subject)
        # Store the decision, so that a later retry does not swap either.
        request = replace(request, borrowed=())
        async with context.intending(resume_restore, request.subject, request) as running:
            running.is_kept = True

    controls = _find_controls(context, (*request.split_epochs, *request.borrowed))
    epochs = [control.replica.record.committed for control in controls]
    if any(committed.superseded or committed.empty_at for committed in epochs):  # a takeover or a rebuild came first
        return

    # If an error is raised below, the request stays stored, and the reconciler calls this function again.
    await _resync_own_splits(context, controls, request.split_epochs)

    # A pair that is neither in sync nor armed at this point was split by an operator, and keeps its roles.
    is_settled = all(build_pair_status(each.replica).is_settled for each in controls)
    if is_settled and (borrowed := _list_borrowed(context, request)):
        replica = borrowed[0].replica
        swap = _SwapRequest(replica.identity.name, replica.record.committed.epoch)
        async with context.both_sites() as peer:
            await peer.run(_take_back, swap)


async def _resync_own_splits(context: Context, controls: list[PairControl], split_epochs: Mapping[str, int]) -> None:
    """Start the resync of each pair that the restore itself has split. Raises UserError until all have settled."""
    unsettled = []
    for control in controls:
        replica = control.replica
        name = replica.identity.name
        if context.array.volumes.require(replica.identity.volume_name).unit.is_restoring:
            raise UserError(f"the restore of {name} has not finished", fix="see pairvol health")
        if not replica.is_connected:
            raise UserError(f"{replica.sites.peer} is not connected", fix="see pairvol health")

        epoch = replica.record.committed.epoch
        is_own_split = replica.state is PairState.PSUS and epoch == split_epochs.get(name)
        if is_own_split and replica.role is PairRole.P_VOL and replica.record.pending_restore is None:
            await _change_pair(control, PairRequest(PairVerb.RESYNC, control.serial, epoch))
        if replica.state in (PairState.COPY, PairState.PSUE) or replica.record.pending_restore or replica.is_in_doubt:
            unsettled.append(name)
    if unsettled:
        raise UserError(f"{', '.join(unsettled)}: not in sync yet", fix="see pairvol health")


async def _wait_for_peer(context: Context) -> bool:
    """Return False if the link stays down for ``MAX_OUTAGE_SECONDS``."""
    wait = Wait(context)
    while context.array.peer is not None and not context.array.peer.link.is_up:
        if wait.idle_seconds > MAX_OUTAGE_SECONDS:
            return False
        await wait.pause(f"waiting for {context.array.config.peer_site_name}")
    return True


def _find_controls(context: Context, names: Iterable[str]) -> list[PairControl]:
    """Return those of the pairs ``names`` that still exist."""
    controls = {} if context.array.peer is None else context.array.peer.controls
    found = (controls[name] for name in dict.fromkeys(names) if name in controls)
    return [each for each in found if each.replica.role is not PairRole.SMPL]


def _list_borrowed(context: Context, restoration: _Restoration) -> list[PairControl]:
    """Return the borrowed pairs whose P-VOLs are still here. That of a quorum disk stays with a host that wins it."""
    controls = [each for each in _find_controls(context, restoration.borrowed) if each.replica.role is PairRole.P_VOL]
    return [] if any(quorum_state.get_owner(each.replica) for each in controls) else controls


async def _change_pair(control: PairControl, request: PairRequest) -> None:
    try:
        await control.request(request)
    except PairRefused as refused:
        sites = control.replica.sites
        problem = f"pair {control.replica.identity.name}: {request.verb.describe(sites)} refused"
        raise UserError(f"{problem}: {refused.describe(sites)}", fix="see pairvol health") from None


async def _wait_for_resync(context: Context, pairs: RestoredPairs) -> bool:
    """Report the progress until all pairs are in PAIR, or armed again. Return False if they stay suspended."""
    replicas = [each.replica for each in pairs.controls]

    def is_settled(replica: Replica) -> bool:
        is_resynced = replica.record.pending_restore is None and not replica.record.quarantined
        return is_resynced and build_pair_status(replica).is_settled

    wait = Wait(context)
    progress = GroupProgress()
    while not all(map(is_settled, replicas)):
        is_copying = any(each.state is PairState.COPY for each in replicas)
        if not is_copying and (wait.idle_seconds > SETTLE_SECONDS or not replicas[0].is_connected):
            return False
        await wait.pause(progress.measure(list(map(build_pair_status, replicas))), has_advanced=is_copying)
    return True


@step("snapshot.swap")
async def _take_back(context: Context, request: _SwapRequest) -> None:
    """Take back the P-VOLs of the group of a pair, which the peer has needed for a restore."""
    name = request.pair
    peer = context.array.peer
    if peer is None or (control := peer.controls.get(name)) is None:
        raise UserError(f"pair {name} is offline", fix="see pairvol health")

    # The peer has finished the resync, but its report of that may still be in flight.
    wait = Wait(context)
    replicas = control.group.replicas
    while any(each.state is PairState.COPY for each in replicas.members) and wait.idle_seconds < SETTLE_SECONDS:
        await wait.pause(f"waiting for the end of the resync of {name}")

    swap = PairRequest(PairVerb.SWAP_RESYNC, control.serial, request.epoch, no_copy=True, group=True)
    await _change_pair(control, swap)
