"""The command ``host reattach``, which admits a host to the new disks at its LUNs. [IO]

Each site that is reachable ends the host's stale attachments (``target.scsi.unit.attachments``). Nothing is stored for
a site that is not, because the host may attach to the old disk there again.
"""

from contextlib import AsyncExitStack, suppress

from storage_model.errors import ErrorCode, UserError, list_names
from storage_model.formats import Request
from storage_model.nexus import is_full_name, normalise_name
from target.api.commands.hosts import (
    HOST_REATTACH,
    HostReattachRequest,
    HostReattachResult,
    ReattachedDisk,
    expand_short_name,
)
from target.api.plan import Loss, LossKind, Plan
from target.management.execution.context import Context, PeerUnavailable, Site, handles, is_link_trusted, step


class _Order(Request, frozen=True):
    host: str
    disks: tuple[ReattachedDisk, ...]


@handles(HOST_REATTACH)
async def reattach_host(context: Context, request: HostReattachRequest) -> HostReattachResult:
    """Admit a host to the volumes whose WWIDs have changed, once it has detached their old disks."""
    array = context.array
    host = _expand_name(context, request.name)
    known = {volume.name for volume in array.config.volumes}
    volumes = array.volumes.groups.expand(request.volumes)
    if unknown := sorted(set(volumes) - known):
        problem = f"{context.site} has no volume {list_names(unknown)}"
        raise UserError(problem, fix="see pairvol volume list", code=ErrorCode.NOT_FOUND)

    async with AsyncExitStack() as locks:
        sites: list[Site] = [context]
        with suppress(PeerUnavailable):
            if is_link_trusted(array):
                sites.append(await locks.enter_async_context(context.both_sites(is_optional=True)))
        if len(sites) == 1:
            await locks.enter_async_context(context.this_site())

        stale_by_site = [await site.run(_find_disks, HostReattachRequest(host, volumes)) for site in sites]
        disks = tuple(disk for stale in stale_by_site for disk in stale)
        await context.present(_plan(host, disks))

        for site, stale in zip(sites, stale_by_site, strict=True):
            if stale:
                await site.run(_reattach, _Order(host, stale))

    is_peer_absent = array.peer is not None and len(sites) == 1
    return HostReattachResult(host, disks, array.config.peer_site_name if is_peer_absent else None)


def _expand_name(context: Context, text: str) -> str:
    """Return the initiator name that ``text`` is or abbreviates. Raises UserError."""
    name = normalise_name(text[:1024])
    known = context.array.server.attachments.list_hosts().union(context.catalog.version.catalog.hosts)
    if name in known or is_full_name(name):
        return name
    if (expanded := expand_short_name(text, known)) is None:
        raise UserError(f"host {text} is not known here", fix="give its full initiator name; see pairvol health")
    return expanded


def _plan(host: str, disks: tuple[ReattachedDisk, ...]) -> Plan:
    if not disks:
        return Plan()
    labels = list_names([disk.label for disk in disks])
    loss = Loss(LossKind.HOST_DISK, host, f"{host} corrupts {labels} if it has not detached the old disks")
    return Plan(tuple(f"admit {host} to {disk.label}" for disk in disks), (loss,))


@step("host.stale-disks", is_read_only=True)
async def _find_disks(context: Context, request: HostReattachRequest) -> tuple[ReattachedDisk, ...]:
    """Return the selected disks of this site at which the host is stale."""
    server = context.array.server
    names = {volume.lun: volume.name for volume in context.array.config.volumes}
    disks = (
        ReattachedDisk(context.site, lun, names.get(lun, ""), unit.identity.linux_wwid)
        for lun, unit in sorted(server.logical_units.items())
        if server.attachments.is_stale(request.name, unit)
    )
    return tuple(disk for disk in disks if not request.volumes or disk.volume in request.volumes)


@step("host.reattach")
async def _reattach(context: Context, request: _Order) -> None:
    """Admit the host to those of the disks whose WWIDs have not changed again."""
    server = context.array.server
    for disk in request.disks:
        unit = server.logical_units.get(disk.lun)
        if unit is not None and unit.identity.linux_wwid == disk.wwid:
            server.stale_hosts.reattach(unit, request.host)
