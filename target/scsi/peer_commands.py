"""Execution of the commands, resets and parameter changes that the peer sends for a paired logical unit. [C]"""

from collections.abc import Sequence
from functools import cached_property

from storage_model.protocol.forward_frames import ForwardedCommand, ForwardedOutcome
from storage_model.protocol.unit_frames import UnitParameters
from storage_model.standards.scsi_mode import MODE_PAGES, ModePageLayout
from storage_model.standards.scsi_sense import AscAscq
from storage_model.standards.scsi_task import ScsiStatus
from target.runtime.completion import Completion
from target.scsi.device_server import DeviceServer
from target.scsi.fast_path_unit import make_batch_callback
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.task import PEER_NEXUS, ScsiTask, TaskOutcome
from target.scsi.unit.task_set import abort

_GOOD_OUTCOME = ForwardedOutcome(ScsiStatus.GOOD)


class PeerCommands:
    """The operations that the peer array triggers on one local LU: forwarded commands, resets and mode changes.

    Implements ``SharedUnit`` and ``ForwardingUnit``. Eject and load are not replicated, because a paired LU is never
    removable.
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
        return _to_forwarded_outcome(await self._server.execute_forwarded(self._lu, _build_task(self._lu.lun, command)))

    @property
    def is_fast_path_eligible(self) -> bool:
        """True if a forwarded write may go directly to the replicated volume, bypassing the device server."""
        unit = self._server.fast_path_unit(PEER_NEXUS, self._lu.lun)
        return unit is not None and unit.is_writable and not unit.is_write_through

    def track_write(self, completion: Completion[None], command: ForwardedCommand) -> Completion[ForwardedOutcome]:
        """Keep a forwarded write that bypasses the device server in the LU's task set, so that aborts find it.

        ``completion`` is the running volume write. Returns a completion that yields the outcome to send to the peer.
        """
        batch = _ForwardedBatch(self._lu.lun, command)
        self._lu.tasks.add_batch(batch)
        completion.callback = make_batch_callback(self._lu, batch)
        return batch.outcome

    def abort_forwarded(self) -> None:
        """Abort all forwarded commands in flight, without waiting for them to end."""
        abort(self._lu.tasks.find_by_nexus(PEER_NEXUS))

    async def reset(self, condition: AscAscq) -> None:
        """Reset the LU at this array, and also abort commands that still wait for Data-Out in a transport."""
        self._server.abort_in_transports(self._lu.unit_attentions.nexuses, self._lu.lun)
        await self._server.reset(self._lu, condition)


class _ForwardedBatch:
    """A ``TaskBatch`` with a single forwarded write. ``outcome`` completes with the result for the peer."""

    is_split = False

    def __init__(self, lun: int, command: ForwardedCommand) -> None:
        self._lun = lun
        self._command = command
        self.outcome: Completion[ForwardedOutcome] = Completion()

    def __len__(self) -> int:
        return 1

    @cached_property
    def tasks(self) -> Sequence[ScsiTask]:
        self.is_split = True
        return (_build_task(self._lun, self._command),)

    def complete_all(self, data_in: object) -> None:
        self.outcome.complete(_GOOD_OUTCOME)

    def retry_individually(self) -> None:
        raise AssertionError("a forwarded write is never retried individually at the P-VOL's array")

    def complete_each(self, outcomes: Sequence[TaskOutcome | Exception | None]) -> None:
        (outcome,) = outcomes
        self.outcome.complete(
            _to_forwarded_outcome(outcome) if isinstance(outcome, TaskOutcome) else outcome or _GOOD_OUTCOME
        )


def _build_task(lun: int, command: ForwardedCommand) -> ScsiTask:
    return ScsiTask(PEER_NEXUS, lun, 0, command.cdb, command.data_out, command.data_in_length)


def _to_forwarded_outcome(outcome: TaskOutcome) -> ForwardedOutcome:
    return ForwardedOutcome(outcome.status, outcome.sense, outcome.data_in, outcome.transfer_length_bytes)


def _merge_changeable_bits(layout: ModePageLayout, page: bytes) -> bytearray:
    header = layout.header_length
    bits = zip(layout.default[header:], layout.changeable[header:], page[header:], strict=True)
    return bytearray(layout.default[:header]) + bytes(
        default & ~mask | received & mask for default, mask, received in bits
    )
