"""The control of an array under test: faults, ports, unit attentions, volumes and power. [IO]

The pytest fixtures and the HTTP control interface are both thin layers over :class:`Testbed`.
"""

import asyncio
import logging
import secrets
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import cast

from storage_model.errors import UserError
from storage_model.faults.fault import Effect, Fault, matches_host
from storage_model.faults.syntax import parse_portal, parse_unit_attention
from storage_model.nexus import ITNexus
from storage_model.options.sizes import parse_size
from storage_model.reservations.persistent import PersistentReservation
from storage_model.standards.scsi_sense import AscAscq
from storage_model.standards.scsi_target_port_groups import SETTABLE_STATES, AccessState
from storage_model.volume import VolumeError
from target.array.array import Array
from target.array.reload import Reloader
from target.array.served_volume import ServedVolume
from target.checks.results import CheckResults
from target.configuration.config import ArrayConfig, assign_default_files
from target.configuration.lun_history import first_free
from target.configuration.schema import check_unique
from target.configuration.volume_files import load_volume_option
from target.configuration.volumes import MAX_VOLUMES, VolumeConfig
from target.faults.history import RequestHistory
from target.faults.injector import FaultInjector, Timer
from target.faults.write_cache import WriteCache, add_write_cache
from target.iscsi.transport import PortalConnection
from target.scsi.unit.logical_unit import LogicalUnit
from target.snapshots.rollback import SnapshotRollback

log = logging.getLogger("pairvol.faults")

MAX_BLOCK_IO_BYTES = 64 << 20
"""The limit for one direct read or write of a volume."""
_ALUA_STATES = {str(state): state for state in (*SETTABLE_STATES, AccessState.TRANSITIONING)}


class Testbed:
    """The faults of an array, and the operations with which a test disturbs it. Errors are raised as UserError.

    With ``records``, the array keeps a request history and emulates a write cache from its start. Both disable the fast
    path. It also checks its initiators. A testbed can outlive its array: :meth:`attach` the next one.
    """

    __test__ = False  # pytest would collect the class by its name

    def __init__(self, *, records: bool = False) -> None:
        self.faults = FaultInjector(self, RequestHistory(time.time) if records else None)
        self.checks = CheckResults() if records else None
        self._down_ports: set[int] = set()
        self._added_volumes: tuple[VolumeConfig, ...] = ()
        self._removed_names: frozenset[str] = frozenset()  # of the volumes in the array's own configuration
        self._grown_bytes: dict[str, int] = {}  # by volume name
        self._is_running = False
        self._is_powered = True
        self._operation_lock = asyncio.Lock()  # runs concurrent power cuts, restarts and resizes in order of arrival
        self._power_loss: asyncio.Task[None] | None = None  # discards the volatile state after a power cut
        self._power_return: asyncio.Task[None] | None = None

    def attach(self, array: Array, reloader: Reloader) -> None:
        """Control ``array``, which was constructed with :attr:`faults` and :attr:`checks` and has not started yet.

        Its ``reloader`` must pass each configuration through :meth:`amend`.
        """
        self.array = array
        self._reloader = reloader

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
        return config

    def start(self) -> None:
        """Prepare the array, which has just started."""
        self._is_running = True
        if self.faults.history is not None:
            self._add_write_caches()
        self._update_portal()

    async def stop(self) -> None:
        """Complete a power cut that is in progress, before the array stops."""
        self._is_running = False
        if self._power_return is not None:
            self._power_return.cancel()
        await self._wait_state_lost()

    @property
    def history(self) -> RequestHistory:
        if self.faults.history is None:
            raise UserError("the array does not record its requests", fix="omit record=False")
        return self.faults.history

    @property
    def check_results(self) -> CheckResults:
        if self.checks is None:
            raise UserError("the array does not check its initiators", fix="omit record=False")
        return self.checks

    def clear_records(self) -> None:
        """Discard the recorded requests and sessions, so that a test does not see those of its fixture's setup."""
        if self.checks is not None:
            self.history.records.clear()
            self.checks.clear_sessions()

    # The FaultEnvironment protocol documents the following methods.

    @property
    def allows_set_faults(self) -> bool:
        return self.array.config.allow_faults

    def prepare(self, faults: Sequence[Fault]) -> None:
        for fault in faults:
            try:
                self._check_can_fire(fault)
            except UserError as error:
                raise error.within(f"fault {fault}") from None
        if any(fault.effect is Effect.POWER_CUT for fault in faults):
            self._add_write_caches()

    def call_later(self, seconds: float, callback: Callable[[], None]) -> Timer:
        return asyncio.get_running_loop().call_later(seconds, callback)

    def uses_digest(self, nexus: ITNexus, digest: str) -> bool:
        if (session := self.array.portal.find_session(nexus)) is None:
            return False
        return session.parameters.header_digest if digest == "header" else session.parameters.data_digest

    def reset_connection(self, nexus: ITNexus) -> None:
        if (session := self.array.portal.find_session(nexus)) is not None:
            session.reset()

    def cut_power(self, seconds: float | None, seed: int | None) -> None:
        self._begin_outage("simulated power cut", loses_cache=True, seed=seed)
        if seconds is not None:
            self._power_return = asyncio.create_task(self._power_on_after(seconds))

    def _check_can_fire(self, fault: Fault) -> None:
        match = fault.match
        units = self._select_units(match.lun)
        if match.port is not None:
            self.check_port(match.port)
        capacity = max((unit.block_count for unit in units), default=0)
        if match.blocks is not None and match.blocks.start >= capacity:
            raise UserError(f"lba={match.blocks.start} is beyond the end of the volume", fix=f"use 0 to {capacity - 1}")
        if fault.effect is Effect.POWER_CUT:
            self._check_standalone("a power cut")

    def _select_units(self, lun: int | None) -> list[LogicalUnit]:
        """Return the LU at ``lun``, or all of them for None."""
        return list(self.array.units.values()) if lun is None else [self.find_unit(lun)]

    def find_unit(self, lun: int) -> LogicalUnit:
        if lun not in self.array.units:
            raise UserError(
                f"no LUN {lun}: the array has {_describe_numbers('LUN', sorted(self.array.units))}",
                fix="give one of those",
            )
        return self.array.units[lun]

    def establish_unit_attention(self, code: str, lun: int | None = None, host: str | None = None) -> None:
        """Queue the unit attention ``ASC/ASCQ`` for the sessions of ``host`` at ``lun``. None selects all."""
        number = parse_unit_attention(code)
        # The queues only compare and report a condition, so a code without a name can be a plain number.
        condition = next((each for each in AscAscq if each == number), cast(AscAscq, number))
        receivers = [
            (unit, nexus)
            for unit in self._select_units(lun)
            for nexus in unit.unit_attentions.nexuses
            if host is None or matches_host(host, nexus.initiator_name)
        ]
        if not receivers:
            raise UserError(
                f"unit attention {code}: {_describe_no_host(host)}",
                fix=f"log in first, or set the fault fail,on=any,sense=6/{number >> 8:02X}/{number & 0xFF:02X},times=1",
            )
        for unit, nexus in receivers:
            unit.unit_attentions.establish(condition, only=nexus)

    def clear_unit_attentions(self, initiator_name: str, isid: bytes) -> None:
        """Clear the unit attentions of a session without a command, which faults and the history would see."""
        for port in self.array.server.port_groups.numbers:  # the login may have been redirected
            nexus = ITNexus(initiator_name, isid, port)
            for unit in self.array.units.values():
                if unit.unit_attentions.pending.pop(nexus, None):
                    self.array.server.attachments.record_use(nexus, unit)

    async def resize(self, lun: int, size: str) -> None:
        """Grow an unpaired volume. Hosts get the unit attention CAPACITY DATA HAS CHANGED (6/2A/09)."""
        async with self._operation_lock:
            await self._grow(lun, size)

    async def _grow(self, lun: int, size: str) -> None:
        unit = self.find_unit(lun)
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
        async with self._operation_lock:
            self._check_running()
            used = {*self.array.units, *self.array.server.logical_units}
            if len(used) >= MAX_VOLUMES:
                raise UserError(f"an array can have at most {MAX_VOLUMES} volumes")
            free_lun = first_free(used, 0, 0)
            volume = self._load_volume(text, free_lun)
            if volume.lun in used:
                raise UserError(f"LUN {volume.lun} is in use", fix=f"remove its volume first, or use LUN {free_lun}")
            with self.array.server.attachments.forgetting(volume.lun):
                await self._change_volumes((*self._added_volumes, volume), self._removed_names)
            return volume.lun

    def _load_volume(self, text: str, default_lun: int) -> VolumeConfig:
        """Parse a volume to add. Its default name is random, so that it never gets the file of a removed volume."""
        volume = load_volume_option(text, default_lun)
        has_name = any(setting.startswith("name=") for setting in text.split(","))
        name = volume.name if has_name else f"volume{volume.lun}-{secrets.token_hex(4)}"
        ldev = first_free({each.ldev for each in self._reloader.config.volumes}, volume.lun + 1, 1)
        return replace(volume, name=name, ldev=ldev)

    async def remove_volume(self, lun: int) -> None:
        """Remove an unpaired volume with its faults, even if hosts use it. A file keeps its data.

        Hosts get the unit attention REPORTED LUNS DATA HAS CHANGED (6/3F/0E) at their other LUNs.
        """
        async with self._operation_lock:
            await self._wait_state_lost()
            volume = self._find_volume(lun).config
            if volume.is_managed:
                raise UserError(f"LUN {lun} is from pairvol volume add", fix=f"use pairvol volume remove {volume.name}")
            if self.find_unit(lun).coordinator is not None:
                raise UserError(f"LUN {lun} is shared with another array", fix="choose a local volume")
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
            await self._reloader.reapply()
        except UserError:
            self._added_volumes = earlier_added
            self._removed_names = earlier_names
            raise

    async def read_blocks(self, lun: int, lba: int, blocks: int) -> bytes:
        """Return this array's data, including unflushed writes, without a SCSI command. Also raises VolumeError."""
        async with self._operation_lock:
            await self._wait_state_lost()
            volume = self._find_volume(lun)
            return bytes(await volume.backend.decrypt(volume.filter).read(*_locate_blocks(volume.unit, lba, blocks)))

    async def write_blocks(self, lun: int, lba: int, data: bytes) -> None:
        """Write whole blocks of an unpaired volume durably, without a SCSI command. Also raises VolumeError."""
        async with self._operation_lock:
            unit = self._find_volume(lun).unit
            if unit.coordinator is not None:
                raise UserError(f"LUN {lun} is shared with another array", fix="write to it through an initiator")
            blocks, rest = divmod(len(data), unit.block_length)
            if rest or not blocks:
                raise UserError(f"the data has {len(data)} bytes", fix=f"give blocks of {unit.block_length} bytes")
            offset_bytes, _ = _locate_blocks(unit, lba, blocks)
            await unit.volume.write(offset_bytes, data, fua=True)

    def _find_volume(self, lun: int) -> ServedVolume:
        self._check_running()
        unit = self.find_unit(lun)
        if (volume := next((each for each in self.array.volumes.values() if each.unit is unit), None)) is None:
            raise UserError(
                f"LUN {lun} is offline; the array's log has the reason", fix="choose another LUN, or repair its store"
            )
        return volume

    def _check_running(self) -> None:
        if not self._is_running:
            raise UserError("the array has been killed", fix="restart it first")

    def check_port(self, port: int) -> None:
        if port not in self.array.server.port_groups:
            ports = self.array.server.port_groups.numbers
            raise UserError(
                f"no port {port}: the array has {_describe_numbers('port', ports)}", fix="give one of those"
            )

    def get_address(self, port: int) -> str:
        """Return the ``host:port`` of a target port's first portal."""
        self.check_port(port)
        return self.array.portal.groups[port].addresses[0]

    def get_alua(self, port: int, lun: int | None = None) -> str:
        """Return the ALUA state of a port for ``lun``, or else the one for the LUs without states of their own."""
        self.check_port(port)
        groups = self.array.server.port_groups
        return str((groups if lun is None else groups.for_lun(self.find_unit(lun).lun)).state(port))

    def set_alua(self, port: int, state: str, lun: int | None = None) -> None:
        """Set the ALUA state of a port for ``lun``, or for all. Each LU that changes has the unit attention 6/2A/06."""
        self.check_port(port)
        if state not in _ALUA_STATES:
            raise UserError(f"ALUA state {state!r} must be one of {', '.join(_ALUA_STATES)}")
        if lun is not None:
            if self.find_unit(lun).coordinator is not None:  # the other array would report different states
                raise UserError(f"LUN {lun} is shared with another array", fix="set the port's state for all LUNs")
            self.array.server.port_groups.separate(lun)
        self.array.server.set_access_states({port: _ALUA_STATES[state]}, lun=lun)

    def redirect(self, port: int, address: str) -> None:
        """Redirect the logins at a port to ``host:port``, and ask its sessions to log out. "" ends the redirection."""
        self.check_port(port)
        self.array.portal.redirect(port, address and parse_portal(address))

    def accept_target_name(self, name: str) -> None:
        """Accept logins for another target's name, which initiators keep when they are redirected here."""
        target = self.array.portal.target
        self.array.portal.target = replace(target, other_names=target.other_names | {name})

    def set_port_down(self, port: int, is_down: bool) -> None:
        """Reset the connections of a port and every new one, or accept connections again."""
        self.check_port(port)
        (self._down_ports.add if is_down else self._down_ports.discard)(port)
        log.info("port %d: %s", port, "down" if is_down else "up")
        self._update_portal()
        self.array.portal.reset_connections(self._down_ports, "injected fault: the port is down")

    async def ping(self, seconds: float, host: str | None = None) -> bool:
        """Send a NOP-In to the sessions of ``host``, or to all, and close those that do not reply within ``seconds``.

        Return True if all have replied.
        """
        nexuses = {session: session.nexus for session in self.array.portal.logged_in if session.nexus is not None}
        sessions = [each for each, nexus in nexuses.items() if host is None or matches_host(host, nexus.initiator_name)]
        if not sessions:
            raise UserError(f"ping: {_describe_no_host(host)}", fix="log the host in first")
        return all(await asyncio.gather(*(_ping_session(each, seconds) for each in sessions)))

    async def drop_sessions(self) -> None:
        """Reset all connections, and wait until their sessions have ended."""
        await _wait_closed(
            self.array.portal.reset_connections(self.array.portal.groups, "injected fault (drop_sessions)")
        )

    async def power_off(self, seed: int | None = None) -> None:
        """Cut the power until :meth:`restart`, and wait until the volatile state is gone."""
        self._check_standalone("a power cut")
        if not any(isinstance(unit.volume, WriteCache) for unit in self.array.units.values()):
            raise UserError("a power cut needs an array that records its unflushed writes", fix="omit record=False")
        async with self._operation_lock:
            self.cut_power(None, seed)
            await self._wait_state_lost()

    async def restart(self) -> None:
        """End a power cut. An array that has power is shut down cleanly first, and so loses no writes."""
        self._check_standalone("a restart")
        async with self._operation_lock:
            self._begin_outage("simulated restart", loses_cache=False)
            await self._wait_state_lost()
            self._power_on()

    async def take_snapshot(self) -> int:
        """Take a snapshot of all volumes, including the writes in the emulated cache, and return its number."""
        self._check_standalone("a snapshot")
        async with self._operation_lock:
            await self._wait_state_lost()
            volumes = [each.name for each in self.array.config.volumes]
            name = f"test-{secrets.token_hex(4)}"
            if not volumes:
                raise UserError("the array has no volume to take a snapshot of", fix="add a volume first")
            return await self.array.snapshots.create(volumes, volumes[0], name)

    async def restore_snapshot(self, number: int) -> None:
        """Restart the array with the data of a snapshot."""
        self._check_standalone("a restore")
        async with self._operation_lock:
            self._check_snapshot(number)
            self._begin_outage("simulated restart", loses_cache=False)
            await self._wait_state_lost()  # the write caches are empty now, so no power cut can undo the restore
            await SnapshotRollback(self.array.snapshots).run(number)
            self._power_on()

    async def delete_snapshot(self, number: int) -> None:
        async with self._operation_lock:
            await self.array.snapshots.delete(number)

    def _check_snapshot(self, number: int) -> None:
        if not (records := self.array.snapshots.table.list_records(number=number)):
            raise UserError(f"no snapshot {number}: it was deleted, or never taken", fix="take a new one")
        if problem := next((each.problem for each in records if each.problem), ""):
            raise UserError(f"snapshot {number} is invalid: {problem}", fix="take a new one")
        self.array.volumes.check_no_operation(each.volume for each in records)

    def _check_standalone(self, operation: str) -> None:
        for unit in self.array.units.values():
            if unit.coordinator is not None:
                raise UserError(
                    f"{operation} cannot be simulated, because LUN {unit.lun} is shared with another array",
                    fix="choose a local volume",
                )

    def _add_write_caches(self) -> None:
        """Give each unshared LU a write cache, now and when a reload changes the LUs."""
        self.faults.emulates_write_cache = True
        for unit in self.array.units.values():
            if unit.coordinator is None and not isinstance(unit.volume, WriteCache):
                unit.volume = add_write_cache(unit.volume)

    def _begin_outage(self, reason: str, *, loses_cache: bool, seed: int | None = None) -> None:
        if self._power_return is not None:
            self._power_return.cancel()
        if self._is_powered:
            self._is_powered = False
            self._update_portal()
            connections = self.array.portal.reset_connections(self.array.portal.groups, reason)
            self._power_loss = asyncio.create_task(self._lose_state(connections, reason, loses_cache, seed))

    async def _lose_state(
        self, connections: Sequence[PortalConnection], reason: str, loses_cache: bool, seed: int | None
    ) -> None:
        """Bring the logical units into their state after a power on (SAM-5 6.3.1)."""
        await _wait_closed(connections)
        for unit in [unit for unit in self.array.units.values() if unit.coordinator is None]:
            await self.array.server.reset(unit, AscAscq.POWER_ON_OCCURRED)
            kept = unit.reservation.persistent
            unit.reservation.apply(replace(kept, generation=0) if kept.aptpl else PersistentReservation())
            try:
                # A SANITIZE or FORMAT UNIT continues, so the blocks that it has already erased must stay erased.
                if loses_cache and isinstance(unit.volume, WriteCache) and unit.operation is None:
                    lost = await unit.volume.discard(seed)
                    log.info("LUN %d: %s: %d unflushed writes were discarded", unit.lun, reason, lost)
                else:
                    await unit.volume.flush()
            except VolumeError as error:
                log.error("LUN %d: %s: the backing store failed: %s", unit.lun, reason, error)

    async def _power_on_after(self, seconds: float) -> None:
        await asyncio.sleep(seconds)
        await self._wait_state_lost()
        self._power_on()

    async def _wait_state_lost(self) -> None:
        if self._power_loss is not None:
            await asyncio.shield(self._power_loss)

    def _power_on(self) -> None:
        self._is_powered = True
        self._update_portal()
        log.info("simulated power on: accepting connections")

    def _update_portal(self) -> None:
        self.array.portal.down_groups = set(self._down_ports if self._is_powered else self.array.portal.groups)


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


async def _ping_session(session: PortalConnection, seconds: float) -> bool:
    try:
        return await asyncio.wait_for(session.ping.request_reply(session.send_ping), seconds)
    except TimeoutError:
        session.end(f"no answer to NOP-In within {seconds:g} s")
        await session.closed.wait()
        return False


def _describe_no_host(host: str | None) -> str:
    return "no host is logged in" if host is None else f"no host named {host} is logged in"


async def _wait_closed(connections: Sequence[PortalConnection]) -> None:
    for connection in connections:
        await connection.closed.wait()


def _describe_numbers(noun: str, numbers: Sequence[int]) -> str:
    """Return, for example, ``LUN 0``, ``LUNs 0 to 3`` or ``LUNs 0, 5``."""
    if len(numbers) > 1 and numbers[-1] - numbers[0] == len(numbers) - 1:
        return f"{noun}s {numbers[0]} to {numbers[-1]}"
    return f"{noun}{'s' * (len(numbers) > 1)} {', '.join(map(str, numbers))}" if numbers else f"no {noun}"
