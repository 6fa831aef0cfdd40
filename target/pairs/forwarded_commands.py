"""Command forwarding in a stretched pair: the P-VOL's array executes and orders the writes of both sites. [C]

A forwarded command holds neither a range lock nor the write gate at the S-VOL's array. It would otherwise deadlock with
the replicated write that it causes.

Each command carries the last heartbeat received from the P-VOL's array, which rejects the command if that heartbeat is
too old. A delayed write therefore does not overwrite data that its host has since written through another path.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from struct import Struct
from typing import Final, Protocol

from storage_model.errors import RemoteProtocolError
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.forward_frames import (
    ForwardedCommand,
    ForwardedOutcome,
    ForwardedWrite,
    decode_forwarded_writes,
)
from storage_model.protocol.link_frames import Answer, Frame, FrameType
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_sense import AscAscq, SenseKey, decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import InTransition
from target.link.inflight_limit import InflightLimit
from target.link.interface import LinkDown
from target.remote_copy.host_access import check_read, check_write
from target.remote_copy.in_doubt_writes import AwaitedWrites
from target.remote_copy.p_vol import PrimaryVolume
from target.remote_copy.replica import Replica
from target.runtime.completion import Completion
from target.scsi.unit.task import OUTCOME_UNKNOWN

log = logging.getLogger("pairvol.pair")

_BUSY_OUTCOME = ForwardedOutcome(ScsiStatus.BUSY)
"""The outcome of a command that was not executed. The host retries it."""
_UNKNOWN_OUTCOME = ForwardedOutcome(OUTCOME_UNKNOWN)

_WRITE_16: Final = Struct(">BxQI2x")
_OUTGOING_LIMITS = 128, 8 << 20
"""Commands and data bytes in flight per pair, so that one slow disk does not block the forwarding of other pairs."""
_INCOMING_LIMITS = 128, 16 << 20
"""The limits on the peer's FORWARD_WRITES frames in progress for one pair: number of frames, and payload bytes.

They are twice the amount that the peer keeps in flight on one connection.
"""


class ForwardingUnit(Protocol):
    """The P-VOL's logical unit, which executes forwarded commands."""

    async def execute(self, command: ForwardedCommand) -> ForwardedOutcome:
        """Execute a forwarded command. The peer has already checked the sender's access rights."""
        ...

    @property
    def is_fast_path_eligible(self) -> bool:
        """True if forwarded writes may bypass the device server."""
        ...

    def track_write(self, completion: Completion[None], command: ForwardedCommand) -> Completion[ForwardedOutcome]:
        """Keep a fast-path write in the task set until it completes, so that aborts and resets wait for it."""
        ...

    def abort_forwarded(self) -> None:
        """Abort all forwarded commands in flight, without waiting for them to end."""
        ...


class CommandForwarder:
    """Both ends of forwarding for one pair: sends commands at the S-VOL and executes them at the P-VOL."""

    def __init__(self, replica: Replica, p_vol: PrimaryVolume, awaited_writes: AwaitedWrites) -> None:
        self._awaited_writes = awaited_writes
        self._replica = replica
        self._p_vol = p_vol
        self._unit: ForwardingUnit | None = None
        self.outgoing_limit = InflightLimit(*_OUTGOING_LIMITS)
        self._incoming_limit = InflightLimit(*_INCOMING_LIMITS)

    def attach(self, unit: ForwardingUnit) -> None:
        """Set the logical unit that executes the peer's commands. Call before hosts are served."""
        self._unit = unit

    def must_forward(self, *, writes: bool) -> bool:
        """Return True at a stretched S-VOL for every write, and for reads unless the pair is in PAIR."""
        return self._replica.is_stretched_s_vol and (writes or self._replica.state is not PairState.PAIR)

    async def forward(self, command: ForwardedCommand, *, writes: bool, beat: int | None) -> ForwardedOutcome | None:
        """Execute a host's command at the P-VOL's array and return its outcome. Raises CheckCondition or VolumeError.

        If the link fails or the P-VOL has moved, a read returns None so that the caller routes it again. A write ends
        with BUSY if it was not executed. If it may have been, a plain write raises InTransition, and a command that
        must not be repeated is held (``in_doubt_writes``).

        ``beat`` is the number of the peer's heartbeat that dates the command; None means the latest one. The peer uses
        it to reject a command that is too old. The caller holds a slot of ``outgoing_limit``.
        """
        replica = self._replica
        if replica.peer.pair is None or replica.peer.heartbeat is None:
            await replica.handle_link_loss("the peer is unreachable")
            await replica.group.wait_for_tiebreak()
            if replica.role is PairRole.S_VOL:
                (check_write if writes else check_read)(replica)
            return _BUSY_OUTCOME if writes else None
        beat = replica.peer.heartbeat.last_received if beat is None else beat
        extent = command.non_idempotent_extent(replica.volume.block_length)
        if extent is None:
            outcome = await self._send(command, beat)
            if outcome is not None and outcome.status is not OUTCOME_UNKNOWN:
                return outcome
            if outcome is not None and writes:
                raise InTransition("the peer did not report the result of a forwarded write; the host must retry")
            return _BUSY_OUTCOME if writes else None
        with self._awaited_writes.expect(*extent) as write:
            outcome = await self._send(command, beat) or _BUSY_OUTCOME
            if outcome.status is not OUTCOME_UNKNOWN:
                return outcome
            if await self._awaited_writes.was_executed(write):
                return ForwardedOutcome(ScsiStatus.GOOD, transfer_length_bytes=len(command.data_out))
            return _BUSY_OUTCOME

    async def _send(self, command: ForwardedCommand, beat: int) -> ForwardedOutcome | None:
        """Send a command to the peer. Return its outcome, which may be unknown, or None if the peer has no P-VOL."""
        replica = self._replica
        payload = replace(command, reservation_version=replica.reservation_seq).encode()
        try:
            reply = await replica.link.request(
                replica.make_frame(FrameType.FORWARD, beat, command.data_in_length, payload=payload)
            )
        except LinkDown as error:
            await replica.handle_link_loss(str(error) or "the replication link went down")
            await asyncio.sleep(0)  # let the link's own handler of the loss run first
            return _UNKNOWN_OUTCOME
        if reply.flags == Answer.DONE:
            return ForwardedOutcome.decode(reply.payload)
        async with replica.change_lock:  # wait for the swap that made the peer refuse
            return _UNKNOWN_OUTCOME if reply.flags == Answer.DISK_STALLED else None

    async def handle_command(self, frame: Frame) -> Frame:
        """Execute a host command that the S-VOL's array has forwarded, and return the reply frame.

        The command gets BUSY if it is too old, if the peer admitted it under an outdated epoch or reservation state, or
        if this replica is fenced. Raises RemoteProtocolError.
        """
        replica = self._replica
        command = ForwardedCommand.decode(frame.payload, frame.data_in_length)
        if frame.epoch > replica.record.committed.epoch:
            await self._wait_for_growth()
        if self._unit is None or replica.peer.heartbeat is None or replica.role is not PairRole.P_VOL:
            return Frame(FrameType.ANSWER, flags=Answer.STALE_EPOCH)
        outcome = await self._execute(self._unit, frame, command, command.reservation_version)
        return Frame(FrameType.ANSWER, payload=outcome.encode())

    async def _execute(
        self, unit: ForwardingUnit, frame: Frame, command: ForwardedCommand, reservation_version: int
    ) -> ForwardedOutcome:
        """Execute a command of ``frame`` on the general path, or return BUSY if its admission is outdated."""
        if not self._is_admission_current(frame, reservation_version):
            return _BUSY_OUTCOME
        outcome = await unit.execute(command)
        return _UNKNOWN_OUTCOME if self._replica.is_fenced else outcome  # the tiebreak's winner decides

    def _is_admission_current(self, frame: Frame, reservation_version: int) -> bool:
        """Return True if the peer admitted the commands of ``frame`` recently, and under the current state.

        While standalone, this array may have changed the owner or preempted a host that the peer still admits (I6).
        """
        replica = self._replica
        return (
            replica.is_connected
            and frame.epoch >= replica.record.committed.epoch
            and reservation_version >= replica.reservation_seq
            and replica.peer.heartbeat is not None
            and replica.peer.heartbeat.is_fresh(frame.heartbeat_ack)
            and not replica.is_fenced
        )

    async def handle_writes(self, frame: Frame) -> None:
        """Start the batch of writes in a FORWARD_WRITES frame. Raises RemoteProtocolError.

        The reply is sent when the last write completes, normally after this method has returned. Waiting in a task
        would make a single write about 7 % slower.
        """
        replica, unit = self._replica, self._unit
        writes, version = decode_forwarded_writes(frame.payload, frame.write_count)
        commands = [self._make_write_command(write) for write in writes]
        if frame.epoch > replica.record.committed.epoch:
            await self._wait_for_growth()
        if unit is None or replica.peer.heartbeat is None or replica.role is not PairRole.P_VOL or replica.is_fenced:
            replica.link.send(Frame(FrameType.ANSWER, request=frame.request, flags=Answer.STALE_EPOCH))
            return
        is_admissible = self._is_admission_current(frame, version) and unit.is_fast_path_eligible
        size = self._incoming_limit.try_acquire(len(frame.payload)) if is_admissible else None
        if size is None:
            replica.link.send(Frame(FrameType.ANSWER, request=frame.request, flags=Answer.REFUSED))
            return
        codes = _WriteResults(len(writes), partial(self._send_write_results, frame.request, size))
        slow = []
        for index, completion in enumerate(self._p_vol.apply_forwarded(writes)):
            if completion is None:
                write = self._execute(unit, frame, commands[index], version)
                slow.append(asyncio.create_task(codes.wait_for(index, write)))
            else:
                unit.track_write(completion, commands[index]).callback = partial(codes.set_outcome, index)
        for task in slow:
            await task

    async def _wait_for_growth(self) -> None:
        """Wait until a larger size that the peer has committed applies here too, because its hosts may use it."""
        replica = self._replica
        if replica.record.required_bytes > replica.size_bytes:
            async with replica.change_lock:
                pass

    def _send_write_results(self, request: int, size: int, codes: bytes) -> None:
        self._incoming_limit.release(size)
        if self._replica.is_fenced:
            codes = bytes([Answer.DISK_STALLED]) * len(codes)
        self._replica.link.send(Frame(FrameType.ANSWER, request=request, payload=codes if any(codes) else b""))

    def _make_write_command(self, write: ForwardedWrite) -> ForwardedCommand:
        """Build the WRITE (16) for a forwarded write. Raises RemoteProtocolError if its range is invalid."""
        volume, (_, offset, data) = self._replica.volume, write
        (lba, misalignment), (count, remainder) = (
            divmod(offset, volume.block_length),
            divmod(len(data), volume.block_length),
        )
        if misalignment or remainder or not count or offset + len(data) > volume.size_bytes:
            raise RemoteProtocolError(f"forwarded write has an invalid range: {len(data)} bytes at offset {offset}", 0)
        return ForwardedCommand(_WRITE_16.pack(OperationCode.WRITE_16, lba, count), data)

    def on_link_down(self) -> None:
        """Abort the peer's commands, whose replies can no longer be delivered. Their hosts retry them."""
        self._p_vol.local_writes.on_link_down()
        if self._unit is not None:
            self._unit.abort_forwarded()


class _WriteResults:
    """Collects one result code for each of the ``count`` forwarded writes in a batch.

    When the last write has ended, ``complete`` is called with all codes, to send the reply to the peer.
    """

    __slots__ = ("_codes", "_on_complete", "_remaining")

    def __init__(self, count: int, complete: Callable[[bytes], None]) -> None:
        self._codes = bytearray(count)
        self._remaining = count
        self._on_complete = complete

    def set_outcome(self, index: int, outcome: ForwardedOutcome | Exception) -> None:
        self._codes[index] = _result_code(outcome)
        self._remaining -= 1
        if not self._remaining:
            self._on_complete(bytes(self._codes))

    async def wait_for(self, index: int, write: Awaitable[ForwardedOutcome]) -> None:
        outcome: ForwardedOutcome | Exception
        try:
            outcome = await write
        except Exception as error:
            outcome = error
        self.set_outcome(index, outcome)


def _result_code(outcome: ForwardedOutcome | Exception) -> int:
    """Return the one-byte ``Answer`` code that reports a forwarded write's outcome to the peer.

    A SCSI status that has no code of its own is reported as DISK_STALLED, which makes the host retry.
    """
    if isinstance(outcome, Exception):
        log.error("internal error in a write forwarded by the peer; failing the write", exc_info=outcome)
        return Answer.MEDIUM_FAILURE
    if outcome.status is ScsiStatus.GOOD:
        return Answer.DONE
    if outcome.status is ScsiStatus.CHECK_CONDITION:
        sense = decode_sense(outcome.sense)
        if sense.asc_ascq == AscAscq.SPACE_ALLOCATION_FAILED_WRITE_PROTECT:
            return Answer.SPACE_EXHAUSTED
        if sense.sense_key == SenseKey.MEDIUM_ERROR:
            return Answer.MEDIUM_FAILURE
    return Answer.DISK_STALLED
