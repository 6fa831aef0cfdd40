"""The control of the volumes of an array under test: their number, their sizes and their data. [IO]"""

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Protocol

from storage_model.errors import CheckCondition, UserError
from storage_model.options.sizes import parse_size
from storage_model.pair.states import PairRole
from storage_model.shell import format_command
from target.array.array import Array
from target.array.reload import Reloader
from target.array.serving.served_volume import ServedVolume
from target.configuration.config import ArrayConfig, assign_default_files
from target.configuration.exposure import check_exposure
from target.configuration.lun_history import first_free
from target.configuration.rules import MAX_VOLUMES
from target.configuration.schema import check_unique
from target.configuration.volume_files import load_volume_option
from target.configuration.volumes import VolumeConfig
from target.emulator.control.lookup import find_unit
from target.emulator.device_profiles.attachment import attach_device_profile
from target.scsi.commands.block import MAX_VOLUME_WRITE_BYTES
from target.scsi.unit.command_row import MediumAccess
from target.scsi.unit.logical_unit import LogicalUnit

MAX_BLOCK_IO_BYTES = 64 << 20
"""The limit for one direct read or write of a volume."""


class ArrayUnderTest(Protocol):
    """The part of ``Testbed`` that the volumes need. A restart replaces ``array`` and ``reloader``."""

    array: Array
    reloader: Reloader
    operation_lock: asyncio.Lock

    def check_running(self) -> None: ...

    async def wait_state_lost(self) -> None: ...


class VolumeControl:
    """The changes that a test makes to the volumes of ``testbed``. Errors are raised as UserError.

    The changes amend each configuration, and so outlive a reload and the array.
    """

    def __init__(self, testbed: ArrayUnderTest) -> None:
        self._testbed = testbed
        self.write_at_peer: Callable[[str, int, bytes], Awaitable[None]] | None = None
        """The :meth:`write_pair` of the other site, if it runs in this process."""
        self._added_volumes: tuple[VolumeConfig, ...] = ()
        self._removed_names: frozenset[str] = frozenset()  # of the volumes in the array's own configuration
        self._grown_bytes: dict[str, int] = {}  # by volume name

    def amend(self, config: ArrayConfig) -> ArrayConfig:
        """Return ``config`` with the results of :meth:`add_volume`, :meth:`remove_volume` and :meth:`resize`."""
        if not (self._added_volumes or self._removed_names or self._grown_bytes):
            return config

        retained = (each for each in config.volumes if each.name not in self._removed_names)
        volumes = tuple(
            replace(each, size_bytes=each.size_bytes and max(each.size_bytes, self._grown_bytes.get(each.name, 0)))
            for each in (*retained, *self._added_volumes)
        )

        config = assign_default_files(replace(config, volumes=volumes))
        check_unique(config.volumes, "name", "lun", "file")
        check_exposure(config)
        return config

    async def resize(self, lun: int, size: str) -> None:
        """Grow an unpaired volume. Hosts get the unit attention CAPACITY DATA HAS CHANGED (6/2A/09)."""
        async with self._testbed.operation_lock:
            await self._grow(lun, size)

    async def _grow(self, lun: int, size: str) -> None:
        unit = find_unit(self._testbed.array, lun)
        size_bytes = parse_size(size, "size")
        if unit.coordinator is not None:
            raise UserError(f"LUN {lun} is shared with another array", fix="use pairvol volume grow")
        if size_bytes <= unit.volume.size_bytes or size_bytes % unit.block_length:
            raise UserError(
                f"size {size}: a volume can only grow",
                fix=f"give a multiple of {unit.block_length} bytes that is larger than {unit.volume.size_bytes}",
            )

        volume = self._find_volume(lun)
        await volume.grow(size_bytes)
        self._grown_bytes[volume.name] = size_bytes

    async def add_volume(self, text: str) -> int:
        """Add the unpaired volume of a ``--volume`` value, by default at the lowest free LUN, and return its LUN.

        Hosts get the unit attention REPORTED LUNS DATA HAS CHANGED (6/3F/0E). A host that still has an earlier disk at
        that LUN is admitted, as on other targets, because the test is about the host's own precautions.
        """
        async with self._testbed.operation_lock:
            self._testbed.check_running()
            used = {*self._testbed.array.units, *self._testbed.array.server.logical_units}
            if len(used) >= MAX_VOLUMES:
                raise UserError(f"an array can have at most {MAX_VOLUMES} volumes")

            free_lun = first_free(used, 0, 0)
            volume = self._load_volume(text, free_lun)
            if volume.lun in used:
                raise UserError(f"LUN {volume.lun} is in use", fix=f"remove its volume first, or use LUN {free_lun}")

            with self._testbed.array.server.attachments.forgetting(volume.lun):
                await self._change_volumes((*self._added_volumes, volume), self._removed_names)
            return volume.lun

    def _load_volume(self, text: str, default_lun: int) -> VolumeConfig:
        """Parse a volume to add. Its default name is random, so that it never gets the file of a removed volume."""
        volume = attach_device_profile(load_volume_option(text, default_lun))
        has_name = any(setting.startswith("name=") for setting in text.split(","))
        name = volume.name if has_name else f"volume{volume.lun}-{secrets.token_hex(4)}"
        ldev = first_free({each.ldev for each in self._testbed.reloader.config.volumes}, volume.lun + 1, 1)
        return replace(volume, name=name, ldev=ldev)

    async def remove_volume(self, lun: int) -> None:
        """Remove an unpaired volume with its faults, even if hosts use it. A file keeps its data.

        Hosts get the unit attention REPORTED LUNS DATA HAS CHANGED (6/3F/0E) at their other LUNs.
        """
        async with self._testbed.operation_lock:
            await self._testbed.wait_state_lost()
            volume = self._find_volume(lun).config
            if volume.is_managed:
                raise UserError(
                    f"LUN {lun} is from pairvol volume add",
                    fix=format_command("use pairvol volume remove {}", volume.name),
                )
            if find_unit(self._testbed.array, lun).coordinator is not None:
                raise UserError(f"LUN {lun} is shared with another array", fix="choose a local volume")

            # A volume of the array's own configuration would return with each reload, so its name must be remembered.
            added = tuple(each for each in self._added_volumes if each.name != volume.name)
            was_added = len(added) < len(self._added_volumes)
            await self._change_volumes(added, self._removed_names if was_added else self._removed_names | {volume.name})
            self._grown_bytes.pop(volume.name, None)

    async def _change_volumes(self, added: tuple[VolumeConfig, ...], removed_names: frozenset[str]) -> None:
        """Reload the array with these amendments, or keep the earlier ones."""
        earlier_added = self._added_volumes
        earlier_names = self._removed_names
        self._added_volumes = added
        self._removed_names = removed_names
        try:
            await self._testbed.reloader.reapply()
        except UserError:
            self._added_volumes = earlier_added
            self._removed_names = earlier_names
            raise

    async def read_blocks(self, lun: int, lba: int, blocks: int) -> bytes:
        """Return this array's data, including unflushed writes, without a SCSI command. Also raises VolumeError."""
        async with self._testbed.operation_lock:
            await self._testbed.wait_state_lost()
            volume = self._find_volume(lun)
            return bytes(await volume.backend.decrypt(volume.filter).read(*_locate_blocks(volume.unit, lba, blocks)))

    async def write_blocks(self, lun: int, lba: int, data: bytes) -> None:
        """Write whole blocks durably, without a SCSI command. A pair replicates them. Also raises VolumeError."""
        async with self._testbed.operation_lock:
            unit = self._find_volume(lun).unit
            if unit.gateway is not None:
                raise UserError(f"LUN {lun} is shared with another array", fix="write to it through an initiator")
            blocks, rest = divmod(len(data), unit.block_length)
            if rest or not blocks:
                raise UserError(f"the data has {len(data)} bytes", fix=f"give blocks of {unit.block_length} bytes")
            offset_bytes, _ = _locate_blocks(unit, lba, blocks)
            if unit.pair is None:
                await unit.volume.write(offset_bytes, data, fua=True)
                return

        is_at_peer = unit.pair.status().role is PairRole.S_VOL
        write = self.write_at_peer if is_at_peer and self.write_at_peer is not None else self.write_pair
        await write(unit.pair.pair_name, offset_bytes, data)

    async def write_pair(self, pair_name: str, offset_bytes: int, data: bytes) -> None:
        """Write durably through this array's replica, which must be the primary. Also raises VolumeError."""
        async with self._testbed.operation_lock:
            self._testbed.check_running()
            units = (each.unit for each in self._testbed.array.volumes.values())
            unit = next((each for each in units if each.pair is not None and each.pair.pair_name == pair_name), None)
            if unit is None or unit.pair is None or unit.pair.status().role is PairRole.S_VOL:
                raise UserError(f"pair {pair_name} has its primary at the other site", fix="write to it there")

            try:
                unit.pair.check_current(MediumAccess.WRITE)
                for start in range(0, len(data), MAX_VOLUME_WRITE_BYTES):
                    piece = data[start : start + MAX_VOLUME_WRITE_BYTES]
                    await unit.volume.write(offset_bytes + start, piece, fua=True)
            except CheckCondition as error:
                fix = "write at the site that serves the volume, or wait until the pair is in sync"
                raise UserError(f"pair {pair_name} accepts no writes at this site: {error}", fix=fix) from None

    def _find_volume(self, lun: int) -> ServedVolume:
        self._testbed.check_running()
        unit = find_unit(self._testbed.array, lun)
        if (volume := next((each for each in self._testbed.array.volumes.values() if each.unit is unit), None)) is None:
            raise UserError(
                f"LUN {lun} is offline; the array's log has the reason", fix="choose another LUN, or repair its store"
            )
        return volume


def _locate_blocks(unit: LogicalUnit, lba: int, blocks: int) -> tuple[int, int]:
    """Return the offset and the length in bytes. Raises UserError."""
    if not (isinstance(lba, int) and isinstance(blocks, int) and 0 <= lba < lba + blocks <= unit.block_count):
        raise UserError(
            f"lba={lba!r}, blocks={blocks!r} is not a range of LUN {unit.lun}",
            fix=f"give at least one of the blocks 0 to {unit.block_count - 1}",
        )
    if blocks > (limit := MAX_BLOCK_IO_BYTES // unit.block_length):
        raise UserError(f"{blocks} blocks are too many", fix=f"transfer at most {limit} at a time")
    return lba * unit.block_length, blocks * unit.block_length
