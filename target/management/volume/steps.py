"""The steps of ``volume add`` and ``volume remove`` at one site. Each is idempotent, and runs here or at the peer. [IO]

A volume is marked as ``pending`` in its drop-in while a command works on it. Hosts cannot see it then, and the mark
lets a repeated command continue after a crash.
"""

import asyncio
import os
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from storage_model.errors import UserError
from storage_model.formats import Message
from storage_model.options.sizes import format_exact_size
from storage_model.pair.states import PairRole
from storage_model.protocol.management import JsonObject
from storage_model.protocol.pair_cdb import PAIRCTL_INITIATOR_NAME
from storage_model.snapshot import SnapshotKind, SnapshotState
from target.array.array import Array
from target.array.reload import Preparation
from target.configuration.config import ArrayConfig
from target.configuration.pair_parameters import check_sizes
from target.configuration.pairs import PairConfig
from target.configuration.schema import Document
from target.configuration.volume_files import base_directory
from target.configuration.volumes import Pending, VolumeConfig, check_name
from target.management.context import Arguments, Command, Context, PeerSession
from target.management.portals import list_portals
from target.replication.control.control import PairControl
from target.replication.resync.data_scan import has_data
from target.scsi.unit.logical_unit import LogicalUnit
from target.volumes.atomic_write_log import log_path
from target.volumes.file_opening import probe_file
from target.volumes.volume_identity import sidecar_path

LOCAL, REPLICATED, STRETCHED = "local", "replicated", "stretched"
"""The values of the setting ``mode``."""


class VolumeFacts(Message, frozen=True):
    """The state of a volume at one site."""

    settings: dict[str, Any]
    """The settings that both sites share, in the terms of ``volume add``."""
    lun: int
    ldev: int
    location: str
    is_file: bool
    wwid: str
    urls: list[str]
    pending: str
    is_offline: bool
    pair_state: str
    """The name of the ``PairState``, or "" if the volume has no pair."""
    is_settled: bool
    """False while a change of the pair is in progress or in doubt."""
    is_managed: bool
    """True if a drop-in defines the volume, and False if the configuration file or an option does."""
    is_pair_managed: bool
    reserved_by: list[str]
    used_by: list[str]
    """The hosts that are logged in, may see the volume, and have used or identified it."""
    is_named_by_lun: bool
    """True if an access rule lists the volume's LUN."""

    @property
    def has_pair(self) -> bool:
        return bool(self.settings["mode"] != LOCAL)

    @property
    def is_paired(self) -> bool:
        return self.pair_state not in ("", "SMPL")


class SiteFacts(Message, frozen=True):
    """The result of :func:`inspect`. ``luns`` and ``ldevs`` are the numbers that are in use or were freed recently."""

    volume: VolumeFacts | None
    source: str
    was_removed: bool
    configured: dict[str, int]
    """The LUN of each configured volume, by name."""
    luns: list[int]
    ldevs: list[int]

    def volume_at(self, lun: int) -> str:
        """Return the name of the volume that has ``lun``, or ""."""
        return next((name for name, each in self.configured.items() if each == lun), "")


@dataclass(frozen=True, slots=True)
class CommandSite:
    """One of the arrays that a command changes: the peer, or else this array."""

    context: Context
    peer: PeerSession | None = None

    @property
    def name(self) -> str:
        return self.context.array.config.site_name if self.peer is None else self.peer.site

    async def run(self, step: str, /, **arguments: Any) -> JsonObject:
        """Run a row of ``STEPS``. Raises UserError."""
        if self.peer is not None:
            return await self.peer.call(step, **arguments)
        return await STEPS[step].handler(self.context, Arguments(step, arguments))

    async def inspect(self, name: str) -> SiteFacts:
        return SiteFacts.from_json(await self.run("volume.inspect", name=name))


def take_name(arguments: Arguments) -> str:
    """Return the argument ``name``. Raises UserError."""
    return check_name(arguments.take("name", str, required=True), "volume name")


def is_this_site(config: ArrayConfig, site: str) -> bool:
    """Return True if the value of ``--site`` names this array, and False if it names the peer. Raises UserError."""
    sites = config.site_names
    here, there = sites.site or sites.serial, sites.peer_site or sites.peer_serial
    if site in (here, config.serial):
        return True
    if config.remote_copy is not None and site in (there, config.remote_copy.peer_serial):
        return False
    raise UserError(f"--site {site[:40]}: no such site", fix=f"use {here} or {there}" if there else f"use {here}")


def find_volume(config: ArrayConfig, name: str) -> VolumeConfig | None:
    return next((volume for volume in config.volumes if volume.name == name), None)


def find_pair(config: ArrayConfig, volume_name: str) -> PairConfig | None:
    return next((pair for pair in config.pairs if pair.volume == volume_name), None)


def find_control(array: Array, volume_name: str) -> PairControl | None:
    """Return the control of a volume's pair, or None if it has no pair or is offline."""
    pair = find_pair(array.config, volume_name)
    return None if pair is None or array.peer is None else array.peer.controls.get(pair.name)


def describe_volume(context: Context, volume: VolumeConfig) -> VolumeFacts:
    """Collect the state of a configured volume, without any I/O to it."""
    array, config = context.array, context.reloader.config
    unit, pair, control = array.units[volume.lun], find_pair(config, volume.name), find_control(array, volume.name)
    drop_in = {} if config.state_dir is None else context.drop_ins.documents.get(_drop_in_name(volume.name), {})
    settings = {
        "size": format_exact_size(unit.volume.size_bytes),
        "block": volume.block_length,
        "physical": volume.physical_block_length,
        "provisioning": "thin" if volume.thin else "full",
        "quorum": volume.quorum,
        "mode": LOCAL if pair is None else STRETCHED if pair.is_stretched else REPLICATED,
        **({} if pair is None else {"group": pair.group, "fence": pair.fence.name.lower()}),
    }
    path = None if volume.file is None else base_directory(config) / volume.file
    return VolumeFacts(
        settings,
        volume.lun,
        volume.ldev,
        location=volume.remote_url or "memory" if path is None else os.path.abspath(path),
        is_file=path is not None and path.is_file(),
        wwid=unit.identity.linux_wwid,
        urls=[f"iscsi://{portal['address']}/{config.iqn}/{volume.lun}" for portal in list_portals(array)],
        pending="" if volume.pending is None else volume.pending.value,
        is_offline=volume.name not in array.volumes,
        pair_state="" if control is None else control.replica.state.name,
        is_settled=control is None or control.replica.has_nothing_prepared,
        is_managed=any(not entry.get("overlay") for entry in drop_in.get("volumes", ())),
        is_pair_managed=any(not entry.get("overlay") for entry in drop_in.get("pairs", ())),
        reserved_by=_list_reserving_hosts(unit, control),
        used_by=sorted(set(array.list_initiators(volume.lun)) - {PAIRCTL_INITIATOR_NAME}),
        is_named_by_lun=any(volume.lun in (rule.luns or ()) for rule in config.access),
    )


def _list_reserving_hosts(unit: LogicalUnit, control: PairControl | None) -> list[str]:
    persistent, owner = unit.reservation.persistent, None if control is None else control.replica.quorum_owner
    nexuses = (*persistent.registrations, persistent.holder, unit.reservation.holder, owner.nexus if owner else None)
    return sorted({nexus.initiator_name for nexus in nexuses if nexus is not None})


async def inspect(context: Context, arguments: Arguments) -> JsonObject:
    """Return the ``SiteFacts`` for the volume ``name``."""
    name, config, history = take_name(arguments), context.reloader.config, context.reloader.lun_history
    volume = find_volume(config, name)
    return SiteFacts(
        None if volume is None or volume.lun not in context.array.units else describe_volume(context, volume),
        config.source,
        any(record.name == name for record in history),
        {each.name: each.lun for each in config.volumes},
        [each.lun for each in history]
        + [each.lun for each in config.volumes]
        + [*context.array.volumes.exports.list_luns()],
        [each.ldev for each in history] + [each.ldev for each in config.volumes],
    ).as_json()


async def probe(context: Context, arguments: Arguments) -> JsonObject:
    """Return whether the volume ``name`` has data, by the same test as ``pairctl create``."""
    volume = _require_volume(context, take_name(arguments))
    return {"has_data": await has_data(context.array.volumes[volume.name].store)}


async def configure(context: Context, arguments: Arguments) -> JsonObject:
    """Configure the volume ``name`` and its pair, unless they exist. Return whether a file was created.

    A new volume that gets a pair stays pending until the pair has been created.
    """
    name, config = take_name(arguments), context.reloader.config
    settings = Arguments("settings", arguments.take("settings", dict, required=True))
    mode, drop_in, new_file = settings.take("mode", str), context.drop_ins.read(_drop_in_name(name)) or {}, None
    if mode != LOCAL and find_pair(config, name) is None:
        if any(pair.name == name for pair in config.pairs):
            raise UserError(f"another volume has a pair named {name}", fix="choose a different name")
        group, fence = settings.take("group", str, name), settings.take("fence", str, "never")
        drop_in["pairs"] = [
            {"name": name, "volume": name, "group": group, "fence": fence, "stretched": mode == STRETCHED}
        ]
    if find_volume(config, name) is None:
        file = await asyncio.to_thread(_choose_file, context, name, arguments.take("file", str))
        path = base_directory(config) / file
        for other in config.volumes:
            if other.file is not None and base_directory(config) / other.file == path:
                raise UserError(f"{path} is the file of volume {other.name}", fix="choose another file")
        new_file = None if await asyncio.to_thread(os.path.lexists, path) else path
        pending = None if mode == LOCAL else Pending.IMPORT if new_file is None else Pending.CREATE
        entry = {
            "name": name,
            "file": file,
            **{key: arguments.take(key, int, required=True) for key in ("lun", "ldev")},
            **{key: settings.take(key, kind) for key, kind in _VOLUME_SETTINGS.items()},
            "pending": pending and pending.value,
        }
        drop_in["volumes"] = [{key: value for key, value in entry.items() if value is not None}]
    try:
        await _apply(context, name, drop_in, partial(_check_can_start, context, name))
    except UserError:
        if new_file is not None:
            await asyncio.to_thread(_delete_file, new_file)
        raise
    return {"has_created_file": new_file is not None}


_VOLUME_SETTINGS: dict[str, type] = {"size": str, "block": int, "physical": int, "provisioning": str, "quorum": bool}


async def _check_can_start(context: Context, name: str, config: ArrayConfig) -> None:
    """Raise UserError if the volume ``name`` is too large for ``config``, or if its file is new and unusable.

    This precedes the drop-in, with which the array could not start after a crash. It also keeps a fully provisioned
    file that does not fit from using up the space of thin volumes.
    """
    volume, sizes = find_volume(config, name), {each.name: each.size_bytes or 0 for each in config.volumes}
    check_sizes(config, sizes)
    if volume is not None and volume.file is not None and find_volume(context.reloader.config, name) is None:
        path, size_bytes, block = base_directory(config) / volume.file, volume.size_bytes, volume.block_length
        await asyncio.to_thread(probe_file, path, size_bytes, block, read_only=False, thin=volume.thin, is_served=False)


def _choose_file(context: Context, name: str, requested: str | None) -> str:
    """Return the file for a new volume. The default is never an existing one, which would hold old data."""
    config = context.reloader.config
    base = base_directory(config)
    files = {base / volume.file for volume in config.volumes if volume.file is not None}
    if requested is None:
        candidates = (f"{name}.img" if number == 1 else f"{name}.{number}.img" for number in count(1))
        return next(file for file in candidates if base / file not in files and not os.path.lexists(base / file))
    path = Path(requested)
    # The peer must not be able to read or overwrite arbitrary files of this machine.
    directories = {base, *(file.parent for file in files if file.is_file())}
    is_harmless = path.parent in directories and path.suffix == ".img" and not os.path.lexists(path)
    if not (context.is_local or is_harmless):
        raise UserError(
            f"--peer-file {requested} must be a new *.img file in a directory that already holds volumes",
            fix=f"for any other path, first run pairctl volume add {name} SIZE --file PATH there, and then omit"
            " --peer-file",
        )
    return requested


async def set_pending(context: Context, arguments: Arguments) -> JsonObject:
    """Hide the volume ``name`` from hosts with the mark ``pending``, or serve it if that is empty."""
    name, pending = take_name(arguments), arguments.take("pending", str, "")
    if pending == Pending.REMOVE.value:
        _check_has_no_snapshots(context, name)
    drop_in = context.drop_ins.read(_drop_in_name(name)) or {}
    for entry in drop_in.get("volumes", ()):
        if not entry.get("overlay"):
            entry.pop("pending", None)
            entry |= {"pending": pending} if pending else {}
    await _apply(context, name, drop_in)
    return {}


def _check_has_no_snapshots(context: Context, name: str) -> None:
    for each in context.array.snapshots.list_records(volume=name):
        if each.kind is SnapshotKind.USER and each.state in (SnapshotState.VALID, SnapshotState.RESTORING):
            config = context.array.config
            raise UserError(
                f"volume {name} has snapshots at {config.site_name}",
                fix=f"delete them first, starting with: pairctl snapshot delete {each.scope} {each.name} --site"
                f" {config.site or config.serial}",
            )


async def unpair(context: Context, arguments: Arguments) -> JsonObject:
    """Remove the pair of the volume ``name`` from the configuration, and keep the volume. The pair must be SMPL."""
    name = take_name(arguments)
    drop_in = context.drop_ins.read(_drop_in_name(name)) or {}
    drop_in.pop("pairs", None)
    await _apply(context, name, drop_in)
    return {}


async def drop(context: Context, arguments: Arguments) -> JsonObject:
    """Remove the pending volume ``name`` and its SMPL pair. With ``erase``, also delete its file."""
    name, config = take_name(arguments), context.reloader.config
    volume, control = _require_volume(context, name), find_control(context.array, name)
    facts, path = describe_volume(context, volume), base_directory(config) / (volume.file or "")
    is_unpaired = control is None or (control.replica.role is PairRole.SMPL and facts.is_settled)
    if not (facts.is_managed and facts.pending and is_unpaired):
        raise UserError(f"volume {name} is still in use", fix="repeat the command")
    erase = arguments.take("erase", bool, False) and facts.is_file

    async def prepare(new: ArrayConfig) -> None:
        if find_volume(new, name) is not None:
            raise UserError(
                f"volume {name} is also in {new.source}", fix="delete its sections there, and repeat the command"
            )
        if name in context.array.volumes:
            await context.array.snapshots.erase(name, "the volume was removed")
        if erase:  # first, because no record of the file remains for a repeated command once the drop-in is gone
            await asyncio.to_thread(os.truncate, path, 0)

    await context.reloader.apply({**_without_grants(context, name), _drop_in_name(name): None}, prepare)
    await context.array.snapshots.forget(name)
    if control is not None:
        await asyncio.to_thread(_delete_file, base_directory(config) / f"{control.replica.identity.name}.bitmap")
    if erase:
        await asyncio.to_thread(_delete_file, path)
        await context.array.storage.served_files.forget(volume)
    return {}


def _without_grants(context: Context, name: str) -> dict[str, Document]:
    """Return the host drop-ins that list the volume ``name``, without it. A later volume must not inherit the hosts."""
    changed = {}
    for key in context.drop_ins.documents:
        document = (context.drop_ins.read(key) or {}) if key.startswith("host-") else {}
        for rule in document.get("access", ()):
            if name in rule.get("volumes", ()):
                rule["volumes"].remove(name)
                changed[key] = document
    return changed


def _delete_file(path: Path) -> None:
    for each in (sidecar_path(path), log_path(path), path):
        with suppress(OSError):
            each.unlink()


def _require_volume(context: Context, name: str) -> VolumeConfig:
    if (volume := find_volume(context.reloader.config, name)) is None:
        raise UserError(f"there is no volume {name}", fix="see pairctl volume list")
    return volume


def _drop_in_name(name: str) -> str:
    return f"volume-{name}"


async def _apply(context: Context, name: str, drop_in: Document, prepare: Preparation | None = None) -> None:
    if drop_in != context.drop_ins.documents.get(_drop_in_name(name), {}):
        await context.reloader.apply({_drop_in_name(name): drop_in or None}, prepare)


STEPS = {
    "volume.inspect": Command(inspect, is_read_only=True),
    "volume.probe": Command(probe, is_read_only=True),
    "volume.configure": Command(configure),
    "volume.set-pending": Command(set_pending),
    "volume.unpair": Command(unpair),
    "volume.drop": Command(drop),
}
