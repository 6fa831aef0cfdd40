"""The drop-in of one volume, and the changes that the commands and the reconciler make to it. [IO]

The drop-in has the volume's settings and this site's store or, for a hand-written volume, an overlay. If the volume is
replicated, it also has the pair, and the change that added the volume to the catalog. Each change is one reload.
"""

import os
import tempfile
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from pathlib import Path

from storage_model.errors import UnknownName, UserError, suggest_name
from storage_model.management.catalog import Mode, VolumeSettings
from storage_model.management.catalog_version import Change
from storage_model.options.sizes import format_exact_size
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from storage_model.reservations.persistent import PersistentReservation
from storage_model.snapshot import SnapshotState
from target.array.array import Array
from target.array.backends import BackingStore
from target.array.reload import Preparation, Reloader
from target.configuration.config import ArrayConfig
from target.configuration.device_profiles.files import SHIPPED, read_profile_document
from target.configuration.lun_history import first_free
from target.configuration.pair_parameters import check_sizes
from target.configuration.schema import Document
from target.configuration.volume_files import base_directory
from target.configuration.volumes import Pending, VolumeConfig
from target.replication.control.control import PairControl
from target.replication.resync.data_scan import has_data
from target.volumes.atomic_write_log import log_path
from target.volumes.block_device import is_block_device
from target.volumes.encrypted_volume import key_path
from target.volumes.file_opening import file_size, open_descriptor, probe_file
from target.volumes.file_volume import FileVolume
from target.volumes.network_volume import NetworkVolume
from target.volumes.store_access import CHANGE_TIMEOUT_SECONDS, StoreUnresponsive, access_store
from target.volumes.volume_identity import sidecar_path

PREFIX = "volume-"


def read_origin(document: Document) -> Change | None:
    """Return the change that added the volume of a drop-in to the catalog, or None if it is not from the catalog."""
    return Change(**document["catalog"]) if "catalog" in document else None


class VolumeDropIn:
    """The volume ``name`` at this site, which need not exist. Methods raise UserError, and then change nothing."""

    def __init__(self, array: Array, reloader: Reloader, name: str) -> None:
        self._array = array
        self._reloader = reloader
        self._key = PREFIX + name
        self.name = name

    @property
    def config(self) -> VolumeConfig | None:
        """The volume's configuration, also if it is offline."""
        if (served := self._array.volumes.get(self.name)) is not None:
            return served.config
        return _find_volume(self._reloader.config, self.name)

    @property
    def control(self) -> PairControl | None:
        """The control of the volume's pair, or None if it has no pair or is offline."""
        served = self._array.volumes.get(self.name)
        return None if served is None else served.control

    @property
    def path(self) -> Path | None:
        """The absolute path of the volume's file or device, if it has one."""
        file = None if (volume := self.config) is None else volume.file
        return None if file is None else Path(os.path.abspath(self._base / file))

    @property
    def origin(self) -> Change | None:
        return read_origin(self._document)

    @property
    def is_managed(self) -> bool:
        """True if the drop-in defines the volume, and False if the configuration file or an option does."""
        return any(not entry.get("overlay") for entry in self._document.get("volumes", ()))

    @property
    def has_managed_pair(self) -> bool:
        return "pairs" in self._document

    @property
    def has_served_alone(self) -> bool:
        """True if the replica has taken over without the peer, or has acknowledged writes that the peer lacks."""
        if (control := self.control) is None:
            return False
        replica, record = control.replica, control.replica.record
        has_written = record.committed.s_vol_writable and replica.has_unmirrored_writes
        return has_written or control.serial in record.ahead or record.committed.superseded not in ("", control.serial)

    @property
    def has_snapshots(self) -> bool:
        records = self._array.snapshots.list_records(volume=self.name)
        return any(not each.kind.is_temporary and each.state is SnapshotState.VALID for each in records)

    @property
    def _base(self) -> Path:
        return Path(os.path.abspath(base_directory(self._array.config)))

    @property
    def _document(self) -> Document:
        return {} if self._array.config.state_dir is None else self._reloader.drop_ins.documents.get(self._key, {})

    def require(self) -> VolumeConfig:
        """Return the volume's configuration. Raises UserError if there is no such volume."""
        if (volume := self.config) is None:
            raise UnknownName(
                f"there is no volume {self.name}{suggest_name(self.name, self._array.volumes)}", self.name
            )
        return volume

    def list_reserving_hosts(self) -> list[str]:
        """Return the hosts that have reserved the volume, are registered with it, or own it as a quorum disk."""
        reservation, control = self._array.units[self.require().lun].reservation, self.control
        persistent, owner = reservation.persistent, control and control.replica.quorum_owner
        nexuses = (*persistent.registrations, persistent.holder, reservation.holder, owner.nexus if owner else None)
        return sorted({nexus.initiator_name for nexus in nexuses if nexus is not None})

    def list_users(self) -> list[str]:
        """Return the hosts that are logged in, may see the volume, and have used or identified it."""
        return sorted(set(self._array.list_initiators(self.require().lun)) - {ADMIN_INITIATOR_NAME})

    # Creation

    async def choose_file(
        self, settings: VolumeSettings, requested: str | None, *, is_trusted: bool, is_read_only: bool = False
    ) -> Path:
        """Return the usable path for a new volume. The default is never an existing file, which would hold old data.

        Unless ``is_trusted``, the path comes from the peer, which must not read or overwrite files of this machine.
        """
        config = self._reloader.config
        base = self._base
        files = {base / volume.file: volume.name for volume in config.volumes if volume.file is not None}

        served = (each.backend.regular_file for each in self._array.volumes.values())
        directories = {base, *(file.parent for file in served if file is not None)}
        path = await self._find_unused_file(base, files) if requested is None else Path(requested)
        if path in files:
            raise UserError(f"{path} is the file of volume {files[path]}", fix="choose another file")
        if not is_trusted and (path.parent not in directories or path.suffix != ".img" or await _exists(path)):
            raise UserError(
                f"--peer-file {path} must be a new *.img file in a directory that already holds volumes",
                fix=f"for any other path, first run pairvol volume add {self.name} SIZE --file PATH there, and then"
                " omit --peer-file",
            )
        volume_id = await access_store(path, partial(_probe_new_file, path, settings, is_read_only))
        await self._array.storage.served_files.check_not_copy(path, volume_id, self.name, config.volumes)
        return path

    async def _find_unused_file(self, directory: Path, configured: Collection[Path]) -> Path:
        path, number = directory / f"{self.name}.img", 1
        while path in configured or await _exists(path) or await _exists(key_path(path)):
            path = directory / f"{self.name}.{(number := number + 1)}.img"
        return path

    async def create(
        self, settings: VolumeSettings, store: Document, origin: Change | None = None, *, is_hidden: bool
    ) -> None:
        """Configure a new volume, with its pair if it has an ``origin``.

        ``store`` has the keys that belong to this site alone. Its ``file`` is the result of :meth:`choose_file`.
        A volume that is to get another WWID ``is_hidden``, so that hosts never see it under the one of its store.
        """
        config, path = self._reloader.config, Path(store["file"]) if "file" in store else None
        is_new = path is not None and not await _exists(path)
        ldevs = {each.ldev for each in self._reloader.lun_history} | {each.ldev for each in config.volumes}
        pending = None if not is_hidden else Pending.CREATE if is_new else Pending.IMPORT
        entry = {
            "name": self.name,
            **store,
            "emulate": await self._copy_device_profile(store.get("emulate")),
            "file": path and (path.name if path.parent == self._base else str(path)),
            "lun": settings.lun,
            "ldev": first_free(ldevs, settings.lun + 1, 1),
            "size": None if "nbd" in store or "rbd" in store else format_exact_size(settings.size_bytes),
            "block": settings.block,
            "physical": settings.physical,
            "provisioning": "thin" if settings.is_thin else "full",
            "quorum": settings.is_quorum,
            "pending": store.get("pending", pending and pending.value),
        }
        try:
            await self._write({"volumes": [entry], **({} if origin is None else self._render_pair(settings, origin))})
        except UserError:
            if path and is_new:
                await _delete_file(path)
            if "emulate" in store:
                await self._reloader.drop_ins.write_device_profile(self._key, None)
            raise

    async def _copy_device_profile(self, name: str | None) -> str | None:
        """Copy a user's profile to the state directory, because each start needs it. Return the new ``emulate``."""
        if name is None or name in SHIPPED:
            return name
        profile, _ = await access_store(Path(name), partial(read_profile_document, name, "--emulate"))
        return await self._reloader.drop_ins.write_device_profile(self._key, profile)

    async def drop_registrations(self, dead_hosts: Collection[str]) -> None:
        """Durably clear the reservation state of the unpaired volume, unless other hosts have a part in it."""
        aptpl = self._array.units[self.require().lun].aptpl
        async with aptpl.lock:
            self.check_unreserved(dead_hosts)
            await aptpl.apply(PersistentReservation())

    async def attach_pair(self, settings: VolumeSettings, origin: Change, *, should_hide: bool) -> None:
        """Make the existing volume a replica. With ``should_hide``, it is pending until the pair has been created."""
        changes: Document = {} if self.require().lun == settings.lun else {"lun": settings.lun}
        changes |= {"pending": Pending.IMPORT.value} if should_hide and self.require().pending is None else {}
        await self._write(self._with_keys(changes) | self._render_pair(settings, origin))

    def _render_pair(self, settings: VolumeSettings, origin: Change) -> Document:
        pair = {"name": self.name, "volume": self.name, "group": settings.group, "fence": settings.fence}
        return {"catalog": origin._asdict(), "pairs": [pair | {"active_active": settings.mode is Mode.STRETCHED}]}

    # Changes

    async def set_pending(self, pending: Pending | None) -> None:
        """Hide the volume from hosts with the mark ``pending``, or serve it if that is None."""
        if self.require().pending is not pending:
            await self._write(self._with_keys({"pending": pending and pending.value}))

    async def clear_needs_backup(self) -> None:
        await self._write(self._with_keys({"needs_backup": None}))

    async def measure_store(self) -> tuple[int, bool]:
        """Return the size in bytes of the online volume's store, and whether the array can extend it.

        It cannot extend a block device, an NBD export, an RBD image or a write-protected file.
        """
        size_bytes, is_extendable = await _measure(self._array.volumes[self.name].store)
        return size_bytes - size_bytes % self.require().block_length, is_extendable

    async def check_file_size(self, size_bytes: int) -> None:
        """Raise UserError if the volume's file cannot have this size, however much space is free."""
        if (path := self.path) is not None:
            await access_store(path, lambda: _check_file_size(path.resolve().parent, size_bytes))

    async def grow(self, size_bytes: int) -> None:
        """Enlarge the online volume to at least ``size_bytes``."""
        if size_bytes <= self._array.volumes[self.name].size_bytes:
            return
        volume, (store_bytes, is_extendable) = self.require(), await self.measure_store()
        if is_extendable:
            size_bytes = max(size_bytes, store_bytes)  # unlike a device, a file is always served in full
        if volume.remote_url is not None or (volume.size_bytes is None and size_bytes == store_bytes):
            await self._reloader.apply({})  # the volume takes its size from its store
            return

        async def check_effective(config: ArrayConfig) -> None:
            if (new := _find_volume(config, self.name)) is None or (new.size_bytes or 0) < size_bytes:
                raise UserError(
                    f"volume {self.name} is defined by --volume", fix="raise its size there, and restart the array"
                )

        await self._write(self._with_keys({"size": format_exact_size(size_bytes)}), check_effective)

    # Removal

    def check_snapshots(self, *, may_lose: bool) -> None:
        """Raise UserError if a snapshot is being restored or, unless the removal ``may_lose`` it, is valid."""
        config = self._array.config
        for each in self._array.snapshots.list_records(volume=self.name):
            if not each.kind.is_temporary and each.state is SnapshotState.RESTORING:
                raise UserError(f"volume {self.name} is being restored at {config.site_name}", fix="see pairvol health")
            if not each.kind.is_temporary and each.state is SnapshotState.VALID and not may_lose:
                verb = "delete" if each.export is None else "unexport"
                raise UserError(
                    f"volume {self.name} has snapshots at {config.site_name}",
                    fix=f"delete them first, starting with: pairvol snapshot {verb} {each.scope} {each.name}"
                    f"{' --force' if each.export is None else ''} --site {config.site or config.serial}",
                )

    def check_unreserved(self, dead_hosts: Collection[str]) -> None:
        """Raise UserError if any host other than ``dead_hosts`` has a reservation or a registration."""
        if hosts := [host for host in self.list_reserving_hosts() if host not in dead_hosts]:
            raise UserError(
                f"volume {self.name} is reserved or registered by {', '.join(hosts)}",
                fix="release the reservation and unregister those hosts first",
            )

    async def detach_pair(self, pending: Pending | None) -> None:
        """Make the volume a local one, with the mark ``pending``. Its pair must be SMPL."""
        await self._write({"volumes": self._with_keys({"pending": pending and pending.value})["volumes"]})
        await _delete_file(self._bitmap_path)

    async def remove(self, *, should_erase: bool) -> None:
        """Remove the pending volume, its snapshots and its SMPL pair. With ``should_erase``, also delete its file."""
        array, volume, is_paired = self._array, self.require(), self.has_managed_pair
        served = array.volumes.get(self.name)
        erased = served.backend.regular_file if should_erase and served else None  # an offline file may be another's

        async def prepare(new: ArrayConfig) -> None:
            if _find_volume(new, self.name) is not None:
                raise UserError(
                    f"volume {self.name} is also in {new.source}",
                    fix="delete its sections there, run pairvol config reload, and repeat the command",
                )
            if self.name in array.volumes:
                with suppress(StoreUnresponsive):  # the side files stay on a hung disk, like the volume's file
                    await array.volumes[self.name].check_responds()
                    await array.snapshots.erase(self.name, "the volume was removed")
            if erased is not None:  # first, because no record of the file remains once the drop-in is gone
                await access_store(erased, partial(_erase_file, erased), CHANGE_TIMEOUT_SECONDS)

        await self._write({}, prepare)
        await array.snapshots.forget(self.name)
        if is_paired:
            await _delete_file(self._bitmap_path)
        if erased is not None:
            await _delete_file(erased, *([key_path(erased)] if volume.encrypted else []))
            await array.storage.served_files.forget(volume)
        if volume.emulate is not None:
            await self._reloader.drop_ins.write_device_profile(self._key, None)

    @property
    def _bitmap_path(self) -> Path:
        return base_directory(self._array.config) / f"{self.name}.bitmap"

    def _with_keys(self, keys: Document) -> Document:
        """Return the drop-in with these keys of the volume. A hand-written volume gets an overlay."""
        (entry,) = self._document.get("volumes") or [{"name": self.name, "overlay": True}]
        return self._document | {"volumes": [entry | keys]}

    async def _write(self, document: Document, prepare: Preparation | None = None) -> None:
        """Replace the drop-in with ``document``, which was derived from it without an ``await``. None omits a key."""
        before = self._document
        entries = [{key: each[key] for key in each if each[key] is not None} for each in document.get("volumes", ())]
        entries = [entry for entry in entries if entry.keys() != {"name", "overlay"}]
        document = {key: value for key, value in (document | {"volumes": entries}).items() if value}

        async def check(config: ArrayConfig) -> None:
            if self._document != before:
                raise UserError(f"another command has just changed volume {self.name}", fix="repeat the command")
            # This precedes the drop-in, with which the array could not start after a crash.
            check_sizes(config, {each.name: each.size_bytes or 0 for each in config.volumes})
            if prepare is not None:
                await prepare(config)

        await self._reloader.apply({self._key: document or None}, check)


async def probe_file_data(path: Path, block_length: int) -> bool:
    """Return whether a file or device that is not served has data, by the same test as ``pairvol cci paircreate``."""

    def open_existing() -> FileVolume | None:
        if not (is_block_device(path) or (path.exists() and path.stat().st_size)):
            return None
        descriptor = open_descriptor(path, False, True)  # FileVolume.open would give the file a volume ID
        size_bytes = file_size(descriptor) // block_length * block_length
        return FileVolume(descriptor, path, size_bytes, block_length, True, True, "")

    store = await access_store(path, open_existing, discard=lambda late: late.close_now() if late else None)
    if store is None:
        return False
    try:
        return await has_data(store)
    finally:
        await store.close()


def _probe_new_file(path: Path, settings: VolumeSettings, is_read_only: bool) -> str:
    """Return the volume ID of ``path``, or "". Blocks; raises UserError unless a new volume could use it."""
    size_bytes = settings.size_bytes
    volume_id, _ = probe_file(
        path, size_bytes, settings.block, read_only=is_read_only, thin=settings.is_thin, is_served=False
    )
    if not os.path.lexists(path):
        _check_file_size(path.parent, size_bytes)
    return volume_id


def _check_file_size(directory: Path, size_bytes: int) -> None:
    """Raise UserError if the file system or a resource limit rules out a file of this size. Blocks."""
    try:
        probe = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115 - only the truncation is under test
    except OSError:  # the existing files of a full or read-only directory can still grow
        return
    try:
        with probe:
            probe.truncate(size_bytes)
    except (OSError, OverflowError):
        raise UserError(
            f"a file in {directory} cannot have {format_exact_size(size_bytes)}", fix="give a smaller size"
        ) from None


def _find_volume(config: ArrayConfig, name: str) -> VolumeConfig | None:
    return next((volume for volume in config.volumes if volume.name == name), None)


async def _measure(store: BackingStore) -> tuple[int, bool]:
    if isinstance(store, FileVolume):
        return await access_store(store.path, store.file_bytes), not (store.read_only or store.is_device)
    return (store.backing_bytes, False) if isinstance(store, NetworkVolume) else (store.size_bytes, True)


async def _exists(path: Path) -> bool:
    return await access_store(path, partial(os.path.lexists, path))


def _erase_file(path: Path) -> None:
    """Durably discard the data of a file. Blocks."""
    with path.open("r+b", buffering=0) as file:
        file.truncate(0)
        os.fsync(file.fileno())


async def _delete_file(path: Path, *others: Path) -> None:
    def delete() -> None:
        for each in (sidecar_path(path), log_path(path), path, *others):
            with suppress(OSError):
                each.unlink()

    await access_store(path, delete, CHANGE_TIMEOUT_SECONDS)
