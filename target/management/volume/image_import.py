"""The handler of ``volume add``. With ``--from``, it first copies a disk image to a new file. [IO]"""

import os
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from storage_model.management.catalog import Mode, VolumeSettings
from storage_model.management.command import DRY_RUN
from storage_model.management.plan import Loss, LossKind, Plan
from storage_model.management.volumes import VOLUME_ADD, VolumeAddRequest, VolumeResult
from storage_model.options.sizes import format_bytes, format_exact_size
from target.management.context import Context, handles
from target.management.snapshots import report_while
from target.management.volume import add
from target.management.volume.facts import inspect_sites, open_volume
from target.management.volume.partial_file import add_filled_volume, name_partial, open_partial
from target.volumes.disk_image import DiskImage
from target.volumes.store_access import access_store

_EXCLUDED_KEYS = {"memory", "nbd", "rbd", "encrypted", "write_protected"}


@handles(VOLUME_ADD)
async def add_or_import_volume(context: Context, request: VolumeAddRequest) -> VolumeResult:
    """Add a volume. If the request has an image, first copy that, without holding a lock."""
    if request.image is None:
        return await add.add_volume(context, request)
    await _check_options(context, request, source := Path(request.image))
    settings = add.parse_settings(request, add.parse_volume(context, request))
    image = await access_store(source, partial(DiskImage.examine, source))
    if image.has_references:  # qemu-img opens them even to measure the image
        text = f"hosts can read any file of this machine that {source} names as a backing file, data file or extent"
        await context.present(Plan((f"import {source}",), (Loss(LossKind.DATA, text),)))
    image_bytes, data_bytes = await report_while(context, image.measure(), lambda: f"measuring {source}")
    settings = replace(settings, size_bytes=_choose_size(settings, source, image_bytes))
    path = await open_volume(context, request.name).choose_file(settings, request.file, is_trusted=True)
    if await access_store(source, lambda: source.resolve() == name_partial(path).resolve()):
        raise UserError(f"--from {source}: the import needs that name for its copy", fix="rename the image")
    request = replace(request, image=None, size=str(settings.size_bytes), file=str(path))
    await context.present(Plan((f"copy {source} to {path}",)) + await _plan(context, request, settings, data_bytes))
    async with AsyncExitStack() as stack:
        geometry = settings.size_bytes, settings.block
        file = await open_partial(stack, path, *geometry, is_thin=settings.is_thin)
        await report_while(context, image.copy_to(file.path), lambda: f"importing {source}: {image.copied_percent}%")
        await file.close()
        return await add_filled_volume(context, path, request)


async def _check_options(context: Context, request: VolumeAddRequest, source: Path) -> None:
    if not (context.is_local and source.is_absolute()):
        raise UserError("--from works only on the array's machine", fix="run the command there")
    if excluded := _EXCLUDED_KEYS & request.options.keys():
        raise UserError(f"--from cannot be combined with --{min(excluded).replace('_', '-')}", fix="omit one of them")
    if open_volume(context, request.name).config is not None:
        raise _explain_existing(request.name, context.site)
    if request.file is not None and await access_store(Path(request.file), partial(os.path.lexists, request.file)):
        raise UserError(
            f"--file {request.file} exists, and --from overwrites nothing",
            fix="name a new file; for a block device, fill it with qemu-img convert -n -O raw, and omit --from",
        )


def _explain_existing(name: str, site: str) -> UserError:
    return UserError(f"volume {name} exists at {site}, and --from overwrites nothing", fix="choose another name")


def _choose_size(settings: VolumeSettings, source: Path, image_bytes: int) -> int:
    needed_bytes = max(settings.block, image_bytes + -image_bytes % settings.block)
    if 0 < settings.size_bytes < needed_bytes:
        fix = f"omit the size, or give at least {format_exact_size(needed_bytes)}"
        raise UserError(f"{source} does not fit into {format_exact_size(settings.size_bytes)}", fix=fix)
    return settings.size_bytes or needed_bytes


async def _plan(context: Context, request: VolumeAddRequest, settings: VolumeSettings, data_bytes: int) -> Plan:
    """Return the plan for adding the filled file. Raises the UserError that would otherwise follow the long copy."""
    name, dry_run = request.name, await add_or_import_volume.execute(context, request.as_json() | {DRY_RUN: True})
    action = f"add volume {name}: {format_bytes(settings.size_bytes)}, {settings.mode}"
    sites = await inspect_sites([context] if settings.mode is Mode.LOCAL else [context, context.peer], name)
    plan = Plan((action,), Plan.from_json(dry_run).losses)
    for site, file in zip(sites, (request.file, request.peer_file), strict=False):
        if site.facts.volume is not None:
            raise _explain_existing(name, site.facts.name)
        plan += await add.plan_new_file(site, name, settings, file, data_bytes)
    add.check_group_site(add.find_group_site(context, sites, name, settings.group), sites[0], name, settings)
    return plan
