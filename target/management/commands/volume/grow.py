"""The command ``volume grow``: enlarge a volume at both sites, and wait until hosts see the new size. [IO]

For a replicated volume, the command only raises the size in the catalog. Each reconciler enlarges its site's store, and
the pair follows by itself (``target.replication.control.growth``). If the peer is absent, the array that serves
the volume enlarges the pair alone, and the peer follows when it connects.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field

from storage_model.errors import UserError
from storage_model.formats import Message, Request
from storage_model.options.sizes import check_whole_blocks, format_bytes, format_exact_size, parse_size
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_status import StatusFlag
from target.api.commands.volumes import VOLUME_GROW, VolumeGrowRequest, VolumeGrowResult
from target.api.plan import Loss, LossKind, Plan
from target.api.progress import Progress
from target.api.site_facts import name_volume
from target.configuration.pair_parameters import check_sizes
from target.management.commands.catalog_change import CatalogChange, Unfinished, changing_catalog
from target.management.commands.volume.added_space import (
    AddedSpace,
    can_have_earlier_data,
    erase_earlier_data,
    find_earlier_data,
)
from target.management.commands.volume_facts import open_volume
from target.management.execution.context import Context, Site, Wait, handles, step
from target.management.execution.space import list_store_needs
from target.management.reconcile.site_volume import SiteVolume
from target.replication.control.control import PairControl
from target.replication.control.growth import RETRY_SECONDS
from target.replication.data_path.status_report import build_pair_status

SUSPENDED_TIMEOUT_SECONDS = 30.0
"""How long the command waits for the automatic resync of a suspended pair."""
_NEEDS_OPERATOR = StatusFlag.SPLIT_BRAIN | StatusFlag.QUARANTINED | StatusFlag.DISK_FAILED


class SizeFacts(Message, frozen=True):
    """The sizes of a volume at one site, in bytes."""

    site: str
    name: str
    location: str
    served_bytes: int
    """The capacity that hosts see."""
    volume_bytes: int
    """The size of the local volume, which may exceed that of its pair."""
    backing_bytes: int
    """The size of the backing store, which may have been enlarged outside the array."""
    is_extendable: bool
    """False for a block device, an NBD export, an RBD image and a write-protected file."""
    copied_bytes: int
    """The offset up to which this array has copied the added range to the peer."""
    problem: str
    is_progressing: bool
    """True if the pair can grow, or will be able to when its running resync has ended."""
    can_have_earlier_data: bool = False
    """True if the added space needs a check."""


class _SizeRequest(Request, frozen=True):
    name: str
    size_bytes: int = 0


@dataclass(slots=True)
class _Order:
    """The requested growth. ``scans`` has the result of ``find_earlier_data`` by site and space."""

    name: str
    size_bytes: int | None
    should_keep_data: bool
    scans: dict[tuple[str, AddedSpace], AddedSpace | None] = field(default_factory=dict)


class _ScanNeeded(Exception):
    """The plan depends on the content of ``space`` at the site of ``facts``. Nothing has been changed."""

    def __init__(self, facts: SizeFacts, space: AddedSpace) -> None:
        self.facts = facts
        self.space = space


@handles(VOLUME_GROW)
async def grow_volume(context: Context, request: VolumeGrowRequest) -> VolumeGrowResult:
    """Enlarge a volume to the given size, or else to the size of its backing stores."""
    wanted = None if request.size is None else parse_size(request.size, "size")
    order = _Order(request.name, wanted, request.keep_data)
    while True:
        try:
            return await _grow(context, order)
        except _ScanNeeded as needed:
            facts, space = needed.facts, needed.space

        # The scan can take hours, so it runs while other commands are not locked out.
        site: Site = context if facts.site == context.site else await context.reach_peer()
        order.scans[facts.site, space] = await find_earlier_data(context, site, space, _name_store(facts))


async def _grow(context: Context, order: _Order) -> VolumeGrowResult:
    """Execute the command. Raises UserError or _ScanNeeded."""
    volume = _require_volume(context, _SizeRequest(order.name))
    volume.require().check_is_managed(
        "raise its size there or enlarge its store, and run pairvol config reload",
        "raise the size in its --volume or enlarge its store, and restart the array",
    )

    if volume.origin is None:  # a local volume, which has no catalog entry
        absent_site = None
        async with context.this_site():
            before, size_bytes = await _prepare(context, [context], _SizeRequest(volume.name), order)
            with context.job.protected():
                await volume.grow(size_bytes)
    else:
        before, absent_site = await _grow_replicated(context, volume, order)

    old_bytes = min(each.served_bytes for each in before)
    unit = context.array.units[volume.require().lun]
    sites = tuple(each.site for each in before)
    new_bytes = unit.volume.size_bytes
    is_changed = new_bytes != old_bytes
    wwid = unit.identity.linux_wwid
    return VolumeGrowResult(volume.name, sites, old_bytes, new_bytes, is_changed, wwid, absent_site)


async def _grow_replicated(context: Context, volume: SiteVolume, order: _Order) -> tuple[list[SizeFacts], str | None]:
    """Commit the new size to the shared catalog, so that each site enlarges its store, and wait until hosts see it.

    Return the sizes from before the growth, and the peer's name if it is not connected.
    """
    async with changing_catalog(context, needs_peer=False) as change:
        if (entry := change.catalog.volumes.get(volume.name)) is None or entry.removal is not None:
            raise UserError(f"an earlier command for volume {volume.name} has not completed", fix="see pairvol health")
        absent_site = change.absent_site
        if absent_site:
            _check_serves_alone(context, volume)
        before, size_bytes = await _prepare(context, change.sites, _SizeRequest(volume.name), order, absent_site)

        await _commit_size(change, volume.name, entry.settings.size_bytes, size_bytes)
        if absent_site and (control := volume.control) is not None:
            with context.job.protected():
                await control.growth.grow_alone(size_bytes)

    # Hosts see the new size only when the pair has committed it, unless this site has just grown the pair alone.
    if not absent_site or context.array.volumes.require(volume.name).unit.volume.size_bytes < size_bytes:
        await _wait_for_pair(context, volume, size_bytes)
    return before, absent_site


def _check_serves_alone(context: Context, volume: SiteVolume) -> None:
    control = volume.control
    if control is not None and control.replica.role is not PairRole.SMPL and not control.growth.can_grow_alone:
        raise UserError(
            f"{context.array.config.peer_site_name} is not connected, and {context.site} does not serve volume"
            f" {volume.name} alone, so nothing was changed",
            fix="see pairvol health",
        )


async def _prepare(
    context: Context, sites: Sequence[Site], request: _SizeRequest, order: _Order, absent_site: str | None = None
) -> tuple[list[SizeFacts], int]:
    """Check all sites, present the plan, and erase earlier data. Return the facts of the sites, and the new size."""
    facts = [await site.run(measure, request) for site in sites]
    size_bytes = _choose_size(facts, order.size_bytes)
    plan = Plan()
    for site in sites:
        plan += await site.run(plan_growth, _SizeRequest(request.name, size_bytes))
    if absent_site and size_bytes > facts[0].served_bytes:
        plan += Plan((f"grow volume {facts[0].name} at {absent_site} when it connects, before its resync",))

    # Both sites are checked, because a failover can still change the one whose added space the pair copies.
    seen_bytes = max(each.served_bytes for each in facts)
    erasures = [
        (site, space, each)
        for site, each in zip(sites, facts, strict=True)
        if (space := _get_earlier_data(order, each, max(seen_bytes, each.volume_bytes), size_bytes))
    ]
    await context.present(plan + Plan(losses=tuple(_describe_erasure(each) for *_, each in erasures)))

    for site, space, each in erasures:
        await erase_earlier_data(context, site, space, _name_store(each))
    return facts, size_bytes


def _get_earlier_data(order: _Order, facts: SizeFacts, start: int, end: int) -> AddedSpace | None:
    """Return the part of the bytes from ``start`` to ``end`` that needs an erasure at a site. Raises _ScanNeeded."""
    if order.should_keep_data or not facts.can_have_earlier_data or start >= end:
        return None
    space = AddedSpace(facts.name, start, end)
    if (facts.site, space) not in order.scans:
        raise _ScanNeeded(facts, space)
    return order.scans[facts.site, space]


def _name_store(facts: SizeFacts) -> str:
    return f"{facts.location} at {facts.site}"


def _describe_erasure(facts: SizeFacts) -> Loss:
    text = (
        f"the data in the added space of {_name_store(facts)} is erased (if it is the volume's own, as after the"
        " restore of an older state directory, use --keep-data instead)"
    )
    return Loss(LossKind.DATA, facts.location, text)


async def _commit_size(change: CatalogChange, name: str, old_bytes: int, size_bytes: int) -> None:
    """Raise the size in the catalog. If a site fails to grow, stop its retries; a store that has grown stays larger."""
    try:
        await change.commit(lambda catalog: catalog.with_size(name, size_bytes), name_volume(name))
    except Unfinished:
        raise
    except UserError:
        await change.commit(lambda catalog: catalog.with_size(name, old_bytes))
        raise


def _choose_size(facts: list[SizeFacts], wanted: int | None) -> int:
    """Return the new size of the volume. Raises UserError if a site cannot have it."""
    # By default, the smallest store that the array cannot extend sets the size, or else the largest store.
    fixed_sizes = [each.backing_bytes for each in facts if not each.is_extendable]
    size_bytes = wanted or min(fixed_sizes, default=max(each.backing_bytes for each in facts))

    for each in facts:
        if size_bytes < each.served_bytes:
            raise UserError(
                f"volume {each.name} has {format_exact_size(each.served_bytes)} at {each.site}, and cannot shrink to"
                f" {format_exact_size(size_bytes)}",
                fix="give the new total size, not the amount to add",
            )
        if size_bytes > each.backing_bytes and not each.is_extendable:
            raise UserError(
                f"{each.location} at {each.site} has only {format_exact_size(each.backing_bytes)}",
                fix=f"enlarge it to {format_exact_size(size_bytes)} there, and repeat the command",
            )
    return size_bytes


async def _wait_for_pair(context: Context, volume: SiteVolume, size_bytes: int) -> None:
    """Wait until both sites serve ``size_bytes``. Raises UserError if the pair cannot grow at present."""
    name = volume.name
    request = _SizeRequest(name)
    clock = asyncio.get_running_loop().time
    wait = Wait(context)
    # A reported problem may have been fixed before this command, so the pair first gets time to retry.
    problems_count_after = clock() + 2 * RETRY_SECONDS
    headline = f"volume {name} has grown, but hosts do not see that yet"

    while True:
        try:
            peer = await context.peer.run(measure, request)
        except UserError as error:
            raise UserError(f"{headline}: {error}", fix="the growth completes when the link is up") from None
        local = await context.run(measure, request)
        control = volume.control
        if control is None or min(local.served_bytes, peer.served_bytes) >= size_bytes:
            return

        if (problem := local.problem or peer.problem) and clock() > problems_count_after:
            raise UserError(f"{headline}: {problem}", fix="remove the cause, and repeat the command")
        is_progressing = local.is_progressing and peer.is_progressing
        if not is_progressing and wait.idle_seconds > SUSPENDED_TIMEOUT_SECONDS:
            raise UserError(f"{headline}: it grows after its resync", fix="see pairvol health")

        progress = Progress(f"waiting for the resync of {name}, which is {control.replica.state.label}")
        if control.growth.is_possible:
            done_bytes = max(local.copied_bytes, peer.copied_bytes, local.served_bytes) - local.served_bytes
            progress = Progress(f"growing {name}", done_bytes, max(0, size_bytes - local.served_bytes))
        await wait.pause(progress, has_advanced=is_progressing)


def _require_volume(context: Context, request: _SizeRequest) -> SiteVolume:
    """Return the volume of ``request``. Raises UserError unless hosts can use it."""
    volume = open_volume(context, request.name)
    volume.require()
    context.array.volumes.require(volume.name)
    return volume


@step("volume.measure", is_read_only=True)
async def measure(context: Context, request: _SizeRequest) -> SizeFacts:
    """Return the sizes of the volume at this site, and the progress of its growth."""
    volume = _require_volume(context, request)
    store_bytes, is_extendable = await volume.measure_store()
    served = context.array.volumes.require(volume.name)
    control = volume.control
    return SizeFacts(
        site=context.site,
        name=volume.name,
        location=str(volume.path or served.config.remote_url or "memory"),
        served_bytes=served.unit.volume.size_bytes,
        volume_bytes=served.size_bytes,
        backing_bytes=store_bytes,
        is_extendable=is_extendable,
        copied_bytes=0 if control is None else control.growth.copied_to,
        problem="" if control is None else control.growth.problem,
        is_progressing=control is not None and (control.growth.is_possible or control.replica.state is PairState.COPY),
        can_have_earlier_data=can_have_earlier_data(served),
    )


@step("volume.plan-growth", is_read_only=True)
async def plan_growth(context: Context, request: _SizeRequest) -> Plan:
    """Return this site's part of the plan. Raises UserError unless its volume can have the size."""
    array = context.array
    volume = _require_volume(context, request)
    size_bytes = request.size_bytes
    config = volume.require()
    facts = await context.run(measure, request)
    check_whole_blocks(size_bytes, config.block_length, "size")
    if size_bytes <= facts.volume_bytes:
        return Plan()

    # Catching up with a larger peer is always allowed, because the repair may need it.
    if (control := volume.control) is not None and size_bytes > _find_peer_size(control):
        _check_needs_no_repair(control)
    sizes = {name: each.size_bytes for name, each in array.volumes.items()}
    check_sizes(array.config, sizes | {volume.name: size_bytes})

    plan = Plan((f"grow volume {volume.name} at {context.site} to {format_bytes(size_bytes)}",))
    if volume.path is None or not facts.is_extendable:
        return plan
    await volume.check_file_size(size_bytes)
    return plan + Plan(space=await list_store_needs(array, volume.path, 0 if config.is_thin else size_bytes))


def _find_peer_size(control: PairControl) -> int:
    """Return the size of the peer's volume. A repair may need the local one to catch up with it."""
    advertised = control.pair.handshake.peer_pair
    return 0 if advertised is None else advertised.size_bytes


def _check_needs_no_repair(control: PairControl) -> None:
    """Raise UserError if the pair cannot grow before an operator has resynced it, or another pair of its group."""
    for name, replica in control.group.replicas.items():
        is_suspended = replica.state is PairState.PSUE and not replica.record.committed.empty_at
        if is_suspended and build_pair_status(replica).flags & _NEEDS_OPERATOR:
            raise UserError(
                f"pair {name} is suspended and needs a repair, so nothing was changed",
                fix="see pairvol health, and repeat the command after the resync",
            )
