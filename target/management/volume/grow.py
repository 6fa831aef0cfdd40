"""The command ``volume grow``: enlarge a volume at both sites, and wait until hosts see the new size. [IO]

The command only raises the size in each site's configuration. The pair follows by itself
(``target.replication.control.growth``), so a crash at any point leaves a working pair, and the repeated command
raises the size where that is still missing.
"""

import asyncio
import shutil

from storage_model.errors import UserError
from storage_model.formats import Message
from storage_model.options.sizes import format_bytes, format_exact_size, parse_size
from storage_model.pair.states import PairState
from storage_model.protocol.management import JsonObject
from storage_model.protocol.pair_status import StatusFlag
from target.array.backends import BackingStore
from target.configuration.config import ArrayConfig
from target.configuration.pair_parameters import check_sizes
from target.configuration.volumes import VolumeConfig
from target.management.context import Arguments, Command, Context, PeerSession
from target.management.volume.steps import find_control, find_pair, find_volume, take_name
from target.replication.control.control import PairControl
from target.replication.control.growth import RETRY_SECONDS
from target.replication.data_path.status_report import build_pair_status
from target.volumes.block_device import is_block_device
from target.volumes.file_volume import FileVolume
from target.volumes.network_volume import NetworkVolume

POLL_SECONDS = 0.05
PROGRESS_SECONDS = 2.0
SUSPENDED_TIMEOUT_SECONDS = 30.0
"""How long the command waits for the automatic resync of a suspended pair."""
_NEEDS_OPERATOR = StatusFlag.SPLIT_BRAIN | StatusFlag.ROLLED_BACK | StatusFlag.DISK_FAILED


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


async def grow_volume(context: Context, arguments: Arguments) -> JsonObject:
    """Enlarge the volume ``name`` to ``size``, or else to the size of its backing stores."""
    name, size = take_name(arguments), arguments.take("size", str)
    wanted = None if size is None else parse_size(size, "size")
    volume = _require_volume(context, name)
    if (pair := find_pair(context.array.config, name)) is None:
        async with context.this_site():
            before, size_bytes = await _resize_all(context, name, wanted, None, "")
    else:
        async with context.both_sites() as peer:
            before, size_bytes = await _resize_all(context, name, wanted, peer, pair.name)
        await _wait_for_pair(context, name, pair.name, size_bytes)
    old_bytes, unit = min(each.served_bytes for each in before), context.array.units[volume.lun]
    return {
        "name": name,
        "sites": [each.site for each in before],
        "old_size_bytes": old_bytes,
        "size_bytes": unit.volume.size_bytes,
        "is_changed": unit.volume.size_bytes != old_bytes,
        "wwid": unit.identity.linux_wwid,
    }


async def _resize_all(
    context: Context, name: str, wanted: int | None, peer: PeerSession | None, pair: str
) -> tuple[list[SizeFacts], int]:
    """Check all sites, and then enlarge their volumes. Return their previous facts, and the new size."""
    facts = [await _measure(context, _require_volume(context, name))]
    if peer is not None:
        facts.append(SizeFacts.from_json(await peer.call("volume.measure", pair=pair)))
    size_bytes = _choose_size(facts, wanted)
    for step in ("volume.check-size", "volume.resize"):
        await STEPS[step].handler(context, Arguments(step, {"name": name, "size_bytes": size_bytes}))
        if peer is not None:
            await peer.call(step, name=facts[1].name, size_bytes=size_bytes)
    return facts, size_bytes


def _choose_size(facts: list[SizeFacts], wanted: int | None) -> int:
    """Return the new size of the volume. Raises UserError if a site cannot have it."""
    fixed = [each.backing_bytes for each in facts if not each.is_extendable]
    size_bytes = wanted or min(fixed, default=max(each.backing_bytes for each in facts))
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


async def _wait_for_pair(context: Context, name: str, pair: str, size_bytes: int) -> None:
    """Wait until both sites serve ``size_bytes``. Raises UserError if the pair cannot grow at present."""
    clock = asyncio.get_running_loop().time
    report_at, deadline = clock() + PROGRESS_SECONDS, clock() + SUSPENDED_TIMEOUT_SECONDS
    retried_at = clock() + 2 * RETRY_SECONDS  # an earlier problem may have been fixed before this command
    pending = f"volume {name} has grown at both sites, but hosts do not see that yet"
    while True:
        try:
            peer = SizeFacts.from_json(await context.query_peer("volume.measure", pair=pair))
        except UserError as error:
            raise UserError(f"{pending}: {error}", fix="repeat the command when the link is up") from None
        local, control = await _measure(context, _require_volume(context, name)), find_control(context.array, name)
        if control is None or min(local.served_bytes, peer.served_bytes) >= size_bytes:
            return
        if (problem := local.problem or peer.problem) and clock() > retried_at:
            raise UserError(f"{pending}: {problem}")
        if local.is_progressing and peer.is_progressing:
            deadline = clock() + SUSPENDED_TIMEOUT_SECONDS
        elif clock() > deadline:
            raise UserError(f"{pending}: pair {pair} grows after its resync", fix="see pairctl health")
        if clock() >= report_at:
            report_at, done = clock() + PROGRESS_SECONDS, max(local.copied_bytes, peer.copied_bytes, local.served_bytes)
            copying = f"copying the added range, {format_bytes(max(0, size_bytes - done))} left"
            waiting = f"waiting for the resync of pair {pair}, which is in {control.replica.state.name}"
            context.progress(f"{name}: {copying if control.growth.is_possible else waiting}")
        await asyncio.sleep(POLL_SECONDS)


def _require_volume(context: Context, name: str) -> VolumeConfig:
    site, volume = context.array.config.site_name, find_volume(context.array.config, name)
    if volume is None and find_volume(context.reloader.config, name) is not None:
        raise UserError(f"volume {name} is offline at {site}", fix="see pairctl health")
    if volume is None:
        raise UserError(f"there is no volume {name} at {site}", fix="see pairctl volume list")
    if volume.pending is not None:
        raise UserError(
            f"volume {name} is incomplete at {site}", fix="see pairctl volume list for the command to repeat"
        )
    return volume


async def _measure(context: Context, volume: VolumeConfig) -> SizeFacts:
    array = context.array
    store, control = array.volumes[volume.name].store, find_control(array, volume.name)
    backing_bytes, is_extendable = await asyncio.to_thread(_inspect_store, store)
    return SizeFacts(
        array.config.site_name,
        volume.name,
        str(store.path.absolute()) if isinstance(store, FileVolume) else volume.remote_url or "memory",
        array.units[volume.lun].volume.size_bytes,
        store.size_bytes,
        backing_bytes - backing_bytes % volume.block_length,
        is_extendable,
        0 if control is None else control.growth.copied_to,
        "" if control is None else control.growth.problem,
        control is not None and (control.growth.is_possible or control.replica.state is PairState.COPY),
    )


def _inspect_store(store: BackingStore) -> tuple[int, bool]:
    """Return the size of a backing store, and whether the array can extend it. Blocks."""
    if isinstance(store, FileVolume):
        return store.file_bytes(), not (store.read_only or is_block_device(store.path))
    return (store.backing_bytes, False) if isinstance(store, NetworkVolume) else (store.size_bytes, True)


async def measure(context: Context, arguments: Arguments) -> JsonObject:
    """Return the ``SizeFacts`` of the volume of ``pair``, which may have another name than at the peer."""
    name, config = arguments.take("pair", str, required=True), context.reloader.config
    pair = next((each for each in config.pairs if each.name == name), None)
    if pair is None:
        raise UserError(f"pair {name} is not configured at {config.site_name}", fix="see pairctl health")
    return (await _measure(context, _require_volume(context, pair.volume))).as_json()


async def check_size(context: Context, arguments: Arguments) -> JsonObject:
    """Raise UserError unless the volume ``name`` can have ``size_bytes``."""
    array, volume = context.array, _require_volume(context, take_name(arguments))
    size_bytes, facts = arguments.take("size_bytes", int, required=True), await _measure(context, volume)
    if size_bytes % volume.block_length:
        raise UserError(f"size: {size_bytes} bytes are not a whole number of {volume.block_length}-byte blocks")
    if size_bytes <= facts.volume_bytes:
        return {}
    _check_needs_no_repair(find_control(array, volume.name))
    if _needs_size_key(volume, facts, size_bytes):
        _ = context.drop_ins  # fails without a state directory
    check_sizes(
        array.config, {name: each.size_bytes for name, each in array.volumes.items()} | {facts.name: size_bytes}
    )
    store = array.volumes[volume.name].store
    if isinstance(store, FileVolume) and facts.is_extendable and not volume.thin:
        free, needed = (await asyncio.to_thread(shutil.disk_usage, store.path)).free, size_bytes - facts.backing_bytes
        if free < needed:
            raise UserError(
                f"{facts.location} at {facts.site} is fully provisioned and needs {format_bytes(needed)} more, but its"
                f" file system has {format_bytes(free)} free",
                fix="free some space, or give a smaller size",
            )
    return {}


def _check_needs_no_repair(control: PairControl | None) -> None:
    """Raise UserError if the pair cannot grow before an operator has resynced it, or another pair of its group."""
    for name, replica in () if control is None else control.group.replicas.items():
        is_suspended = replica.state is PairState.PSUE and not replica.record.committed.empty_at
        if is_suspended and build_pair_status(replica).flags & _NEEDS_OPERATOR:
            raise UserError(
                f"pair {name} is suspended and needs a repair, so nothing was changed",
                fix="see pairctl health, and repeat the command after the resync",
            )


def _needs_size_key(volume: VolumeConfig, facts: SizeFacts, size_bytes: int) -> bool:
    """Return False if a reload is enough, because the volume takes its size from its backing store."""
    return volume.remote_url is None and (volume.size_bytes is not None or size_bytes != facts.backing_bytes)


async def resize(context: Context, arguments: Arguments) -> JsonObject:
    """Enlarge the local volume ``name`` to at least ``size_bytes``. A hand-written volume gets an overlay."""
    volume = _require_volume(context, take_name(arguments))
    size_bytes, facts = arguments.take("size_bytes", int, required=True), await _measure(context, volume)
    if size_bytes <= facts.volume_bytes:
        return {}
    if facts.is_extendable:
        size_bytes = max(size_bytes, facts.backing_bytes)  # unlike a device, a file is always served in full
    if not _needs_size_key(volume, facts, size_bytes):
        await context.apply({})
        return {}

    async def check_effective(config: ArrayConfig) -> None:
        if (new := find_volume(config, volume.name)) is None or (new.size_bytes or 0) < size_bytes:
            raise UserError(
                f"volume {volume.name} is defined by --volume", fix="raise its size there, and restart the array"
            )

    document = context.drop_ins.read(f"volume-{volume.name}") or {}
    entry = document.setdefault("volumes", [{"name": volume.name, "overlay": True}])[0]
    entry["size"] = format_exact_size(size_bytes)
    await context.reloader.apply({f"volume-{volume.name}": document}, check_effective)
    return {}


STEPS = {
    "volume.measure": Command(measure, is_read_only=True),
    "volume.check-size": Command(check_size, is_read_only=True),
    "volume.resize": Command(resize),
}
