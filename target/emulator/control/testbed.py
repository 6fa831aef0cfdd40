"""The control of an array under test: faults, outages of ports, power and snapshots. [IO]

The pytest fixtures and the HTTP control interface are both thin layers over :class:`Testbed`. It has a
``PortalControl`` for the ports and sessions, and a ``VolumeControl`` for the volumes.
"""

import asyncio
import logging
import secrets
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.reservations.persistent import PersistentReservation
from storage_model.standards.scsi_sense import AscAscq
from storage_model.volume import VolumeError
from target.array.array import Array
from target.array.reload import Reloader
from target.emulator.checks.results import CheckResults
from target.emulator.checks.scsi import DiskProperties, describe_disk
from target.emulator.control.lookup import check_port, select_units
from target.emulator.control.portal_control import PortalControl, wait_closed
from target.emulator.control.volume_control import VolumeControl
from target.emulator.faults.fault import Effect, Fault
from target.emulator.faults.injector import FaultInjector, Timer
from target.emulator.faults.write_cache import WriteCache
from target.emulator.hooks import EmulatorFaultHooks, EmulatorPortalHooks
from target.iscsi.request_history import RequestHistory
from target.iscsi.trace_output import Trace
from target.iscsi.transport import PortalConnection
from target.runtime.shielding import shield
from target.snapshots.rollback import SnapshotRollback

if TYPE_CHECKING:
    from target.emulator.crash_states.recorder import WriteRecorder

log = logging.getLogger("pairvol.faults")


class Testbed:
    """The faults of an array, and the operations with which a test disturbs it. Errors are raised as UserError.

    With ``records``, the array keeps a request history and emulates a write cache from its start. Both disable the fast
    path. It also checks its initiators. A testbed can outlive its array: :meth:`attach` the next one. All those arrays
    write to ``trace``, if it is given.
    """

    __test__ = False  # pytest would collect the class by its name

    def __init__(self, *, records: bool = False, trace: Trace | None = None) -> None:
        self.faults = FaultInjector(self, RequestHistory(time.time) if records else None)
        self.checks = CheckResults() if records else None
        self.scsi_hooks = EmulatorFaultHooks(self.faults)
        self.portal_hooks = EmulatorPortalHooks(self.faults, self.checks, self._describe_disk, trace)

        self._down_ports: set[int] = set()
        self.volumes = VolumeControl(self)
        self._is_running = False
        self._is_powered = True
        self.operation_lock = asyncio.Lock()  # runs concurrent power cuts, restarts and resizes in order of arrival
        self._power_loss: asyncio.Task[None] | None = None  # discards the volatile state after a power cut
        self._power_return: asyncio.Task[None] | None = None

    def attach(self, array: Array, reloader: Reloader) -> None:
        """Control ``array``, which was constructed with this testbed's hooks and has not started yet.

        Its ``reloader`` must pass each configuration through ``volumes.amend``.
        """
        self.array = array
        self.reloader = reloader
        self.portal = PortalControl(array)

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
        await self.wait_state_lost()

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

    def _describe_disk(self, lun: int) -> DiskProperties:
        return describe_disk(self.array.server.logical_units, self.faults, lun)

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
        units = select_units(self.array, match.lun)
        if match.port is not None:
            check_port(self.array, match.port)
        capacity = max((unit.block_count for unit in units), default=0)
        if match.blocks is not None and match.blocks.start >= capacity:
            raise UserError(f"lba={match.blocks.start} is beyond the end of the volume", fix=f"use 0 to {capacity - 1}")
        if fault.effect is Effect.POWER_CUT:
            self._check_standalone("a power cut")

    def check_running(self) -> None:
        """Raise UserError if the array has been killed."""
        if not self._is_running:
            raise UserError("the array has been killed", fix="restart it first")

    def set_port_down(self, port: int, is_down: bool) -> None:
        """Reset the connections of a port and every new one, or accept connections again."""
        check_port(self.array, port)
        (self._down_ports.add if is_down else self._down_ports.discard)(port)
        log.info("port %d: %s", port, "down" if is_down else "up")
        self._update_portal()
        self.array.portal.reset_connections(self._down_ports, "injected fault: the port is down")

    async def power_off(self, seed: int | None = None) -> None:
        """Cut the power until :meth:`restart`, and wait until the volatile state is gone."""
        self._check_standalone("a power cut")
        if not any(isinstance(unit.base_volume, WriteCache) for unit in self.array.units.values()):
            raise UserError("a power cut needs an array that records its unflushed writes", fix="omit record=False")
        async with self.operation_lock:
            self.cut_power(None, seed)
            await self.wait_state_lost()

    async def restart(self) -> None:
        """End a power cut. An array that has power is shut down cleanly first, and so loses no writes."""
        self._check_standalone("a restart")
        async with self.operation_lock:
            self._begin_outage("simulated restart", loses_cache=False)
            await self.wait_state_lost()
            self._power_on()

    async def start_recording(self) -> WriteRecorder:
        """Record the changes to all volumes until :meth:`stop_recording`. Also raises VolumeError and OSError."""
        from target.emulator.crash_states.recorder import WriteRecorder  # only a test needs it

        self.check_running()
        self._check_standalone("a power cut")
        async with self.operation_lock:
            if self.scsi_hooks.recorder is not None:
                raise UserError("the array is already recording its writes", fix="use mark() to divide a workload")
            await self.wait_state_lost()
            self._add_write_caches()
            recorder = WriteRecorder(list(self.array.volumes.values()))
            await recorder.start()
            self.scsi_hooks.set_recorder(recorder)
            return recorder

    async def stop_recording(self) -> None:
        recorder = self.scsi_hooks.recorder
        assert recorder is not None
        await recorder.stop(list(self.array.volumes.values()))
        self.scsi_hooks.set_recorder(None)

    async def take_snapshot(self) -> int:
        """Take a snapshot of all volumes, including the writes in the emulated cache, and return its number."""
        self._check_standalone("a snapshot")
        async with self.operation_lock:
            await self.wait_state_lost()
            volumes = [each.name for each in self.array.config.volumes]
            name = f"test-{secrets.token_hex(4)}"
            if not volumes:
                raise UserError("the array has no volume to take a snapshot of", fix="add a volume first")
            return await self.array.snapshots.create(volumes, volumes[0], name)

    async def restore_snapshot(self, number: int) -> None:
        """Restart the array with the data of a snapshot."""
        self._check_standalone("a restore")
        if self.scsi_hooks.recorder is not None:
            raise UserError("a restore cannot be recorded", fix="restore the snapshot before record_writes()")
        async with self.operation_lock:
            self._check_snapshot(number)
            self._begin_outage("simulated restart", loses_cache=False)
            await self.wait_state_lost()  # the write caches are empty now, so no power cut can undo the restore
            await SnapshotRollback(self.array.snapshots).run(number)
            self._power_on()

    async def delete_snapshot(self, number: int) -> None:
        async with self.operation_lock:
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
            if unit.coordinator is None and not isinstance(unit.base_volume, WriteCache):
                unit.set_volume(WriteCache(unit.base_volume))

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
        await wait_closed(connections)
        await self.lose_volatile_reservations()

        # An LU with a coordinator shares its state with a peer or with other Ceph gateways, and is skipped.
        for unit in [unit for unit in self.array.units.values() if unit.coordinator is None]:
            await self.array.server.task_management.reset(unit, AscAscq.POWER_ON_OCCURRED)

            try:
                # A SANITIZE or FORMAT UNIT continues, so the blocks that it has already erased must stay erased.
                if loses_cache and isinstance(unit.base_volume, WriteCache) and unit.operation is None:
                    lost = await unit.base_volume.discard(seed, unit.lun)
                    log.info("LUN %d: %s: %d unflushed writes were discarded", unit.lun, reason, lost)
                else:
                    await unit.volume.flush()
            except VolumeError as error:
                log.error("LUN %d: %s: the backing store failed: %s", unit.lun, reason, error)

    async def lose_volatile_reservations(self) -> None:
        """Drop the persistent reservations without APTPL, as SPC-4 5.13.5 says, although the array would keep them.

        The generation restarts in any case. An LU that shares its reservations with another array is skipped.
        """
        for unit in [unit for unit in self.array.units.values() if unit.coordinator is None]:
            async with unit.aptpl.lock:
                kept = unit.reservation.persistent
                try:
                    await unit.aptpl.apply(replace(kept, generation=0) if kept.aptpl else PersistentReservation())
                except VolumeError as error:
                    log.error("LUN %d: cannot drop the reservations without APTPL: %s", unit.lun, error)

    async def _power_on_after(self, seconds: float) -> None:
        await asyncio.sleep(seconds)
        await self.wait_state_lost()
        self._power_on()

    async def wait_state_lost(self) -> None:
        """Wait until the latest outage has discarded the volatile state."""
        if self._power_loss is not None:
            await shield(self._power_loss)

    def _power_on(self) -> None:
        self._is_powered = True
        self._update_portal()
        log.info("simulated power on: accepting connections")

    def _update_portal(self) -> None:
        self.array.portal.down_groups = set(self._down_ports if self._is_powered else self.array.portal.groups)
