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
from storage_model.pair_state import PairRole, PairState
from storage_model.protocol.copy_frames import Answer, Frame, FrameType
from storage_model.protocol.forward_frames import (
    ForwardedCommand,
    ForwardedOutcome,
    ForwardedWrite,
    decode_forwarded_writes,
)
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_sense import AscAscq, SenseKey, decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from target.link.allowance import Allowance
from target.link.copy_link import LinkDown
from target.remote_copy.half import PairHalf
from target.remote_copy.host_access import check_read, check_write
from target.remote_copy.p_vol import PrimaryVolume
from target.runtime.later import Later

log = logging.getLogger("pairvol.pair")

_AGAIN = ForwardedOutcome(ScsiStatus.BUSY)
"""Whether it was done nobody knows, or it has waited so long that the host may have tried elsewhere: it sends it again,
if it still wants it."""

_WRITE_16: Final = Struct(">BxQI2x")
_OF_ONE_PAIR = 128, 8 << 20
"""Commands at a time, and bytes of their data: the disk of one must not hold up what is forwarded of another."""
_UNANSWERED = 128, 16 << 20
"""Frames of writes, and their bytes: twice what the other array sends of one pair over one connection."""


class ForwardingUnit(Protocol):
    """The logical unit of the P-VOL."""

    async def carry_out(self, command: ForwardedCommand) -> ForwardedOutcome:
        """Do what a host at the other array has asked for, which was let through there."""
        ...

    @property
    def is_plain(self) -> bool:
        """True while writes may be made beside whatever else is done with it."""
        ...

    def enter(self, soon: Later[None], command: ForwardedCommand) -> Later[ForwardedOutcome]:
        """A write was begun: whoever must wait for it finds it here, until ``soon`` ends."""
        ...

    def give_up(self) -> None:
        """None of that begins any more, and what is under way ends soon."""
        ...


class Forwarding:
    """One half of a stretched pair; :meth:`attach` its unit before hosts are served."""

    def __init__(self, half: PairHalf, p_vol: PrimaryVolume) -> None:
        self._half = half
        self._p_vol = p_vol
        self._unit: ForwardingUnit | None = None
        self._allowance = Allowance(*_OF_ONE_PAIR)
        self._unanswered = Allowance(*_UNANSWERED)

    def attach(self, unit: ForwardingUnit) -> None:
        """See the class."""
        self._unit = unit

    def applies(self, *, writes: bool) -> bool:
        """True of what must not be done here: every change, and of an S-VOL that is not equal the reads, too."""
        return self._half.defers and (writes or self._half.state is not PairState.PAIR)

    async def forward(self, command: ForwardedCommand, *, writes: bool, beat: int | None) -> ForwardedOutcome | None:
        """None: the pair has changed, and what becomes of the command has to be asked anew. Raises CheckCondition,
        VolumeError.

        ``beat``: the newest one heard when the command came; None: it comes now.
        """
        half = self._half
        if half.peer is None or half.beats is None:
            await half.part("the other array is out of reach")
            await half.together.settled()
            if half.role is PairRole.S_VOL:
                (check_write if writes else check_read)(half)
            return _AGAIN if writes else None
        try:
            beat = half.beats.heard if beat is None else beat
            payload = replace(command, table=half.table).encode()
            frame = half.frame(FrameType.FORWARD, beat, command.data_in_length, payload=payload)
            size = await self._allowance.take(len(frame.payload) + frame.length_bytes)
            try:
                reply = await half.link.request(frame)
            finally:
                self._allowance.give_back(size)
        except LinkDown as error:
            await half.part(str(error) or "the link went down")
            await asyncio.sleep(0)  # who deals with the loss may not have had its turn yet
            return _AGAIN if writes else None
        if reply.flags == Answer.DONE:
            return ForwardedOutcome.decode(reply.payload)
        async with half.changing:  # the P-VOL has moved, or is about to
            return _AGAIN if writes else None

    async def carry_out(self, frame: Frame) -> Frame:
        """The answer to FORWARD. Raises RemoteProtocolError."""
        half = self._half
        command = ForwardedCommand.decode(frame.payload, frame.length_bytes)
        if self._unit is None or half.beats is None or half.role is not PairRole.P_VOL:
            return Frame(FrameType.ANSWER, flags=Answer.STALE_EPOCH)
        outcome = _AGAIN
        # Until they have met this array may make an owner alone, or preempt a host, whom the other one lets through.
        knows_all = half.connected and frame.epoch >= half.record.decided.epoch and command.table >= half.table
        if knows_all and half.beats.is_fresh(frame.offset_bytes) and not half.passed_over:
            outcome = await self._unit.carry_out(command)
        if half.passed_over:
            outcome = _AGAIN  # by the array of that host, which will soon know
        return Frame(FrameType.ANSWER, payload=outcome.encode())

    async def carry_out_writes(self, frame: Frame) -> None:
        """FORWARD_WRITES, which is answered when its last write has ended. Raises RemoteProtocolError.

        As a rule that is after the return: a task to wait in makes a lone write some 7 % slower.
        """
        half, unit = self._half, self._unit
        writes = decode_forwarded_writes(frame.payload, frame.length_bytes)
        commands = [self._command(write) for write in writes]
        if unit is None or half.beats is None or half.role is not PairRole.P_VOL or half.passed_over:
            half.link.send(Frame(FrameType.ANSWER, request=frame.request, flags=Answer.STALE_EPOCH))
            return
        welcome = half.beats.is_fresh(frame.offset_bytes) and unit.is_plain
        size = self._unanswered.take_now(len(frame.payload)) if welcome else None
        if size is None:
            half.link.send(Frame(FrameType.ANSWER, request=frame.request, flags=Answer.REFUSED))
            return
        codes = _Codes(len(writes), partial(self._answer_writes, frame.request, size))
        slow = []
        for at, soon in enumerate(self._p_vol.make_forwarded(writes)):
            if soon is None:
                slow.append(asyncio.create_task(codes.wait_for(at, unit.carry_out(commands[at]))))
            else:
                unit.enter(soon, commands[at]).then = partial(codes.ended, at)
        for task in slow:
            await task

    def _answer_writes(self, request: int, size: int, codes: bytes) -> None:
        self._unanswered.give_back(size)
        if self._half.passed_over:
            codes = bytes([Answer.LATE]) * len(codes)
        self._half.link.send(Frame(FrameType.ANSWER, request=request, payload=codes if any(codes) else b""))

    def _command(self, write: ForwardedWrite) -> ForwardedCommand:
        """WRITE (16). Raises RemoteProtocolError."""
        volume, (_, offset, data) = self._half.volume, write
        (lba, odd), (count, rest) = divmod(offset, volume.block_length), divmod(len(data), volume.block_length)
        if odd or rest or not count or offset + len(data) > volume.size_bytes:
            raise RemoteProtocolError(f"a forwarded write of {len(data)} bytes at {offset}", 0)
        return ForwardedCommand(_WRITE_16.pack(OperationCode.WRITE_16, lba, count), data)

    def link_lost(self) -> None:
        """The hosts that have sent what is being carried out here hear nothing of it any more, and send it again."""
        if self._unit is not None:
            self._unit.give_up()


class _Codes:
    """An ``Answer`` for each of ``count`` writes; ``complete`` is called with all of them."""

    __slots__ = ("_codes", "_complete", "_missing")

    def __init__(self, count: int, complete: Callable[[bytes], None]) -> None:
        self._codes = bytearray(count)
        self._missing = count
        self._complete = complete

    def ended(self, at: int, outcome: ForwardedOutcome | Exception) -> None:
        self._codes[at] = _code(outcome)
        self._missing -= 1
        if not self._missing:
            self._complete(bytes(self._codes))

    async def wait_for(self, at: int, write: Awaitable[ForwardedOutcome]) -> None:
        outcome: ForwardedOutcome | Exception
        try:
            outcome = await write
        except Exception as error:
            outcome = error
        self.ended(at, outcome)


def _code(outcome: ForwardedOutcome | Exception) -> int:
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
    return Answer.LATE
