"""Execution of the commands, resets and parameter changes that the peer sends for a paired logical unit. [C]"""

import logging
from asyncio import Event
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from storage_model.errors import CheckCondition
from storage_model.nexus import ITNexus
from storage_model.protocol.forward_frames import GOOD_OUTCOME, ForwardedCommand, ForwardedOutcome
from storage_model.protocol.unit_frames import UnitParameters
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_mode import MODE_PAGES, ModePageLayout
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.volume import Buffer, MediumFailure, VolumeError
from target.runtime.background_tasks import gather_all
from target.scsi.check_condition import end_task
from target.scsi.device_server import DeviceServer
from target.scsi.unit.command_context import CommandContext, CommandServer
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.task import PEER_NEXUS, ScsiTask, StartWrites, TaskOutcome
from target.scsi.unit.task_set import abort

log = logging.getLogger("pairvol.pair")

_BATCH_CDB: Final = bytes([OperationCode.WRITE_16]).ljust(16, b"\0")
"""The CDB of the task that stands for a batch of forwarded writes in the admission check and in the task set."""
_NOT_DRAINED: Final = (OperationCode.PAIR_CONTROL_IN, OperationCode.PAIR_CONTROL_OUT, OperationCode.EXTENDED_COPY)
"""The commands that wait for a hold to end: the pair change itself, and a copy, whose reads and writes are held."""


class PeerCommands:
    """The operations that the peer array triggers on one local LU: forwarded commands, resets and mode changes.

    Implements ``PairedUnit``. Eject and load are not replicated, because a paired LU is never removable.
    """

    def __init__(self, server: DeviceServer, lu: LogicalUnit) -> None:
        self._server = server
        self._lu = lu

    def parameters(self) -> UnitParameters:
        """Return all current mode pages and the started state."""
        lu = self._lu
        return UnitParameters({int(code): bytes(page) for code, page in lu.mode_pages.items()}, lu.is_started)

    def set_parameters(self, parameters: UnitParameters, *, notify_hosts: bool) -> None:
        """Apply replicated parameters. Only changeable mode page bits are taken, and unknown pages are ignored.

        If ``notify_hosts`` is True, a changed page establishes the unit attention MODE PARAMETERS CHANGED.
        """
        lu = self._lu
        if parameters.is_started is not None:
            lu.is_started = parameters.is_started

        pages: dict[int, bytearray] = {
            layout.page: _merge_changeable_bits(layout, parameters.pages[layout.page])
            for layout in MODE_PAGES
            if len(parameters.pages.get(layout.page, b"")) == len(layout.default)
        }

        if any(lu.mode_pages[code] != page for code, page in pages.items()):
            lu.mode_pages.update(pages)
            lu.apply_mode_pages()
            if notify_hosts:
                lu.unit_attentions.establish(AscAscq.MODE_PARAMETERS_CHANGED)

    async def execute(self, command: ForwardedCommand) -> ForwardedOutcome:
        """Execute a forwarded command on the general path."""
        task = ScsiTask(PEER_NEXUS, self._lu.lun, 0, command.cdb, command.data_out, command.data_in_length)
        return _to_forwarded_outcome(await self._server.execute_forwarded(self._lu, task))

    def submit_writes(
        self, writes: Sequence[tuple[int, Buffer]], start: StartWrites, done: Callable[[ForwardedOutcome], None]
    ) -> bool:
        """Start a batch of forwarded writes on the fast path. It is one task, so that aborts and resets wait for it.

        Returns False if the batch must take the general path. Otherwise ``done`` gets its outcome.
        """
        lu = self._lu
        self._server.activity.note_command(lu.activity, len(writes[0][1]))
        unit = self._server.fast_path_unit(PEER_NEXUS, lu.lun)
        if unit is None or not unit.is_writable:
            return False

        def on_written(error: Exception | None) -> None:
            lu.range_lock.release(held)
            if error is None:
                lu.tasks.remove(task)
                done(GOOD_OUTCOME)
                return
            outcome = end_task(lu, task, _as_command_error(error))
            assert isinstance(outcome, TaskOutcome)
            done(_to_forwarded_outcome(outcome))

        if not start(on_written):
            return False

        # on_written needs these, but never runs before `start` has returned.
        unit.host_load.commands += len(writes)
        task = ScsiTask(PEER_NEXUS, lu.lun, 0, _BATCH_CDB)
        held = lu.lock_span(writes)
        lu.tasks.add(task)
        return True

    async def execute_writes(
        self, writes: Sequence[tuple[int, Buffer]], write: Callable[[int], Awaitable[None]]
    ) -> ForwardedOutcome:
        """Execute a batch of forwarded writes on the general path, as one task. The first error is its outcome."""
        lu = self._lu

        async def write_all(context: CommandContext) -> TaskOutcome:
            pending = [
                _write_locked(context, offset, data, partial(write, index))
                for index, (offset, data) in enumerate(writes)
            ]
            try:
                await (pending[0] if len(pending) == 1 else gather_all(pending))
            except Exception as error:
                raise _as_command_error(error) from None
            return TaskOutcome()

        self._server.host_load.commands += len(writes)
        task = ScsiTask(PEER_NEXUS, lu.lun, 0, _BATCH_CDB)
        return _to_forwarded_outcome(await self._server.execute_forwarded(lu, task, write_all))

    def abort_forwarded(self) -> None:
        """Abort all forwarded commands in flight, without waiting for them to end."""
        abort(self._lu.tasks.find_by_nexus(PEER_NEXUS))

    def hold_commands(self, released: Event, on_drained: Callable[[], None]) -> None:
        """Keep new commands from starting until ``released`` is set. Call ``on_drained`` once the others have ended."""
        tasks = self._lu.tasks
        tasks.holds.append(released)
        started = [task for task in tasks.all() if task.cdb[0] not in _NOT_DRAINED and not tasks.is_dormant(task)]
        tasks.call_when_ended(started, on_drained)

    def release_commands(self, released: Event) -> None:
        """Stop holding new commands for ``released``. Does nothing if that hold has already ended."""
        if released in self._lu.tasks.holds:
            self._lu.tasks.holds.remove(released)

    async def reset(self, condition: AscAscq) -> None:
        """Reset the LU at this array, for a host of another array."""
        await self._server.task_management.reset(self._lu, condition)


async def _write_locked(
    context: CommandContext, offset_bytes: int, data: Buffer, write: Callable[[], Awaitable[None]]
) -> None:
    """Call ``write`` under the LU's range lock, as ``write_blocks`` would, but without waiting for the link."""
    lu = context.lu
    ranges = context.lu.range_lock
    epoch = context.lu.pair_epoch
    first = offset_bytes // lu.block_length
    end = (offset_bytes + len(data)) // lu.block_length

    if ranges.has_exclusive(first, end):
        # Exclusive locks are granted in order of arrival, so this write cannot be applied after its own retry.
        held = await ranges.acquire_exclusive(first, end)
    else:
        held = ranges.acquire_shared_nowait(first, end)

    try:
        if lu.pair is not None and not lu.pair.is_write_still_valid(epoch):  # the pair has changed during the wait
            raise CheckCondition(SenseKey.ABORTED_COMMAND, AscAscq.NO_ADDITIONAL_SENSE)
        if not context.task.is_aborted:
            await write()
    finally:
        ranges.release(held)


def _as_command_error(error: Exception) -> Exception:
    """Return ``error`` if it has a SCSI status. Otherwise it is a bug: log it, and return a medium error."""
    if isinstance(error, CheckCondition | VolumeError):
        return error
    log.error("internal error in a write forwarded by the peer; failing the write", exc_info=error)
    return MediumFailure("internal error")


def _to_forwarded_outcome(outcome: TaskOutcome) -> ForwardedOutcome:
    return ForwardedOutcome(outcome.status, outcome.sense, outcome.data_in, outcome.transfer_length_bytes)


def _merge_changeable_bits(layout: ModePageLayout, page: bytes) -> bytearray:
    header = layout.header_length
    bits = zip(layout.default[header:], layout.changeable[header:], page[header:], strict=True)
    return bytearray(layout.default[:header]) + bytes(
        default & ~mask | received & mask for default, mask, received in bits
    )


class ActiveNexuses:
    """The interface through which a pair checks whether a nexus still uses an LU, and reserves the LU for a nexus.

    Implements ``owner_nexus.UnitNexuses``.
    """

    def __init__(self, server: CommandServer, lu: LogicalUnit) -> None:
        self._server = server
        self._lu = lu

    def is_active(self, nexus: ITNexus) -> bool:
        """Return True if the nexus is attached to the LU or still has tasks in it.

        An EXTENDED COPY sent to another LU may still write to this LU after the nexus was detached from it.
        """
        return nexus in self._lu.unit_attentions.nexuses or bool(self._lu.tasks.find_by_nexus(nexus))

    def is_draining(self, nexus: ITNexus) -> bool:
        return self.is_active(nexus) and not self._server.nexuses.is_logged_in(nexus)

    def bypasses_shim(self, nexus: ITNexus) -> bool:
        return self._server.nexuses.bypasses_shim(nexus)

    def reserve_for(self, nexus: ITNexus) -> None:
        """Try to give ``nexus`` the SCSI-2 reservation, because it has inherited the ownership of a quorum volume.

        Has no effect while the LU's reservation lock is held. The holder of that lock is changing the reservation and
        assumes that the LU stays unreserved.
        """
        if not self._lu.aptpl.lock.locked():
            self._lu.reservation.reserve(nexus)

    def drop_reservation(self, nexus: ITNexus) -> None:
        self._lu.reservation.drop(nexus)

    def set_quorum_owner(self, initiator_name: str | None) -> None:
        self._lu.reservation.quorum_owner = initiator_name

    def ping(self, nexus: ITNexus) -> None:
        self._server.transports.probe_nexus(nexus)
