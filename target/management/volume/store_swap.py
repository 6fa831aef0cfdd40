"""The exchange of a replica's backing store in a running array, which keeps the LU and the connection. [IO]

I/O that hangs on the old disk can be neither cancelled nor awaited, and it holds the replica's gates and locks. The
replica is therefore abandoned together with that I/O, and a new one takes its place in the group.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

from storage_model.errors import UserError
from storage_model.pair.record import with_rolled_back
from storage_model.volume import Volume, VolumeError
from target.array.array import Array
from target.configuration.config import ArrayConfig
from target.configuration.volumes import VolumeConfig
from target.replication.control.control import PairControl
from target.replication.control.store_change import hand_over_p_vol, locked_for_store_change
from target.volumes.volume_identity import generate_volume_id

_closing: set[asyncio.Task[None]] = set()
"""The tasks that close replaced stores. No other task awaits them, because a dead disk may never respond."""


@asynccontextmanager
async def hosts_held(array: Array, volume: VolumeConfig) -> AsyncIterator[None]:
    """Make the hosts of a served volume retry during the block. Raises UserError if their commands do not end."""
    unit = array.units[volume.lun]
    if volume.name not in array.volumes:
        yield
        return
    unit.tasks.close()
    try:
        is_stalled = array.filters.is_stalled
        if not (is_stalled(volume.name) or await array.try_drain(unit) or is_stalled(volume.name)):
            raise UserError(f"volume {volume.name}: timed out waiting for commands in flight; repeat the command")
        yield
    finally:
        unit.tasks.open()


async def swap_store(array: Array, control: PairControl, volume: VolumeConfig, *, force: bool) -> None:
    """Continue the pair of ``control`` on the store of ``volume``, as a rolled-back replica. Raises UserError.

    The caller holds off the hosts and reloads.
    """
    assert array.peer is not None
    name, old = control.replica.identity.name, array.volumes[volume.name]
    config = _with_volume(array.config, volume)
    store = await array.open_volume(volume, config)
    try:
        await hand_over_p_vol(control)
        async with locked_for_store_change(control, force=force):
            await _renew_wwid(array, name)
            await array.filters.attach(volume, store, "the backing store of the volume was replaced")
            control.abandon()
            array.set_config(config)
            array.set_store(volume, store)
            array.peer.controls[name].continue_from(control)
    finally:
        is_swapped = array.volumes[volume.name] is store
        closing = asyncio.create_task(_close(old, control) if is_swapped else _close(store))
        _closing.add(closing)
        closing.add_done_callback(_closing.discard)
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


def _with_volume(config: ArrayConfig, volume: VolumeConfig) -> ArrayConfig:
    return replace(config, volumes=tuple(volume if each.name == volume.name else each for each in config.volumes))


async def _close(store: Volume, control: PairControl | None = None) -> None:
    if control is not None:
        await control.stop()
    with suppress(VolumeError):  # the data is no longer needed
        await store.close()
