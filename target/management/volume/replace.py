"""The command ``volume replace``, which gives one site's replica a new backing store and resyncs it. [IO]

The replica is durably marked as rolled back before its store changes, so it serves no host and is no resync source
after a crash at any point. The drop-in is written next, and the resync starts last.
"""

import asyncio
import logging
import os
import re
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

from storage_model.errors import UserError
from storage_model.pair.record import PairRefused, with_rolled_back
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairState, PairVerb
from storage_model.protocol.management import JsonObject
from storage_model.volume import VolumeError
from target.array.array import Array
from target.array.backends import BackingStore, is_stalled
from target.configuration.config import ArrayConfig
from target.configuration.pairs import PairConfig
from target.configuration.schema import Document
from target.configuration.volume_files import base_directory
from target.configuration.volumes import VolumeConfig
from target.management.context import Arguments, Context
from target.management.volume.steps import is_this_site
from target.replication.control.control import PairControl
from target.replication.control.store_change import (
    check_dispensable,
    check_settled,
    find_source_problem,
    hand_over_p_vol,
    locked_for_store_change,
    start_rebuild,
)
from target.replication.data_path.status_report import build_pair_status
from target.replication.resync.data_scan import has_data
from target.runtime.worker_threads import WorkerThreads
from target.volumes.block_device import is_block_device, is_missing_device
from target.volumes.file_system import sync_parent_directory
from target.volumes.file_volume import FileVolume
from target.volumes.volume_identity import generate_volume_id, read_volume_id

OLD_DISK_TIMEOUT_SECONDS = 3.0
NEW_DISK_TIMEOUT_SECONDS = 30.0
MAX_GENERATED_NAMES = 1000

T = TypeVar("T")

log = logging.getLogger("pairvol.management")

POLL_SECONDS = 0.1
PROGRESS_SECONDS = 2.0
CATCH_UP_SECONDS = 5.0
SETTLE_SECONDS = 10.0
"""The time to wait for the start of the copy to show at this site, and for the arbiter after the copy."""


def is_generated_name(path: Path, volume: str) -> bool:
    """Return True if :func:`choose_new_file` could have chosen ``path`` for the volume."""
    return re.fullmatch(rf"{re.escape(volume)}\.[0-9]+\.img", path.name) is not None


async def is_store_intact(store: BackingStore) -> bool:
    """Return True if ``store`` is a file or device that responds, and is still the one at its path."""
    if not isinstance(store, FileVolume) or is_stalled(store):
        return False
    path, volume_id = store.path, store.volume_id
    with suppress(OSError, UserError):
        return await _run(lambda: is_block_device(path) or (path.exists() and read_volume_id(path) == volume_id))
    return False


async def choose_new_file(state_dir: Path, volume: VolumeConfig, old: Path | None, size_bytes: int) -> Path:
    """Return an unused path: beside the old file if that is missing, or else in the state directory. Raises UserError.

    An empty file that an interrupted command has left behind is used again.

    The old store's disk may hang, so every system call that could reach it runs on a daemon thread, with a timeout.
    """
    directory, needed_bytes = state_dir, size_bytes
    with suppress(OSError):
        if old is not None and await _run(partial(_is_missing_file, old)):
            directory = old.parent
    is_moving = old is None or old.parent != directory
    with suppress(OSError):
        if is_moving and volume.thin and old is not None and await _run(old.is_file):
            needed_bytes = (await _run(old.stat)).st_blocks * 512
    if is_moving and (await _run(partial(shutil.disk_usage, state_dir))).free < needed_bytes:
        raise UserError(
            f"{state_dir} has no space for volume {volume.name}", fix="run the command at that site with --file"
        )
    for number in range(2, MAX_GENERATED_NAMES):
        path = directory / f"{volume.name}.{number}.img"
        with suppress(UserError):
            if path != old and not await _is_in_use(path, volume, size_bytes):
                return path
    raise UserError(f"{directory} has no unused name for volume {volume.name}", fix="choose one with --file")


def _is_missing_file(path: Path) -> bool:
    return not os.path.lexists(path) and path.parent.is_dir() and not is_missing_device(path)


async def prepare_new_file(path: Path, volume: VolumeConfig, size_bytes: int, *, overwrite: bool) -> None:
    """Create ``path`` as a sparse file, or check that the existing file or device may be overwritten.

    Raises UserError.
    """
    if await _is_in_use(path, volume, size_bytes) and not overwrite:
        raise UserError(f"--file {path} has data", fix="choose another file, or add --overwrite to discard it")
    try:
        await _run(partial(_create_if_empty, path, size_bytes), NEW_DISK_TIMEOUT_SECONDS)
    except OSError as error:
        raise UserError(
            f"{path}: {error.strerror or 'the disk does not respond'}", fix="choose another --file"
        ) from None


async def _is_in_use(path: Path, volume: VolumeConfig, size_bytes: int) -> bool:
    """Return True if ``path`` has data. Raises UserError if it is locked by an array or has the wrong size."""

    def open_existing() -> FileVolume | None:
        if is_missing_device(path):
            raise UserError(f"--file {path}: no such device")
        if not is_block_device(path):
            size = path.stat().st_size if path.exists() else 0
            if not size:
                return None
            if size != size_bytes:
                raise UserError(
                    f"--file {path} has {size} bytes, but the volume has {size_bytes}", fix="name a new file"
                )
        return FileVolume.open(path, size_bytes, volume.block_length, read_only=True)

    try:
        if (store := await _run(open_existing, NEW_DISK_TIMEOUT_SECONDS)) is None:
            return False
        try:
            return await has_data(store)
        finally:
            await store.close()
    except (OSError, VolumeError) as error:
        raise UserError(f"--file {path} cannot be read: {error}", fix="choose another file") from None


def _create_if_empty(path: Path, size_bytes: int) -> None:
    if is_block_device(path) or (path.exists() and path.stat().st_size):
        return
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | os.O_NONBLOCK, 0o600)
    try:
        os.ftruncate(descriptor, size_bytes)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
    sync_parent_directory(path)


async def _run(work: Callable[[], T], seconds: float = OLD_DISK_TIMEOUT_SECONDS) -> T:
    """Run ``work`` on its own thread. Raises its exception, or TimeoutError (an OSError) after ``seconds``."""
    thread = WorkerThreads(1, "new-store")
    try:
        async with asyncio.timeout(seconds):
            return await thread.run(work)
    finally:
        thread.abandon()


@asynccontextmanager
async def hosts_held(array: Array, volume: VolumeConfig) -> AsyncIterator[None]:
    """Make the hosts of a served volume retry during the block. Raises UserError if their commands do not end."""
    if (served := array.volumes.get(volume.name)) is None:
        yield
        return
    served.unit.tasks.close()
    try:
        if not (served.is_stalled or await served.try_drain() or served.is_stalled):
            raise UserError(f"volume {volume.name}: timed out waiting for commands in flight", fix="repeat the command")
        yield
    finally:
        served.unit.tasks.open()


async def swap_store(array: Array, control: PairControl, volume: VolumeConfig, *, force: bool) -> None:
    """Continue the pair of ``control`` on the store of ``volume``, as a rolled-back replica. Raises UserError.

    The caller holds off the hosts and reloads.
    """

    @asynccontextmanager
    async def guard() -> AsyncIterator[None]:
        await hand_over_p_vol(control)
        async with locked_for_store_change(control, force=force):
            await _renew_wwid(array, control.replica.identity.name)
            yield

    assert array.peer is not None
    await array.volumes.replace_store(volume, guard())
    array.peer.link.advertise_pairs(())
    control.group.send_status()


async def mark_offline_replica(array: Array, name: str) -> None:
    """Durably mark the replica of the offline pair ``name`` as rolled back, before it comes online on a new store."""
    await array.metadata.save_pairs({name: with_rolled_back(array.metadata.load_pair(name), array.config.serial)})
    await _renew_wwid(array, name)


async def _renew_wwid(array: Array, name: str) -> None:
    """Give the pair's old store a WWID of its own, in case an operator serves it again to recover data."""
    volume_id = array.metadata.load_known_pairs()[name].parameters.volume
    await array.metadata.save_wwid(volume_id, generate_volume_id())


async def replace_volume(context: Context, arguments: Arguments) -> JsonObject:
    """Replace the store of the volume ``name`` at ``site``, and wait for the resync unless ``no_wait`` is set."""
    _, pair = _find_replica(context.reloader.config, arguments.take("name", str, required=True))
    is_here = is_this_site(context.array.config, arguments.take("site", str, required=True))
    file, should_wait = arguments.take("file", str, None), not arguments.take("no_wait", bool, False)
    options = {key: arguments.take(key, bool, False) for key in ("overwrite", "force")}
    if file is not None and not (is_here and context.is_local):
        site = context.array.config.site_name if is_here else context.array.config.peer_site_name
        raise UserError(f"--file works only on the machine of {site}", fix="run the command there, or omit --file")
    async with context.both_sites() as peer:
        if is_here:
            result = await _replace_here(context, pair.name, None if file is None else Path(file), **options)
        else:
            result = await peer.call("volume.replace", pair=pair.name, **options)
    context.progress(f"{result['site']}: the replica of {result['name']} is in {result['file']}")
    control = await _wait_for_copy(context, pair.name) if should_wait else _require_control(context, pair.name)
    if should_wait and result["was_armed"]:
        await _arm(control)
    return result | {"state": control.status().state.name}


async def replace_for_peer(context: Context, arguments: Arguments) -> JsonObject:
    """Replace the store of this site's replica of ``pair`` with a new file in the default place."""
    options = {key: arguments.take(key, bool, False) for key in ("overwrite", "force")}
    return await _replace_here(context, arguments.take("pair", str, required=True), None, **options)


async def check_source(context: Context, arguments: Arguments) -> JsonObject:
    """Raise UserError unless this site's replica of ``pair`` can be the source of a rebuild of the other."""
    control = _require_control(context, arguments.take("pair", str, required=True))
    if context.array.volumes.require(control.replica.identity.volume_name).unit.is_restoring:
        raise UserError(
            "the only other replica is being restored; nothing was changed", fix="see pairctl snapshot list"
        )
    if problem := find_source_problem(control.replica, accepts_stale=arguments.take("force", bool, False)):
        raise UserError(f"the only other replica {problem}; nothing was changed", fix="see pairctl health")
    return {}


def _find_replica(config: ArrayConfig, name: str) -> tuple[VolumeConfig, PairConfig]:
    """Return the volume called ``name``, or else that of the pair ``name``, with its pair. Raises UserError."""
    volumes = {volume.name: volume for volume in config.volumes}
    pairs = {pair.name: pair for pair in config.pairs} | {pair.volume: pair for pair in config.pairs}
    if name in pairs:
        return volumes[pairs[name].volume], pairs[name]
    if name in volumes:
        raise UserError(f"volume {name} is not replicated, so it has no second copy to rebuild from")
    raise UserError(f"{config.site_name} has no volume {name[:40]!r}", fix="see pairctl volume list")


def _find_control(context: Context, pair: str) -> PairControl | None:
    return None if context.array.peer is None else context.array.peer.controls.get(pair)


def _require_control(context: Context, pair: str) -> PairControl:
    if (control := _find_control(context, pair)) is None:
        site = context.array.config.site_name
        raise UserError(f"pair {pair} is offline or missing at {site}", fix="see pairctl health there for the cause")
    return control


async def _replace_here(context: Context, name: str, path: Path | None, *, overwrite: bool, force: bool) -> JsonObject:
    """Change the store of the local replica of pair ``name``, unless an earlier run has, and start the resync."""
    configured, array = context.reloader.config, context.array
    pair = next((each for each in configured.pairs if each.name == name), None)
    if pair is None:
        raise UserError(f"pair {name} is not configured", fix="see pairctl volume list")
    volume = next(each for each in (*array.config.volumes, *configured.volumes) if each.name == pair.volume)
    control, old_path = _find_control(context, name), _path_of(configured, volume)
    offline = array.units[volume.lun].offline
    status = control.status() if control is not None else None if offline is None else offline.status
    if status is None or status.state is PairState.SMPL:
        raise UserError(
            f"pair {name} has not been created, so there is no second copy", fix=f"run pairctl create {name}"
        )
    is_done = control is not None and await _is_replaced(context, control, old_path, path, overwrite=overwrite)
    result = {"name": volume.name, "site": configured.site_name, "is_changed": not is_done}
    result["was_armed"] = control is not None and control.replica.is_armed and not is_done
    if is_done:
        assert control is not None and volume.file is not None
        if _path_of(configured, _find_replica(configured, volume.name)[0]) != old_path:
            await context.apply(_make_drop_in(context, volume.name, volume.file))
        if control.replica.is_rolled_back:
            await start_rebuild(control, asyncio.sleep, force=force)
        return result | {"file": str(old_path), "old": None}
    await _check_peer_is_current(context, name, force=force)
    size_bytes = array.volumes[volume.name].size_bytes if control else max(status.size_bytes, volume.size_bytes or 0)
    path = path or await choose_new_file(_absolute_base(configured), volume, old_path, size_bytes)
    await prepare_new_file(path, volume, size_bytes, overwrite=overwrite)
    await _switch(context, volume, pair, path, force=force)
    return result | {"file": str(path), "old": volume.remote_url or str(old_path)}


async def _check_peer_is_current(context: Context, name: str, *, force: bool) -> None:
    """Raise UserError unless the peer has all data. Waits briefly for the automatic resync that follows a restart."""
    array, loop = context.array, asyncio.get_running_loop()
    deadline = loop.time() + CATCH_UP_SECONDS
    while True:
        control = _find_control(context, name)
        try:
            if not force:
                replica = None if control is None else control.replica
                record = array.metadata.load_pair(name) if replica is None else replica.record
                check_dispensable(record, array.config.serial, replica)
            await context.query_peer("volume.check_source", pair=name, force=force)
            if control is not None:
                check_settled(control.replica)
            return
        except UserError:
            if control is None or control.replica.state is PairState.PSUS or loop.time() > deadline:
                raise
        await asyncio.sleep(POLL_SECONDS)


def _path_of(config: ArrayConfig, volume: VolumeConfig) -> Path | None:
    return None if volume.file is None else Path(os.path.abspath(base_directory(config) / volume.file))


def _absolute_base(config: ArrayConfig) -> Path:
    return Path(os.path.abspath(base_directory(config)))


async def _is_replaced(
    context: Context, control: PairControl, current: Path | None, wanted: Path | None, *, overwrite: bool
) -> bool:
    """Return True if the replica already has the store that the command would give it. Raises UserError."""
    replica, name = control.replica, control.replica.identity.volume_name
    if current is None or wanted not in (None, current):
        return False
    has_failed = replica.has_lost_writes or replica.identity.serial in replica.record.disk_failed
    if (has_failed and not replica.is_rolled_back) or not await is_store_intact(context.array.volumes[name].store):
        return False
    if not replica.is_rolled_back:
        is_mirroring = replica.state in (PairState.COPY, PairState.PAIR)
        return wanted is not None or (is_mirroring and is_generated_name(current, name))
    if not await has_data(replica.volume):
        return True
    if wanted is not None and not overwrite:
        raise UserError(f"--file {wanted} has data", fix="choose another file, or add --overwrite to discard it")
    return wanted is not None


def _make_drop_in(context: Context, name: str, file: str) -> dict[str, Document | None]:
    """Return the volume's drop-in with ``file`` as its backing store. A hand-written volume gets an overlay."""
    document = context.drop_ins.read(f"volume-{name}") or {}
    entry = (document.get("volumes") or [{"name": name, "overlay": True}])[0]
    kept = {key: value for key, value in entry.items() if key not in ("nbd", "rbd", "ceph_conf", "ceph_user")}
    return {f"volume-{name}": document | {"volumes": [kept | {"file": file}]}}


async def _switch(context: Context, volume: VolumeConfig, pair: PairConfig, path: Path, *, force: bool) -> None:
    """Move the replica to ``path``, persist that, and start the resync. Hosts at this site retry meanwhile."""
    array, control = context.array, _find_control(context, pair.name)
    base = _absolute_base(array.config)
    file = str(path.relative_to(base) if path.is_relative_to(base) else path)

    async def before_reload(config: ArrayConfig) -> None:
        new = next(each for each in config.volumes if each.name == volume.name)
        if new.file != file:
            raise UserError(f"volume {volume.name} is defined by a command-line option", fix="define it in [[volumes]]")
        if _find_control(context, pair.name) is not control:
            raise UserError(f"a reload has changed pair {pair.name}", fix="repeat the command")
        if control is None:
            await mark_offline_replica(array, pair.name)
        else:
            await swap_store(array, control, new, force=force)

    async with hosts_held(array, volume):
        await context.reloader.apply(_make_drop_in(context, volume.name, file), before_reload)
        log.warning("volume %s: backing store %s -> %s", volume.name, volume.remote_url or volume.file, file)
        if (successor := _find_control(context, pair.name)) is None:
            raise UserError(
                f"volume {volume.name} has its new file, but stays offline",
                fix=f"see pairctl health. If another volume of group {pair.group} is lost too, replace that one next",
            )
        await start_rebuild(successor, asyncio.sleep, force=force)
    for name, replica in list(successor.group.replicas.items()) if control is None else ():
        if replica.is_rolled_back and not await has_data(replica.volume):  # replaced while the group stayed offline
            await start_rebuild(_require_control(context, name), asyncio.sleep, force=False)


async def _wait_for_copy(context: Context, name: str) -> PairControl:
    """Report the progress of the pair's copy until it has ended. Raises UserError if a fault suspends the pair."""
    loop = asyncio.get_running_loop()
    report_at = copied_at = loop.time()
    while True:
        control = _require_control(context, name)
        status, now = build_pair_status(control.replica), loop.time()
        if control.replica.state is PairState.COPY:
            copied_at = now
            if now >= report_at and status.is_progress_known:
                context.progress(f"{name}: copying, {status.copy_percent}% done")
                report_at = now + PROGRESS_SECONDS
        elif status.state in (PairState.PAIR, PairState.PSUS) and not control.replica.record.rolled_back:
            return control
        elif now > copied_at + SETTLE_SECONDS:
            if control.replica.state is PairState.PAIR:
                return control
            raise UserError(f"pair {name} was suspended before the copy ended", fix="see pairctl health for the cause")
        await asyncio.sleep(POLL_SECONDS)


async def _arm(control: PairControl) -> None:
    try:
        await control.request(PairRequest(PairVerb.SPLIT, control.serial))
    except PairRefused as refused:
        name = control.replica.identity.name
        raise UserError(
            f"the quorum disk is rebuilt but not armed: {refused.describe(control.replica.sites)}",
            fix=f"run pairctl split {name}",
        ) from None
