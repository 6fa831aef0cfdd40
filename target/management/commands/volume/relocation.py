"""The case of ``volume move`` in which an operator has moved the store, so that only its place is recorded. [IO]"""

import logging
import os
from dataclasses import replace
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from storage_model.shell import format_command
from storage_model.volume import VolumeError
from target.api.commands.configuration import POOL_PREFIX
from target.api.commands.stores import VolumeMoveResult, is_url
from target.api.health_report import DELETED_FILE_FIX
from target.api.plan import Plan
from target.array.serving.served_volume import ServedVolume
from target.configuration.site_record import Store
from target.configuration.volume_files import check_not_reserved
from target.configuration.volumes import VolumeConfig
from target.management.commands.volume.accept import find_cause
from target.management.commands.volume_facts import open_volume
from target.management.execution.context import Context
from target.management.reconcile.site_volume import find_store
from target.store_identity.examination import Examination
from target.volumes.companions.companion_files import KEY_SUFFIX, REGION_MAP_SUFFIX, SIDE_DIRECTORY_SUFFIX
from target.volumes.file_volume import FileVolume
from target.volumes.opening.path_errors import FileMissing
from target.volumes.store_access import StoreUnresponsive, access_store

log = logging.getLogger("pairvol.management")


async def try_relocate(context: Context, name: str, location: str) -> VolumeMoveResult | None:
    """Serve an offline volume from ``location``, to which the operator has moved its store. Raises UserError.

    Nothing is copied. Returns None if the caller should instead treat ``location`` as a new store, and rebuild the
    replica there from the peer.
    """
    array = context.array
    config = context.reloader.config
    volume = next((each for each in config.volumes if each.name == name), None)
    if volume is None:
        return None

    site_volume = open_volume(context, name)
    old = find_store(volume, site_volume.base)
    store = _make_store(volume, location)
    can_rebuild = config.is_paired(volume) and store.file is not None
    # A relocation needs an offline volume, a new path, and a configuration that commands may change.
    if can_rebuild and (name in array.volumes or store == old or not volume.is_managed):
        return None

    volume.check_is_managed(
        "edit its path there, and run pairvol config reload", "edit the path in its --volume, and restart the array"
    )
    assert old is not None
    if (served := array.volumes.get(name)) is not None:
        await _check_is_served_from(served, old, store)
        await context.present(Plan())  # the command is a repetition
        return VolumeMoveResult(
            name, context.site, location, old=None, is_changed=False, state="online", is_copied=False
        )

    moved_volume = replace(volume, file=store.file, nbd=store.nbd, rbd=store.rbd)
    try:
        found = await _recognize(context, volume, moved_volume)
    except (UserError, VolumeError, OSError) as error:
        if can_rebuild:
            return None
        raise UserError.of(error) from None
    if old.file is not None and store.file is not None and not found.evidence.is_device:
        await _check_side_files_moved(Path(old.file), Path(store.file))

    await context.present(Plan((f"serve volume {name} at {context.site} from its own store, now at {location}",)))
    files = array.storage.served_files
    await site_volume.set_place(store, lambda _: files.copy_entry(volume, moved_volume, found.volume_id))
    log.info("volume %s: place of its store %s -> %s", name, old.location, location)
    state = f"still offline: {cause}" if (cause := find_cause(array, name)) else "online"
    return VolumeMoveResult(name, context.site, location, old.location, is_changed=True, state=state, is_copied=False)


async def _check_is_served_from(volume: ServedVolume, current: Store, wanted: Store) -> None:
    """Raise UserError unless an online volume already uses the store ``wanted``, and that still exists."""
    name = volume.name
    if isinstance(volume.store, FileVolume) and await access_store(volume.store.path, volume.store.file.is_deleted):
        raise UserError(f"volume {name} is being served from the deleted file {current.location}", fix=DELETED_FILE_FIX)
    if wanted != current:
        raise UserError(
            f"volume {name} is being served from {current.location}, so a copy of that may lack writes",
            fix="stop the array, copy the store and its side files, rename or disconnect the original, start the"
            " array, and repeat this command",
        )


def _make_store(volume: VolumeConfig, location: str) -> Store:
    if location.startswith(POOL_PREFIX):
        return Store(rbd=location.removeprefix(POOL_PREFIX), ceph_conf=volume.ceph_conf, ceph_user=volume.ceph_user)
    return Store(nbd=location) if is_url(location) else Store(file=location)


async def _recognize(context: Context, volume: VolumeConfig, place: VolumeConfig) -> Examination:
    """Raise UserError, VolumeError or OSError unless ``place`` names the volume's own store."""
    config = context.reloader.config
    location = place.remote_url or str(place.file)
    if (owner := open_volume(context, volume.name).list_locations().get(location, volume.name)) != volume.name:
        raise UserError(f"{location} is the path of volume {owner}", fix="give another link to the store")
    if place.file is not None:
        await access_store(Path(location), partial(check_not_reserved, config, volume.name, Path(location)))

    identity = context.array.volumes.make_store_identity(volume, config)
    try:
        found = await identity.examine(place)
    except FileMissing as error:
        raise UserError(error.problem, fix="give the path to which you have moved the store") from None
    if not (found.verdict.is_recognized and identity.list_recorded_ids()):
        raise UserError(identity.explain(place, found).problem, fix="give the store that the array last served")
    return found


async def _check_side_files_moved(old: Path, new: Path) -> None:
    """Raise UserError if side files are only beside the ``old`` file, whose disk the operator may erase next."""
    at_new = await access_store(new, partial(_find_side_files, new))
    try:
        at_old = await access_store(old, partial(_find_side_files, old))
    except StoreUnresponsive:  # the volume stays offline if it lacks one
        return
    if left := sorted(at_old - at_new):
        commands = " && ".join(format_command("mv {} {}", f"{old}{suffix}", f"{new}{suffix}") for suffix in left)
        raise UserError(f"the side files of {new} are still beside {old}", fix=f"run {commands}, and repeat this")


def _find_side_files(file: Path) -> set[str]:
    """Return the suffixes of the side files that ``file`` has. Blocks."""
    suffixes = KEY_SUFFIX, REGION_MAP_SUFFIX, SIDE_DIRECTORY_SUFFIX
    return {suffix for suffix in suffixes if os.path.exists(os.path.realpath(file) + suffix)}
