"""``pairvol-array --check``: the checks of a start, without its effects. [IO]

It may run beside the array that uses the same state directory, to test a configuration before a restart. Volumes that
a start would leave offline count as errors.
"""

import errno
import os
import shutil
import socket
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec.structs import replace

from storage_model.errors import UserError
from storage_model.options.address import Address
from target.array.backends import Backends, persistent_volume_id
from target.array.pair_factory import PairFactory
from target.configuration.config import ArrayConfig
from target.configuration.pair_parameters import (
    check_backing_store,
    check_sizes,
    check_state_directory,
    find_conflicts,
)
from target.configuration.portals import all_portal_groups
from target.configuration.volume_files import base_directory, check_no_misplaced_files
from target.configuration.volumes import VolumeConfig
from target.scsi.device_server import DeviceServer
from target.snapshots.file_store import check_has_no_side_files
from target.state.metadata_store import MetadataStore
from target.state.served_files import ServedFiles
from target.state.state_directory import probe_state_directory
from target.volumes.encrypted_volume import KeyFile, check_has_no_key
from target.volumes.file_opening import probe_file
from target.volumes.system_modules import import_system_module
from target.volumes.volume_identity import check_unique_volume_ids


async def check_start(config: ArrayConfig) -> None:
    """Raise UserError if the array would not start with ``config``, or would not serve all of its volumes."""
    state_dir = None if config.state_dir is None else Path(config.state_dir)
    is_running = state_dir is not None and probe_state_directory(state_dir)
    check_state_directory(config)
    if state_dir is not None:
        check_no_misplaced_files(config)
    with _copy_metadata(state_dir, config.serial) as store:
        await _check_volumes(replace(config, serial=store.serial), store, is_running)
    _check_listeners(config, is_running)
    if config.web is not None and find_spec("prometheus_client") is None:
        raise UserError("the web UI ([http], --http) needs prometheus_client: run pip install '.[web]' in the checkout")
    if config.broker is not None:
        from target.events.mqtt import EventBus  # imported lazily, as in a start

        EventBus(config.broker, config.serial)
    for path in config.trace:
        if path != "cdb" and not os.access(Path(path).parent, os.W_OK):
            raise UserError(f"--trace {path}: its directory is missing or not writable")


@contextmanager
def _copy_metadata(state_dir: Path | None, serial: str) -> Iterator[MetadataStore]:
    """Yield a temporary copy of the array's metadata, because opening and checking a store writes to it."""
    original = None if state_dir is None else state_dir / "metadata.sqlite"
    with TemporaryDirectory(prefix="pairvol-check-") as directory:
        copy = Path(directory, "metadata.sqlite")
        try:
            if original is not None and original.with_suffix(".sqlite-wal").exists():
                source = sqlite3.connect(f"{original.absolute().as_uri()}?mode=ro", uri=True)
                with closing(source), closing(sqlite3.connect(copy)) as destination:
                    source.backup(destination)
            elif original is not None and original.exists():
                shutil.copyfile(original, copy)
            store = MetadataStore(copy, serial or "00000", given=bool(serial))
        except sqlite3.Error as error:
            raise UserError(f"{original}: cannot be used as the array's metadata: {error}") from None
        except UserError as error:
            raise UserError(str(error).replace(str(copy), str(original))) from None
        with closing(store):
            yield store


async def _check_volumes(config: ArrayConfig, store: MetadataStore, is_running: bool) -> None:
    """Check each backing store, and compare it and the configuration with the stored pairs."""
    stored, base = store.load_known_pairs(), base_directory(config)
    for conflict in find_conflicts(config, stored).values():
        raise UserError(conflict)
    factory = PairFactory(
        store, None, DeviceServer({}), on_changed=lambda replica: None, is_reloading=lambda name: False
    )
    factory.set_history(stored, frozenset())
    served, sizes, files = ServedFiles(store, base), {}, []
    for volume in config.volumes:
        for pair in (pair for pair in config.pairs if pair.volume == volume.name):
            factory.check_file(config, volume, pair)
        served.check(volume, config.volumes)
        entry = served.find(volume)
        is_served = is_running and entry is not None and entry.is_configured
        on_disk = replace(volume, size_bytes=served.size_before_growth(volume) or volume.size_bytes)
        volume_id, size_bytes = await _probe_volume(config, on_disk, is_served=is_served)
        sizes[volume.name] = volume.size_bytes or size_bytes or 0
        if size_bytes is not None:
            check_backing_store(config, volume, volume_id, size_bytes, stored)
        if volume_id and volume.file is not None:
            files.append((base / volume.file, volume_id))
    check_unique_volume_ids(files)
    check_sizes(config, sizes)


async def _probe_volume(config: ArrayConfig, volume: VolumeConfig, *, is_served: bool) -> tuple[str, int | None]:
    """Return the volume ID, or "" if it has none yet, and the size in bytes, or None if it cannot be determined."""
    if volume.rbd is not None:  # not opened, because that would join the image's gateways
        import_system_module("rbd", f"rbd:{volume.rbd}", "python3-rbd and python3-rados")
        return "", None
    if volume.nbd is not None:
        if is_served:  # the server may accept only one client
            return "", None
        export = await Backends().open(volume, config)
        await export.close()
        return persistent_volume_id(export), export.size_bytes
    if volume.file is None:
        return "", volume.size_bytes
    return _probe_file(config, volume, base_directory(config) / volume.file, is_served)


def _probe_file(config: ArrayConfig, volume: VolumeConfig, path: Path, is_served: bool) -> tuple[str, int]:
    if not path.parent.exists() and str(path.parent) == config.state_dir and volume.size_bytes is not None:
        return "", volume.size_bytes  # a start creates the state directory
    if config.state_dir is None and not volume.write_protected:
        check_has_no_side_files(volume.name, path)
    if not volume.encrypted:
        check_has_no_key(path)
    elif os.path.exists(path) and os.path.getsize(path):
        KeyFile.open(path)
    options = {"read_only": volume.write_protected, "thin": volume.thin, "is_served": is_served}
    return probe_file(path, volume.size_bytes, volume.block_length, **options)


def _check_listeners(config: ArrayConfig, is_running: bool) -> None:
    """Bind every listening address at once. If the array is running, its ports are expected to be in use."""
    groups = all_portal_groups(config.portals, config.portal_groups)
    listeners = [("portal", address) for group in groups for address in group.portals]
    if config.remote_copy is not None and config.serial > config.remote_copy.peer_serial:  # the other array connects
        listeners.append(("remote_copy.listen", config.remote_copy.listen))
    if config.web is not None:
        listeners.append(("web UI at", config.web.address))
    with ExitStack() as sockets:
        for label, address in listeners:
            try:
                sockets.enter_context(_listen(address))
            except OSError as error:
                if not (is_running and error.errno == errno.EADDRINUSE):
                    raise UserError(f"{label} {address}: cannot listen: {error.strerror}") from None


def _listen(address: Address) -> socket.socket:
    family, kind, protocol, _, resolved = socket.getaddrinfo(*address, type=socket.SOCK_STREAM)[0]
    listener = socket.socket(family, kind, protocol)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        listener.bind(resolved)
        listener.listen()
    except OSError:
        listener.close()
        raise
    return listener
