"""The command ``volume move``, which gives one site's replica a new backing store and resyncs it. [IO]

The replica is durably marked as quarantined before its store changes, so it serves no host and is no resync source
after a crash at any point. The site record is written next, and the resync starts last. A stored intent covers all
three.
"""

import asyncio
import logging
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

from storage_model.errors import ErrorCode, UnknownName, UserError, suggest_name
from storage_model.formats import Request
from storage_model.pair.record import PairRefused
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairRole, PairState, PairVerb
from storage_model.protocol.pair_status import PairStatus
from storage_model.quoting import quote
from storage_model.shell import format_command
from target.api.commands.pair import UsageRequest
from target.api.commands.stores import VOLUME_MOVE, VolumeMoveRequest, VolumeMoveResult
from target.api.local_fields import LocalOnly
from target.api.plan import Loss, LossKind, Plan, SpaceNeed
from target.array.restores.restore_sources import find_unfinished
from target.configuration.config import ArrayConfig
from target.configuration.pairs import PairConfig
from target.configuration.site_record import DefaultStore, Store
from target.configuration.volumes import VolumeConfig
from target.management.commands.array_pairs import gather_usage
from target.management.commands.snapshots import list_abort_losses
from target.management.commands.volume.accept import (
    list_replica_losses,
    list_snapshot_losses,
)
from target.management.commands.volume.new_store import (
    check_new_file,
    choose_new_store,
    create_store,
    hosts_held,
    is_store_intact,
    switch_store,
)
from target.management.commands.volume.relocation import try_relocate
from target.management.commands.volume_facts import VolumeRequest, measure_data, open_volume
from target.management.execution.context import Context, Site, Wait, handles, intent, require_trusted_link, step
from target.management.execution.space import list_store_needs
from target.management.pair_control.group_advice import find_resync_tear
from target.management.pair_control.progress import measure_progress
from target.management.reconcile.site_volume import find_store
from target.management.reconcile.stores import list_overwrite_losses
from target.replication.control.control import PairControl
from target.replication.control.store_change import (
    check_settled,
    find_source_problem,
    locked_for_store_change,
    start_rebuild,
    suspend_failover,
)
from target.replication.data_path.status_report import build_pair_status
from target.replication.replica import quorum_state
from target.replication.replica.replica import Replica
from target.replication.resync.data_scan import Content, has_data, scan_content

log = logging.getLogger("pairvol.management")

_HAND_WRITTEN_FIX = "give it a new file or device there, restart the array, and repeat this command without --file"
CATCH_UP_SECONDS = 5.0
SETTLE_SECONDS = 10.0
"""The time to wait for the start of the copy to show at this site, and for the arbiter after the copy."""


class _PairRequest(Request, frozen=True):
    pair: str


class _Order(Request, frozen=True):
    """The replica of ``pair`` moves to ``store``, or to a new one. ``accepted`` has the confirmed losses."""

    pair: str
    store: Annotated[Store | None, LocalOnly("--file")] = None
    accepted: tuple[Loss, ...] = ()


@dataclass(frozen=True, slots=True)
class _Move:
    """The planned move of the local replica. ``is_done`` is True if an earlier run has given it ``store``."""

    volume: VolumeConfig
    pair: PairConfig
    store: Store
    size_bytes: int
    plan: Plan
    is_done: bool = False
    discards_writes: bool = False
    """True if the source of the resync lacks data of this replica."""


@handles(VOLUME_MOVE)
async def move_volume(context: Context, request: VolumeMoveRequest) -> VolumeMoveResult:
    """Replace the store of one replica, and wait for the resync unless ``no_wait`` is set."""
    config = context.array.config
    is_here = not request.site or config.is_this_site(request.site)
    if request.file is not None and not is_here:
        problem = f"--file works only on the machine of {config.peer_site_name}"
        raise UserError(problem, fix="run the command there, or omit --file", code=ErrorCode.FORBIDDEN)

    # If the file is the volume's own store at a new place, nothing needs to be copied.
    if request.file is not None:
        async with context.this_site():
            if relocated := await try_relocate(context, request.name, request.file):
                return relocated

    _, pair = _find_replica(context.reloader.config, request.name)
    store = None if request.file is None else Store(file=request.file)
    async with context.both_sites() as peer:
        site: Site = context if is_here else peer
        plan = await site.run(plan_move, _Order(pair.name, store))
        await context.present(plan)
        before = await gather_usage(context, UsageRequest((pair.name,)))
        result = await site.run(replace_store, _Order(pair.name, store, plan.losses))
    context.progress(f"{result.site}: the replica of {result.name} is in {result.file}")

    # The locks have been released, because the copy can take hours.
    control = _require_control(context, pair.name) if request.no_wait else await _wait_for_copy(context, pair.name)
    after = await gather_usage(context, UsageRequest((pair.name,)))
    changes = after.find_wwid_changes(before, [control.status()])
    return replace(result, state=quorum_state.format_state(control.replica), wwid_changes=changes)


@step("volume.plan-move", is_read_only=True)
async def plan_move(context: Context, request: _Order) -> Plan:
    """Return the effects of :func:`replace_store`. Raises UserError if it cannot succeed."""
    require_trusted_link(context.array)  # the plan reveals paths
    return (await _prepare_move(context, request)).plan


@step("volume.move")
async def replace_store(context: Context, request: _Order) -> VolumeMoveResult:
    """Change the store of the local replica, unless an earlier run has, and start the resync."""
    move = await _prepare_move(context, request)
    if loss := _find_unconfirmed_loss(move, request):
        raise UserError(f"nothing was changed, because now {loss.text}", fix="see pairvol health")
    volume = open_volume(context, move.volume.name)
    location = move.store.location

    # An interrupted run may have switched the store, but not yet written the record or started the resync.
    if move.is_done:
        control = _require_control(context, request.pair)
        if find_store(_find_replica(context.reloader.config, volume.name)[0], volume.base) != move.store:
            await volume.set_store(move.store, move.size_bytes, is_move=True)
        if control.replica.is_quarantined:
            await context.array.restores.abandon(volume.name)
            await start_rebuild(control, asyncio.sleep, force=move.discards_writes)
        return VolumeMoveResult(volume.name, context.site, location, old=None, is_changed=False, state="")

    old = find_store(move.volume, volume.base)
    volume_id = await create_store(move.volume, move.store, move.size_bytes)
    async with context.intending(resume_move, request.pair, replace(request, store=move.store)):
        await _switch(context, move, volume_id)
    old_location = None if old is None else old.location
    return VolumeMoveResult(volume.name, context.site, location, old=old_location, is_changed=True, state="")


@intent("volume move")
async def resume_move(context: Context, request: _Order) -> None:
    """Complete a move that has given up the local replica, unless that now has losses that were not confirmed."""

    def has_begun() -> bool:
        control = _find_control(context, request.pair)
        return control is not None and control.replica.is_quarantined

    if not has_begun():
        return

    move = await _prepare_move(context, request)  # without a lock, because it waits
    if loss := _find_unconfirmed_loss(move, request):
        log.warning("pair %s: volume move cancelled, because now %s; see pairvol health", request.pair, loss.text)
        return

    async with context.both_sites():
        if has_begun():
            await context.run(replace_store, request)


def _find_unconfirmed_loss(move: _Move, order: _Order) -> Loss | None:
    """Return a loss that has appeared since the plan. That of redundancy does not count: a resync may have ended."""
    new = (each for each in move.plan.losses if each not in order.accepted)
    return next((each for each in new if each.kind is not LossKind.REDUNDANCY), None)


@step("volume.check-source", is_read_only=True)
async def check_source(context: Context, request: _PairRequest) -> str:
    """Return a defect that an operator can accept in this replica as the source of a rebuild, as a predicate, or "".

    Raises UserError if the replica cannot be the source.
    """
    replica = _require_control(context, request.pair).replica
    if context.array.volumes.require(replica.identity.volume_name).unit.is_restoring:
        raise UserError(
            "the only other replica is being restored; nothing was changed", fix="see pairvol snapshot list"
        )
    if problem := find_source_problem(replica, accepts_stale=True):
        raise UserError(f"the only other replica {problem}; nothing was changed", fix="see pairvol health")
    return find_source_problem(replica, accepts_stale=False)


def _find_replica(config: ArrayConfig, name: str) -> tuple[VolumeConfig, PairConfig]:
    """Return the volume called ``name``, or else that of the pair ``name``, with its pair. Raises UserError."""
    volumes = {volume.name: volume for volume in config.volumes}
    pairs = {pair.name: pair for pair in config.pairs} | {pair.volume: pair for pair in config.pairs}
    if name in pairs:
        return volumes[pairs[name].volume], pairs[name]
    if name in volumes:
        command = format_command("pairvol volume set {} --active-passive", name)
        raise UserError(
            f"volume {name} is not replicated, so it has no second copy to rebuild from",
            fix=f"replicate it first with {command}, or move its store while the array is stopped, and then give the"
            " new path with --file",
        )
    raise UnknownName(f"{config.site_name} has no volume {quote(name)}{suggest_name(name, volumes)}", name)


def _find_control(context: Context, pair: str) -> PairControl | None:
    return None if context.array.peer is None else context.array.peer.controls.get(pair)


def _require_control(context: Context, pair: str) -> PairControl:
    if (control := _find_control(context, pair)) is None:
        site = context.array.config.site_name
        raise UserError(f"pair {pair} is offline or missing at {site}", fix="see pairvol health there for the cause")
    return control


# Planning


async def _prepare_move(context: Context, order: _Order) -> _Move:
    """Choose the new store of this site's replica, and plan the move to it. Raises UserError.

    The command can be repeated, so there are three cases:
    - The replica has its new store, and its rebuild has started or ended. The plan is empty.
    - It has the new store, but is still quarantined. Only the rebuild remains.
    - It has its old store, or is offline and so has no ``control``. It needs a store and a rebuild.
    """
    config = context.reloader.config
    array = context.array
    site = context.site
    name = order.pair
    if (pair := next((each for each in config.pairs if each.name == name), None)) is None:
        raise UserError(f"pair {name} is not configured", fix="see pairvol volume list")
    volume = next(each for each in (*array.config.volumes, *config.volumes) if each.name == pair.volume)
    control = _find_control(context, name)
    status = _require_status(context, name, volume, control)

    site_volume = open_volume(context, volume.name)
    default_store = context.record.default_store
    old = find_store(volume, site_volume.base)
    store = order.store
    size_bytes = array.volumes[volume.name].size_bytes if control else max(status.size_bytes, volume.size_bytes or 0)
    is_intact = control is not None and await is_store_intact(array.volumes[volume.name])
    # A volume from a hand-written configuration file keeps its path, because commands do not edit that file. Each
    # check_is_managed below raises for such a volume, with the edit that the operator must make.
    if not volume.is_managed:
        if volume.file is None:
            accept = format_command("pairvol volume accept {}", volume.name)
            volume.check_is_managed(f"name a new store there, restart, and run {accept}")
        if store not in (None, old):
            volume.check_is_managed(_HAND_WRITTEN_FIX)
        store = old

    # Detect a repeated command. Without --file, one sign is a store that an earlier move has generated. Its name alone
    # does not show that, because a new replica also gets a numbered name if the store of a former one still exists.
    is_moved = site_volume.record is not None and site_volume.record.is_moved
    is_generated = is_moved and old is not None and _is_generated(old, volume.name, default_store)
    is_done = control is not None and is_intact and await _is_replaced(control.replica, old, store, is_generated)
    if control is not None and not is_done and (is_intact or array.volumes[volume.name].store.is_stalled):
        volume.check_is_managed(_HAND_WRITTEN_FIX)
    if is_done and control is not None and old is not None and not control.replica.is_quarantined:
        if order.store is None and control.replica.state is not PairState.COPY:
            volume.check_is_managed(_HAND_WRITTEN_FIX)  # nothing shows that this store is a new one
        return _Move(volume, pair, old, size_bytes, Plan(), is_done=True)

    # A rebuild remains. Find out what it overwrites, and how much space it needs.
    losses = await _list_lost_writes(context, name, must_settle=not is_done)
    discards_writes = bool(losses)
    space: list[SpaceNeed] = []
    if is_done:
        assert control is not None and old is not None
        store = old
        content = await scan_content(control.replica.volume)
    else:
        store = store or await choose_new_store(site_volume, default_store, size_bytes)
        content = Content.EMPTY
        if store.file is not None:
            path = Path(store.file)
            content = await check_new_file(context, volume, path, size_bytes)
            data_bytes = await context.peer.run(measure_data, VolumeRequest(name)) if volume.is_thin else size_bytes
            space += await list_store_needs(array, path, data_bytes)
        losses += list_snapshot_losses(array.snapshots.table.list_records(volume=volume.name), site)

    # The rebuild also aborts an unfinished restore, and may leave the group with a mix of both sites' data (a tear).
    if control is not None and (restore := find_unfinished(array.volumes, volume.name)) is not None:
        losses += list_abort_losses(array, restore.volumes)
    if control is not None and not status.is_active_active:  # an active/active group moves to the peer as a whole
        group = [build_pair_status(each) for each in control.group.replicas.values()]
        losses += filter(None, [find_resync_tear([status], group, status.peer_name)])
    losses += list_overwrite_losses(content, store.location)
    if is_intact and status.replication_state is PairState.PAIR:
        text = f"volume {volume.name} has only one replica until the copy has ended"
        losses.append(Loss(LossKind.REDUNDANCY, volume.name, text))

    action = f"copy volume {volume.name} from {config.peer_site_name} to {store.location} at {site}"
    if status.is_active_active and status.role is PairRole.P_VOL:
        action += f", and make {config.peer_site_name} the primary site of group {pair.group}"
    plan = Plan((action,), tuple(dict.fromkeys(losses)), tuple(space))
    return _Move(volume, pair, store, size_bytes, plan, is_done, discards_writes)


def _require_status(context: Context, name: str, volume: VolumeConfig, control: PairControl | None) -> PairStatus:
    """Return the status of the pair ``name``, even if its volume is offline. Raises UserError unless it is paired."""
    offline = context.array.units[volume.lun].offline
    offline_status = None if offline is None else offline.status
    status = offline_status if control is None else control.status()
    if status is None or status.state is PairState.SMPL:
        raise UserError(
            f"pair {name} has not been created, so there is no second copy",
            fix=format_command("run pairvol cci paircreate {}", name),
        )
    return status


async def _list_lost_writes(context: Context, name: str, *, must_settle: bool) -> list[Loss]:
    """Return the losses if the peer's replica becomes the only one. Raises UserError if it cannot.

    The automatic resync that follows a restart may remove a loss or an error, so both are rechecked for a short time.
    With ``must_settle``, a pair that is disconnected or changing is an error too.
    """
    array = context.array
    peer = context.array.config.peer_site_name
    wait = Wait(context)
    while True:
        control = _find_control(context, name)
        replica = None if control is None else control.replica

        # No automatic resync comes for a replica that is offline or split, so waiting would not help.
        is_last_attempt = replica is None or replica.state is PairState.PSUS or wait.idle_seconds > CATCH_UP_SECONDS
        try:
            defect = await context.peer.run(check_source, _PairRequest(name))
            if replica is not None and must_settle:
                check_settled(replica)
        except UserError:
            if is_last_attempt:
                raise
        else:
            losses = list(list_replica_losses(array, name, replica))
            if defect:
                losses.append(
                    Loss(LossKind.DATA, name, f"pair {name} keeps only the replica at {peer}, which {defect}")
                )
            if is_last_attempt or not losses:
                return losses

        await wait.pause(f"waiting for the resync of pair {name}")


async def _is_replaced(replica: Replica, current: Store | None, wanted: Store | None, is_generated: bool) -> bool:
    """Return True if the replica's intact store ``current`` is the one that the command would give it."""
    if current is None or wanted not in (None, current):
        return False
    if replica.is_quarantined:
        return wanted is not None or not await has_data(replica.volume)
    if replica.disk_health.has_lost_writes or replica.identity.serial in replica.record.disk_failed:
        return False
    return wanted is not None or (is_generated and replica.state in (PairState.COPY, PairState.PAIR))


def _is_generated(store: Store, name: str, place: DefaultStore) -> bool:
    """Return True if a move of the volume ``name`` may have chosen ``store``, with the default store ``place``."""
    parent, _, own_name = (store.file or store.rbd or "").rpartition("/")
    is_in_place = bool(store.rbd) == bool(place.pool) and (place.pool or place.directory) in ("", parent)
    return is_in_place and re.fullmatch(rf"{re.escape(name)}\.[0-9]+(\.img)?", own_name) is not None


# Execution


async def _switch(context: Context, move: _Move, volume_id: str) -> None:
    """Move the replica to its new store, persist that, and start the resync. Hosts at this site retry meanwhile."""
    volume = move.volume
    pair = move.pair
    force = move.discards_writes
    array = context.array
    control = _find_control(context, pair.name)  # None if the replica is offline

    @asynccontextmanager
    async def guard(control: PairControl) -> AsyncIterator[None]:
        await suspend_failover(control)
        async with locked_for_store_change(control, force=force):
            yield

    # The peer becomes the source of the rebuild, so it first takes the P-VOLs by a planned swap.
    is_ready_p_vol = (
        control is not None and control.replica.is_failover_ready and control.replica.role is PairRole.P_VOL
    )
    if is_ready_p_vol and pair.is_active_active:
        # If the swap fails, guard still hands the P-VOLs over, but host commands at the peer may then fail.
        with suppress(UserError):
            await context.peer.run(take_p_vols, _PairRequest(pair.name))

    async with hosts_held(array, volume):
        await switch_store(context, volume, move.store, move.size_bytes, volume_id, guard, is_move=True)
        if (new_control := _find_control(context, pair.name)) is None:
            raise UserError(
                f"volume {volume.name} has its new store, but stays offline",
                fix=f"see pairvol health. If another volume of group {pair.group} is lost too, replace that one next",
            )
        if control is not None:
            await array.restores.abandon(volume.name)
        await start_rebuild(new_control, asyncio.sleep, force=force)
    if control is not None:
        return

    # The group was offline until now, so the stores that earlier moves have replaced still need their rebuild.
    for name, replica in list(new_control.group.replicas.items()):
        if replica.is_quarantined and await scan_content(replica.volume) is Content.EMPTY:
            await start_rebuild(_require_control(context, name), asyncio.sleep, force=False)


@step("volume.take-primary", needs_lock=False)
async def take_p_vols(context: Context, request: _PairRequest) -> None:
    """Move the P-VOLs of an active/active group to this site by a planned swap, if that is possible now."""
    control = _require_control(context, request.pair)
    if control.replica.is_failover_ready:
        with suppress(PairRefused):
            await control.request(PairRequest(PairVerb.SWAP_RESYNC, control.serial, control.epoch))


async def _wait_for_copy(context: Context, name: str) -> PairControl:
    """Report the progress of the pair's copy until it has ended. Raises UserError if a fault suspends the pair."""
    wait = Wait(context)
    while True:
        control = _require_control(context, name)
        status = build_pair_status(control.replica)
        is_copying = control.replica.state is PairState.COPY

        # The copy has ended, has failed, or does not show at this site yet.
        if not is_copying:
            is_done = status.state in (PairState.PAIR, PairState.PSUS)
            if is_done and not control.replica.record.quarantined:
                return control
            if wait.idle_seconds > SETTLE_SECONDS:
                if control.replica.state is PairState.PAIR:
                    return control
                problem = f"pair {name} was suspended before the copy ended"
                raise UserError(problem, fix="see pairvol health for the cause")
        await wait.pause(measure_progress([status]), has_advanced=is_copying)
