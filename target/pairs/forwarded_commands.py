"""Commands of hosts at the S-VOL's array of a stretched pair: the P-VOL's array carries them out, and orders them. [C]

While one is forwarded it holds nothing here: neither blocks nor the gate, for which the P-VOL's own writes may wait.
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
from target.link.inflight_limit import InflightLimit
from target.link.interface import LinkDown
from target.remote_copy.host_access import check_read, check_write
from target.remote_copy.p_vol import PrimaryVolume
from target.remote_copy.replica import Replica
from target.runtime.completion import Completion

log = logging.getLogger("pairvol.pair")

_BUSY_OUTCOME = ForwardedOutcome(ScsiStatus.BUSY)
"""Whether it was done nobody knows, or it has waited so long that the host may have tried elsewhere: it sends it again,
if it still wants it."""

_WRITE_16: Final = Struct(">BxQI2x")
_OUTGOING_LIMITS = 128, 8 << 20
"""Commands at a time, and bytes of their data: the disk of one must not hold up what is forwarded of another."""
_INCOMING_LIMITS = 128, 16 << 20
"""Frames of writes, and their bytes: twice what the other array sends of one pair over one connection."""


class ForwardingUnit(Protocol):
    """The logical unit of the P-VOL."""

    async def execute(self, command: ForwardedCommand) -> ForwardedOutcome:
        """Do what a host at the other array has asked for, which was let through there."""
        ...

    @property
    def is_fast_path_eligible(self) -> bool:
        """True while writes may be made beside whatever else is done with it."""
        ...

    def track_write(self, soon: Completion[None], command: ForwardedCommand) -> Completion[ForwardedOutcome]:
        """A write was begun: whoever must wait for it finds it here, until ``soon`` ends."""
        ...

    def abort_forwarded(self) -> None:
        """None of that begins any more, and what is under way ends soon."""
        ...


class CommandForwarder:
    """One half of a stretched pair; :meth:`attach` its unit before hosts are served."""

    def __init__(self, replica: Replica, p_vol: PrimaryVolume) -> None:
        self._replica = replica
        self._p_vol = p_vol
        self._unit: ForwardingUnit | None = None
        self._outgoing_limit = InflightLimit(*_OUTGOING_LIMITS)
        self._incoming_limit = InflightLimit(*_INCOMING_LIMITS)

    def attach(self, unit: ForwardingUnit) -> None:
        """See the class."""
        self._unit = unit

    def must_forward(self, *, writes: bool) -> bool:
        """True of what must not be done here: every change, and of an S-VOL that is not equal the reads, too."""
        return self._replica.is_stretched_s_vol and (writes or self._replica.state is not PairState.PAIR)

    async def forward(self, command: ForwardedCommand, *, writes: bool, beat: int | None) -> ForwardedOutcome | None:
        """None: the pair has changed, and what becomes of the command has to be asked anew. Raises CheckCondition,
        VolumeError.

        ``beat``: the newest one heard when the command came; None: it comes now.
        """
        replica = self._replica
        if replica.peer.pair is None or replica.peer.heartbeat is None:
            await replica.handle_link_loss("the other array is out of reach")
            await replica.group.wait_for_tiebreak()
            if replica.role is PairRole.S_VOL:
                (check_write if writes else check_read)(replica)
            return _BUSY_OUTCOME if writes else None
        try:
            beat = replica.peer.heartbeat.last_received if beat is None else beat
            payload = replace(command, reservation_version=replica.reservation_seq).encode()
            frame = replica.make_frame(FrameType.FORWARD, beat, command.data_in_length, payload=payload)
            size = await self._outgoing_limit.acquire(len(frame.payload) + frame.data_in_length)
            try:
                reply = await replica.link.request(frame)
            finally:
                self._outgoing_limit.release(size)
        except LinkDown as error:
            await replica.handle_link_loss(str(error) or "the link went down")
            await asyncio.sleep(0)  # who deals with the loss may not have had its turn yet
            return _BUSY_OUTCOME if writes else None
        if reply.flags == Answer.DONE:
            return ForwardedOutcome.decode(reply.payload)
        async with replica.change_lock:  # the P-VOL has moved, or is about to
            return _BUSY_OUTCOME if writes else None

    async def handle_command(self, frame: Frame) -> Frame:
        """The answer to FORWARD. Raises RemoteProtocolError."""
        replica = self._replica
        command = ForwardedCommand.decode(frame.payload, frame.data_in_length)
        if self._unit is None or replica.peer.heartbeat is None or replica.role is not PairRole.P_VOL:
            return Frame(FrameType.ANSWER, flags=Answer.STALE_EPOCH)
        outcome = _BUSY_OUTCOME
        # Until they have met this array may make an owner alone, or preempt a host, whom the other one lets through.
        knows_all = (
            replica.is_connected
            and frame.epoch >= replica.record.committed.epoch
            and command.reservation_version >= replica.reservation_seq
        )
        if knows_all and replica.peer.heartbeat.is_fresh(frame.heartbeat_ack) and not replica.is_fenced:
            outcome = await self._unit.execute(command)
        if replica.is_fenced:
            outcome = _BUSY_OUTCOME  # by the array of that host, which will soon know
        return Frame(FrameType.ANSWER, payload=outcome.encode())

    async def handle_writes(self, frame: Frame) -> None:
        """FORWARD_WRITES, which is answered when its last write has ended. Raises RemoteProtocolError.

        As a rule that is after the return: a task to wait in makes a lone write some 7 % slower.
        """
        replica, unit = self._replica, self._unit
        writes = decode_forwarded_writes(frame.payload, frame.write_count)
        commands = [self._make_write_command(write) for write in writes]
        if unit is None or replica.peer.heartbeat is None or replica.role is not PairRole.P_VOL or replica.is_fenced:
            replica.link.send(Frame(FrameType.ANSWER, request=frame.request, flags=Answer.STALE_EPOCH))
            return
        welcome = replica.peer.heartbeat.is_fresh(frame.heartbeat_ack) and unit.is_fast_path_eligible
        size = self._incoming_limit.try_acquire(len(frame.payload)) if welcome else None
        if size is None:
            replica.link.send(Frame(FrameType.ANSWER, request=frame.request, flags=Answer.REFUSED))
            return
        codes = _WriteResults(len(writes), partial(self._send_write_results, frame.request, size))
        slow = []
        for at, soon in enumerate(self._p_vol.apply_forwarded(writes)):
            if soon is None:
                slow.append(asyncio.create_task(codes.wait_for(at, unit.execute(commands[at]))))
            else:
                unit.track_write(soon, commands[at]).callback = partial(codes.set_outcome, at)
        for task in slow:
            await task

    def _send_write_results(self, request: int, size: int, codes: bytes) -> None:
        self._incoming_limit.release(size)
        if self._replica.is_fenced:
            codes = bytes([Answer.DISK_STALLED]) * len(codes)
        self._replica.link.send(Frame(FrameType.ANSWER, request=request, payload=codes if any(codes) else b""))

    def _make_write_command(self, write: ForwardedWrite) -> ForwardedCommand:
        """WRITE (16). Raises RemoteProtocolError."""
        volume, (_, offset, data) = self._replica.volume, write
        (lba, odd), (count, rest) = divmod(offset, volume.block_length), divmod(len(data), volume.block_length)
        if odd or rest or not count or offset + len(data) > volume.size_bytes:
            raise RemoteProtocolError(f"a forwarded write of {len(data)} bytes at {offset}", 0)
        return ForwardedCommand(_WRITE_16.pack(OperationCode.WRITE_16, lba, count), data)

    def on_link_down(self) -> None:
        """The hosts that have sent what is being carried out here hear nothing of it any more, and send it again."""
        if self._unit is not None:
            self._unit.abort_forwarded()


class _WriteResults:
    """An ``Answer`` for each of ``count`` writes; ``complete`` is called with all of them."""

    __slots__ = ("_codes", "_on_complete", "_remaining")

    def __init__(self, count: int, complete: Callable[[bytes], None]) -> None:
        self._codes = bytearray(count)
        self._remaining = count
        self._on_complete = complete

    def set_outcome(self, at: int, outcome: ForwardedOutcome | Exception) -> None:
        self._codes[at] = _result_code(outcome)
        self._remaining -= 1
        if not self._remaining:
            self._on_complete(bytes(self._codes))

    async def wait_for(self, at: int, write: Awaitable[ForwardedOutcome]) -> None:
        outcome: ForwardedOutcome | Exception
        try:
            outcome = await write
        except Exception as error:
            outcome = error
        self.set_outcome(at, outcome)


def _result_code(outcome: ForwardedOutcome | Exception) -> int:
    if isinstance(outcome, Exception):
        log.error("a write of a host at the other array could not be handled", exc_info=outcome)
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
