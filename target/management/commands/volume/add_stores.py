"""The backing stores of a volume that is being added: their choice, their size, and the space that they need. [IO]"""

import os
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from storage_model.formats import Message, Request
from storage_model.options.sizes import format_bytes, format_exact_size
from storage_model.shell import format_command
from target.api.commands.volumes import VolumeAddRequest, VolumeResult
from target.api.plan import Loss, LossKind, Plan
from target.array.stores.backends import measure_backend
from target.catalog.settings import Mode, VolumeSettings
from target.configuration.site_record import Store
from target.configuration.volumes import VolumeConfig
from target.management.commands.listener_probe import probe_nbd_server
from target.management.commands.volume.add_options import STORE_KEYS, parse_identity
from target.management.commands.volume.grouping import choose_mode
from target.management.commands.volume_facts import InspectedSite, VolumeSurvey, list_replicas, open_volume
from target.management.execution.context import Context, require_trusted_link, step
from target.management.execution.space import list_store_needs, measure_allocation
from target.management.reconcile.stores import probe_file_data
from target.replication.resync.data_scan import Content
from target.volumes.linux.block_device import can_punch_holes, is_block_device, measure_device
from target.volumes.store_access import access_store

_EXAMPLE_SIZE = "100G"


class StoreRequest(Request, frozen=True):
    name: str
    settings: VolumeSettings


class _FillRequest(Request, frozen=True):
    """The store ``path``, which is to hold ``size_bytes`` of data."""

    path: str
    size_bytes: int


class NewStore(Message, frozen=True):
    """The store that a site would use for a volume that it does not have. ``path`` may be a URL."""

    path: str
    content: Content
    allocated_bytes: int
    device_bytes: int = 0
    """The size of a block device, which may exceed that of the volume."""


async def fit_to_stores(
    context: Context,
    request: VolumeAddRequest,
    wanted: VolumeConfig,
    settings: VolumeSettings,
    sites: Sequence[InspectedSite],
) -> VolumeSettings:
    """Return ``settings`` with the size and the provisioning that the stores allow. Raises UserError."""
    existing = [volume.settings for _, volume in list_replicas(sites)]
    can_be_thin = existing[0].is_thin if existing else await _can_free_space(request)
    size_bytes = await _find_size(context, request, wanted, sites)
    return replace(settings, size_bytes=size_bytes, is_thin=settings.is_thin and can_be_thin)


def _is_migrated(request: VolumeAddRequest) -> bool:
    """Return True if the file was a LUN of another target, so that each of its bytes is the data of hosts."""
    return parse_identity(request) is not None


async def _is_on_device(request: VolumeAddRequest) -> bool:
    if request.file is None:
        return False
    path = Path(request.file)
    return await access_store(path, partial(is_block_device, path))


async def _can_free_space(request: VolumeAddRequest) -> bool:
    if request.file is None:
        return True
    path = Path(request.file)
    return await access_store(path, partial(can_punch_holes, path))


async def warn_of_kept_space(result: VolumeResult, request: VolumeAddRequest) -> VolumeResult:
    if not result.is_changed or request.write_protected or await _can_free_space(request):
        return result
    warning = f"{request.file} has no WRITE ZEROES, so fstrim frees no space on it, and a thin pool gets none back"
    return replace(result, warning="; ".join(filter(None, [result.warning, warning])))


async def _fit_second_device(
    request: VolumeAddRequest, device_bytes: int, site: InspectedSite, volume: VolumeSurvey
) -> int:
    """Return the size of the existing ``volume`` at ``site``, if the request's device can hold its replica.

    Raises UserError if the device is too small, or if that size would cut off the device's own data.
    """
    assert request.file is not None
    size_bytes = volume.settings.size_bytes
    own, other = format_exact_size(device_bytes), format_exact_size(size_bytes)
    problem = f"{request.file} has {own}, but volume {request.name} at {site.facts.name} has {other}"
    if device_bytes < size_bytes:
        again = f"remove it and add it with the size {own} and --local"
        fix = f"use a device of at least {other}; or, if that volume is empty, {again}"
        raise UserError(f"{problem}, and cannot shrink", fix=fix)

    if device_bytes > size_bytes:
        content = await probe_file_data(Path(request.file), volume.settings.block)
        if content is Content.DATA or _is_migrated(request):
            keep = f"to keep it, remove that volume, and add it with {own} and --local on a larger store"
            fix = f"{keep}; otherwise erase the device with {advise_erase(request.file)}"
            raise UserError(f"{problem}, which would cut off the device's data", fix=fix)
    return size_bytes


def advise_erase(device: str) -> str:
    return format_command("blkdiscard -f --zeroout {}", device)


async def _find_size(
    context: Context, request: VolumeAddRequest, wanted: VolumeConfig, sites: Sequence[InspectedSite]
) -> int:
    """Return the requested size in bytes, or else that of the existing volume or store. Raises UserError.

    It is 0 for a new local volume on an NBD server, which may accept only one connection, as qemu-nbd does by default.
    """
    if wanted.size_bytes is not None:
        return wanted.size_bytes

    if sites[0].facts.volume is None and await _is_on_device(request):
        for site, volume in list_replicas(sites):
            device_bytes = await measure_backend(wanted, context.array.config)
            return await _fit_second_device(request, device_bytes, site, volume)

    if sites[0].facts.volume is None and (request.file or wanted.remote_url):
        is_needed = request.nbd is None or choose_mode(context, request) is not Mode.LOCAL
        return await measure_backend(wanted, context.array.config, is_raw=_is_migrated(request)) if is_needed else 0
    for _, volume in list_replicas(sites):
        return volume.settings.size_bytes

    fix = f"give it after the name, such as {_EXAMPLE_SIZE}, or name an existing store with --file, --nbd or --rbd"
    raise UserError(f"the size of volume {request.name} is missing", fix=fix)


@step("volume.choose-store", is_read_only=True)
async def choose_store(context: Context, request: StoreRequest) -> NewStore:
    """Return the store for a volume that this site does not have. Raises UserError if the volume cannot be added."""
    store = await open_volume(context, request.name).choose_store(request.settings)
    return NewStore(store.location, Content.EMPTY, allocated_bytes=0)


async def _examine_file(path: Path, settings: VolumeSettings) -> NewStore:
    content = await probe_file_data(path, settings.block)
    device_bytes = await access_store(path, partial(measure_device, path))
    return NewStore(str(path), content, await measure_allocation(path), device_bytes)


async def choose_own_store(
    context: Context, request: VolumeAddRequest, settings: VolumeSettings
) -> tuple[NewStore, Store]:
    """Return the store of a new volume at this site, as the plan and as the record need it. Raises UserError.

    It is the file of ``--file``, or the site's default store, or the server's store of ``--nbd`` or ``--rbd``.
    """
    volume = open_volume(context, request.name)
    if request.file is not None:
        is_raw = _is_migrated(request)
        path = await volume.choose_file(settings, request.file, is_read_only=request.write_protected, is_raw=is_raw)
        return await _examine_file(path, settings), Store(file=str(path))

    if request.nbd is None and request.rbd is None:
        store = await volume.choose_store(settings)
        return NewStore(store.location, Content.EMPTY, allocated_bytes=0), store

    store = Store(**{key: getattr(request, key) for key in STORE_KEYS})
    for other in context.reloader.config.volumes:
        if (other.remote_url, other.ceph_conf) == (store.location, store.ceph_conf):
            raise UserError(f"{store.location} is the store of volume {other.name}", fix="choose another one")
    if store.nbd is not None and context.is_dry_run:
        await probe_nbd_server(store.nbd)
    # A server's store is assumed to have data, so that no initial copy overwrites it.
    return NewStore(store.location, Content.DATA, allocated_bytes=0), store


@step("volume.plan-space", is_read_only=True)
async def plan_space(context: Context, request: _FillRequest) -> Plan:
    if not context.is_local:
        require_trusted_link(context.array)  # the answer reveals files
    return Plan(space=await list_store_needs(context.array, Path(request.path), request.size_bytes))


def plan_store(site: InspectedSite, store: NewStore, settings: VolumeSettings) -> Plan:
    where = site.facts.name
    size = f" of {format_bytes(settings.size_bytes)}" if settings.size_bytes else ""
    source = f"with the data in {store.path}" if store.content is Content.DATA else f"in {store.path}"
    plan = Plan((f"add a volume{size} as LUN {settings.lun} at {where}, {source}",))

    # Even if the rest is empty, a file system or a partition table on the device may count on it.
    if store.content is Content.DATA and store.device_bytes - settings.size_bytes >= settings.block:
        sizes = f"{format_exact_size(settings.size_bytes)} of the {format_exact_size(store.device_bytes)}"
        text = f"hosts get only the first {sizes} of {store.path}, which cuts off its data"
        plan += Plan(losses=(Loss(LossKind.DATA, store.path, text),))
    return plan


async def plan_filling(site: InspectedSite, path: str, settings: VolumeSettings, data_bytes: int) -> Plan:
    """Return the space that the store ``path`` needs if the volume has ``data_bytes`` of data."""
    size_bytes = data_bytes if settings.is_thin else settings.size_bytes
    is_needed = size_bytes and os.path.isabs(path)  # not for a URL
    return await site.site.run(plan_space, _FillRequest(path, size_bytes)) if is_needed else Plan()
