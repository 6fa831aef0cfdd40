"""The handler of ``volume add``. With ``--from``, it first copies a disk image to a new file. [IO]"""

import fcntl
import os
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from storage_model.options.sizes import format_bytes, format_exact_size
from storage_model.shell import format_command
from target.api.command import DRY_RUN
from target.api.commands.volumes import VOLUME_ADD, VolumeAddRequest, VolumeResult
from target.api.plan import Loss, LossKind, Plan
from target.api.progress import Progress
from target.catalog.settings import Mode, VolumeSettings
from target.management.commands.snapshots import report_while
from target.management.commands.volume import add
from target.management.commands.volume.grouping import plan_new_group
from target.management.commands.volume_facts import inspect_sites, open_volume
from target.management.execution.context import Context, handles
from target.volumes.companion_files import delete_volume_file, is_placeholder, is_taken
from target.volumes.disk_content import DiskContent
from target.volumes.disk_image import DiskImage
from target.volumes.file_system import sync_parent_directory
from target.volumes.file_volume import FileVolume
from target.volumes.store_access import CHANGE_TIMEOUT_SECONDS, access_store
from target.volumes.volume_identity import sidecar_path

_EXCLUDED_KEYS = ("nbd", "rbd", "write_protected")


@handles(VOLUME_ADD)
async def add_or_import_volume(context: Context, request: VolumeAddRequest) -> VolumeResult:
    """Add a volume. If the request has an image, first copy that, without holding a lock."""
    if request.image is None:
        return await add.add_volume(context, request)

    source = Path(request.image)
    await _check_options(context, request, source)
    settings = _parse_settings(context, request)

    image = await access_store(source, partial(DiskImage.examine, source))
    text = f"hosts can read any file of this machine that {source} names as a backing file, data file or extent"
    exposure = Loss(LossKind.DATA, str(source), text)
    # Consent is needed this early, because qemu-img opens the referenced files even to check the image.
    if image.has_references and not context.consent.covers(exposure):
        await context.present(Plan((f"import {source}",), (exposure,)))

    named_files = await report_while(context, image.check(), lambda: f"checking {source}")
    image_bytes, data_bytes = await report_while(context, image.measure(), lambda: f"measuring {source}")
    content = await image.identify_content(image_bytes)

    # A partition table counts in blocks, so the volume needs the block size of the original disk.
    if request.block is None and content is not None:
        request = replace(request, block=_choose_block_size(source, content))
        settings = _parse_settings(context, request)
    warnings = (*_warn_of_files(source, named_files), *_list_warnings(image, image_bytes, content, settings.block))
    found = "unknown content" if content is None else content.description
    description = f"{image.format_name}, {settings.block}-byte blocks, {found}"

    settings = replace(settings, size_bytes=_choose_size(settings, source, image_bytes))
    path = await open_volume(context, request.name).choose_file(settings, request.file)
    temporary = await access_store(path, partial(_choose_temporary, path))
    if await access_store(source, lambda: source.resolve() == temporary.resolve()):
        raise UserError(f"--from {source}: the import needs that name for its copy", fix="rename the image")

    # From here on, the request is an ordinary one for an existing file.
    request = replace(request, image=None, size=str(settings.size_bytes), file=str(path))
    losses = tuple(Loss(LossKind.DATA, str(source), warning) for warning in warnings)
    copy = Plan((f"copy {source} ({description}) to {path}",), losses)
    await context.present(copy + await _plan(context, request, settings, data_bytes))

    def describe_progress() -> Progress:
        return Progress(f"importing {source}", data_bytes * image.copied_percent // 100, data_bytes)

    async with AsyncExitStack() as stack:
        file = await _open_partial(stack, temporary, path, settings)
        await report_while(context, image.copy_to(file.path), describe_progress)
        await file.close()
        if temporary == path:
            stack.pop_all()  # the file was filled in place, so the cleanup must not delete it
        result = await _add_filled_volume(context, temporary, path, request)
    return replace(result, image=description, image_warnings=warnings)


def _parse_settings(context: Context, request: VolumeAddRequest) -> VolumeSettings:
    return add.parse_settings(context, request, add.parse_volume(context, request))


async def _check_options(context: Context, request: VolumeAddRequest, source: Path) -> None:
    """Raise UserError unless the import of ``source`` goes to a new file, for a new volume."""
    context.require_local("--from")
    if not source.is_absolute():
        raise UserError("--from must be an absolute path")
    if excluded := [key for key in _EXCLUDED_KEYS if getattr(request, key)]:
        raise UserError(f"--from cannot be combined with --{min(excluded).replace('_', '-')}", fix="omit one of them")

    if open_volume(context, request.name).config is not None:
        raise _explain_existing(request.name, context.site)
    if request.file is None and (pool := context.record.default_store.pool):
        raise UserError(
            f"--from writes only files, and the default store of {context.site} is a Ceph pool",
            fix=format_command(
                "add --file PATH, or run qemu-img convert -O raw {source} rbd:{image}, and replace"
                " --from with --rbd {image}",
                source=source,
                image=f"{pool}/{request.name}",
            ),
        )
    if request.file is not None and await access_store(Path(request.file), partial(is_taken, Path(request.file))):
        raise UserError(
            f"--file {request.file} exists, and --from overwrites nothing",
            fix="name a new file; for a block device, fill it with qemu-img convert -n -O raw, and omit --from",
        )


def _explain_existing(name: str, site: str) -> UserError:
    return UserError(f"volume {name} exists at {site}, and --from overwrites nothing", fix="choose another name")


def _choose_block_size(source: Path, content: DiskContent) -> int:
    if content.is_block_size_unknown:
        raise UserError(
            f"--from {source}: its {content.description} does not show the block size",
            fix="add --block 512, or --block 4096 if blockdev --getss printed that for the original disk",
        )
    return content.block_sizes[0]


def _warn_of_files(source: Path, named_files: Sequence[str]) -> Iterator[str]:
    if named_files:
        yield f"hosts can read the files that {source} names: {', '.join(named_files)}"


def _list_warnings(image: DiskImage, image_bytes: int, content: DiskContent | None, block: int) -> Iterator[str]:
    """Yield the signs that hosts cannot use the volume. Each can also be intended, so it can be accepted."""
    if image.has_partial_sector:
        yield f"hosts may get a truncated disk: {image.path} ends in the middle of a 512-byte sector"
    if content is None:
        yield f"hosts may get no usable disk: blkid finds no partition table or file system in {image.path}"
        return

    subject = f"the {content.description} in {image.path}"
    if content.needed_bytes > image_bytes:
        sizes = f"needs {content.needed_bytes} bytes, and the image has {image_bytes}"
        yield f"hosts get a truncated disk: {subject} {sizes}"
    if block not in content.block_sizes:
        yield f"hosts cannot read {subject}, which needs --block {content.block_sizes[0]}"


def _choose_size(settings: VolumeSettings, source: Path, image_bytes: int) -> int:
    needed_bytes = max(settings.block, image_bytes + -image_bytes % settings.block)
    if 0 < settings.size_bytes < needed_bytes:
        fix = f"omit the size, or give at least {format_exact_size(needed_bytes)}"
        raise UserError(f"{source} does not fit into {format_exact_size(settings.size_bytes)}", fix=fix)
    return settings.size_bytes or needed_bytes


async def _plan(context: Context, request: VolumeAddRequest, settings: VolumeSettings, data_bytes: int) -> Plan:
    """Return the plan for adding the filled file. Raises the UserError that would otherwise follow the long copy."""
    name = request.name
    dry_run = await add_or_import_volume.execute(context, request.as_json() | {DRY_RUN: True})
    action = f"add volume {name}: {format_bytes(settings.size_bytes)}, {settings.mode}"
    sites = await inspect_sites([context] if settings.mode is Mode.LOCAL else [context, context.peer], name)
    plan = Plan((action,), Plan.from_json(dry_run).losses) + plan_new_group(sites, name, settings.group)
    for site, file in zip(sites, (request.file, None), strict=False):
        if site.facts.volume is not None:
            raise _explain_existing(name, site.facts.name)
        plan += await add.plan_new_store(site, name, settings, file, data_bytes)
    add.check_group_site(add.find_group_site(context, sites, name, settings.group), sites[0], name, settings)
    return plan


# The new file, which has a temporary name until it is filled


def _choose_temporary(path: Path) -> Path:
    """Return the file to fill. That is ``path`` itself if it is a placeholder, which the array cannot replace."""
    return path if is_placeholder(path) else path.with_name(f"{path.name}.partial")


async def _open_partial(stack: AsyncExitStack, temporary: Path, path: Path, settings: VolumeSettings) -> FileVolume:
    """Open and lock the temporary file, and delete it when ``stack`` closes. Raises UserError or OSError.

    The file contains only zeros. ``path`` is the volume's final file. It equals ``temporary`` if it is a placeholder:
    an empty file that the array cannot replace, and so fills in place.
    """

    def open_file() -> FileVolume:
        if temporary == path and not is_placeholder(path):
            raise UserError(f"{path} was filled during the command", fix="choose another file")
        # Delete the leftover of a crashed import. A running import holds the lock, so its file stays, and
        # FileVolume.open reports the conflict.
        with suppress(FileNotFoundError, BlockingIOError), temporary.open("rb") as old:
            fcntl.flock(old, fcntl.LOCK_EX | fcntl.LOCK_NB)
            _delete(temporary)
        return FileVolume.open(temporary, settings.size_bytes, settings.block, create=True, is_thin=settings.is_thin)

    def discard(file: FileVolume) -> None:
        file.close_now()
        _delete(temporary)

    file = await access_store(temporary, open_file, CHANGE_TIMEOUT_SECONDS, discard=FileVolume.close_now)
    stack.push_async_callback(access_store, temporary, partial(discard, file), CHANGE_TIMEOUT_SECONDS)
    return file


async def _add_filled_volume(context: Context, temporary: Path, path: Path, request: VolumeAddRequest) -> VolumeResult:
    """Rename the closed temporary file to ``path``, and add it as a volume or else delete it. Raises UserError."""
    with context.job.protected():
        await access_store(path, partial(_publish, temporary, path), CHANGE_TIMEOUT_SECONDS)
    try:
        return await add.add_volume(context, request)
    except UserError:
        if open_volume(context, request.name).path != path:
            await access_store(path, partial(_delete, path), CHANGE_TIMEOUT_SECONDS)
        raise


def _publish(temporary: Path, path: Path) -> None:
    with temporary.open("rb") as file:
        os.fsync(file.fileno())
    if temporary == path:
        return
    if os.path.lexists(path):
        raise UserError(f"{path} was created during the command", fix="repeat the command")
    temporary.rename(path)
    sync_parent_directory(path)


def _delete(path: Path) -> None:
    for each in (sidecar_path(path), path):
        delete_volume_file(each)
