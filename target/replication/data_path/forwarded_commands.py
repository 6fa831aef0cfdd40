"""Command forwarding in an active/active pair: the P-VOL's array executes and orders the writes of both sites. [C]

A forwarded command holds neither a range lock nor the write gate at the S-VOL's array. It would otherwise deadlock with
the replicated write that it causes. WRITE is sent in FORWARD_WRITES (``forwarded_writes``), any other command in
FORWARD.

Each command carries the last heartbeat received from the P-VOL's array, which rejects the command if that heartbeat is
too old. A delayed write therefore does not overwrite data that its host has since written through another path.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, Protocol

from storage_model.errors import RemoteProtocolError
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.forward_frames import (
    AwaitedExtent,
    BatchPart,
    ForwardedBatch,
    ForwardedCommand,
    ForwardedOutcome,
)
from storage_model.protocol.link_frames import Answer, Frame, FrameType, WriteFlag
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import Buffer, InTransition, Writes
from target.replication.data_path.host_access import check_read, check_write
from target.replication.data_path.p_vol import KeptData, PrimaryVolume
from target.replication.data_path.s_vol import SecondaryVolume
from target.replication.link.interface import LinkDown
from target.replication.replica.replica import Replica
from target.runtime.inflight_limit import InflightLimit
from target.scsi.unit.task import OUTCOME_UNKNOWN, StartWrites

_BUSY_OUTCOME = ForwardedOutcome(ScsiStatus.BUSY)
"""The outcome of a command that was not executed. The host retries it."""
_UNKNOWN_OUTCOME = ForwardedOutcome(OUTCOME_UNKNOWN)

# Plain ints, because each operation on an IntFlag is a call of Python code.
_FUA: Final = int(WriteFlag.FUA)
_PIECE: Final = int(WriteFlag.PIECE)
_INCOMING_LIMITS = 1024, 64 << 20
"""The limits on the peer's FORWARD_WRITES frames in progress for one pair: number of frames, and payload bytes.

They are twice the amount that the peer keeps in flight on one connection.
"""


class ForwardingUnit(Protocol):
    """The P-VOL's logical unit, which executes forwarded commands. The peer has checked the sender's access rights."""

    async def execute(self, command: ForwardedCommand) -> ForwardedOutcome:
        """Execute a forwarded command."""
        ...

    def submit_writes(
        self, writes: Sequence[tuple[int, Buffer]], start: StartWrites, done: Callable[[ForwardedOutcome], None]
    ) -> bool:
        """Admit a batch of writes as one task, and pass its callback to ``start``, which writes the volume.

        Return False, without side effects, if the batch would have to wait or would fail.
        """
        ...

    async def execute_writes(
        self, writes: Sequence[tuple[int, Buffer]], write: Callable[[int], Awaitable[None]]
    ) -> ForwardedOutcome:
        """Execute a batch of writes as one task, by calling ``write`` with the index of each."""
        ...

    def abort_forwarded(self) -> None:
        """Abort all forwarded commands in flight, without waiting for them to end."""
        ...


class CommandForwarder:
    """Both ends of forwarding for one pair: sends commands at the S-VOL and executes them at the P-VOL."""

    def __init__(self, replica: Replica, p_vol: PrimaryVolume, s_vol: SecondaryVolume, unit: ForwardingUnit) -> None:
        self._awaited_writes = s_vol.awaited_writes
        self._forwarded_writes = s_vol.forwarded_writes
        self._replica = replica
        self._p_vol = p_vol
        self._unit = unit
        self._link_losses = 0
        self._incoming_limit = InflightLimit(*_INCOMING_LIMITS)

    def must_forward(self, *, writes: bool, flushes: bool = False) -> bool:
        """Return True at an active/active S-VOL for every write, and for reads unless its data is the P-VOL's.

        During a mismatch, the fast path still reads the other regions locally.

        While the pair is mirroring, the S-VOL's array executes a flush itself, at both replicas in parallel.
        """
        replica = self._replica
        if not replica.is_active_active_s_vol or (flushes and replica.is_mirror_target):
            return False
        return writes or replica.state is not PairState.PAIR or bool(replica.current.withheld)

    async def forward(self, command: ForwardedCommand, *, writes: bool, beat: int | None) -> ForwardedOutcome | None:
        """Execute a host's command at the P-VOL's array and return its outcome. Raises CheckCondition or VolumeError.

        If the link fails or the P-VOL has moved, a read returns None so that the caller routes it again. A write ends
        with BUSY if it was not executed. If it may have been, a plain write raises InTransition, and a command that
        must not be repeated is held (``in_doubt_writes``).

        ``beat`` is the number of the peer's heartbeat that dates the command; None means the latest one. The peer uses
        it to reject a command that is too old. The caller holds a slot of ``ForwardedWrites.limit``.
        """
        replica = self._replica
        if replica.peer.pair is None or replica.peer.heartbeat is None:
            await self._wait_for_peer(writes=writes)
            return _BUSY_OUTCOME if writes else None

        beat = replica.peer.heartbeat.last_received if beat is None else beat
        payload = replace(command, reservation_version=replica.reservation_seq).encode()
        frame = replica.make_frame(FrameType.FORWARD, beat, command.data_in_length, payload=payload)

        # A command that writes one known range completes as soon as the S-VOL has that write.
        extent = command.find_awaited_extent(replica.volume.block_length)
        if extent is not None:
            return await self._forward_awaited(frame, extent, is_repeatable=command.is_repeatable)
        if writes:
            return await self._finish_write(replica.link.request(frame))

        outcome = await self._receive_outcome(replica.link.request(frame))
        return None if outcome is None or outcome.status is OUTCOME_UNKNOWN else outcome

    def forward_write(
        self, offset_bytes: int, data: Buffer, *, fua: bool, beat: int | None, is_yielding: bool
    ) -> Coroutine[Any, Any, ForwardedOutcome]:
        """Send a host's write to the P-VOL's array at once. The returned coroutine ends like :meth:`forward`."""
        peer = self._replica.peer
        if peer.pair is None or peer.heartbeat is None:
            return self._wait_for_peer(writes=True)
        reply: asyncio.Future[Frame | LinkDown] = asyncio.Future()
        beat = peer.heartbeat.last_received if beat is None else beat
        on_reply = partial(_set_reply, reply)
        self._forwarded_writes.send([(offset_bytes, data)], on_reply, fua=fua, beat=beat, is_yielding=is_yielding)
        return self._finish_write(reply)

    async def _wait_for_peer(self, *, writes: bool) -> ForwardedOutcome:
        """Wait for the tiebreak, because the peer is unreachable. Return BUSY, or raise this path's error."""
        replica = self._replica
        await replica.group.handle_link_loss(replica, f"{replica.sites.peer} is unreachable")
        await replica.group.wait_for_tiebreak()
        if replica.role is PairRole.S_VOL:
            (check_write if writes else check_read)(replica)
        return _BUSY_OUTCOME

    async def _finish_write(self, reply: Awaitable[Frame | LinkDown]) -> ForwardedOutcome:
        """Return the outcome of a write that may be repeated. Raises InTransition if the outcome is unknown."""
        outcome = await self._receive_outcome(reply) or _BUSY_OUTCOME
        if outcome.status is OUTCOME_UNKNOWN:
            raise InTransition(
                f"{self._replica.sites.peer} did not report the result of a forwarded write; the host must retry"
            )
        return outcome

    async def _forward_awaited(self, frame: Frame, extent: AwaitedExtent, *, is_repeatable: bool) -> ForwardedOutcome:
        """Send a command that is complete as soon as the S-VOL has its write, which saves a round trip."""
        reply: asyncio.Future[Frame | LinkDown] = asyncio.Future()
        good = ForwardedOutcome(ScsiStatus.GOOD, transfer_length_bytes=extent.transfer_bytes)
        on_applied = partial(_set_reply, reply, Frame(FrameType.ANSWER, payload=good.encode()))

        with self._awaited_writes.expect(extent.offset_bytes, extent.length_bytes, on_applied) as write:
            self._replica.link.send_request(frame, partial(_set_reply, reply))
            if is_repeatable:
                return await self._finish_write(reply)

            outcome = await self._receive_outcome(reply) or _BUSY_OUTCOME
            if outcome.status is not OUTCOME_UNKNOWN:
                return outcome
            return good if await self._awaited_writes.was_executed(write) else _BUSY_OUTCOME

    async def _receive_outcome(self, pending_reply: Awaitable[Frame | LinkDown]) -> ForwardedOutcome | None:
        """Wait for the peer's reply. Return the outcome, which may be unknown, or None if the peer has no P-VOL."""
        replica = self._replica
        try:
            reply = await pending_reply
        except LinkDown as error:
            reply = error

        if isinstance(reply, LinkDown):
            await replica.group.handle_link_loss(replica, str(reply) or "the replication link went down")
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
        if replica.peer.heartbeat is None or replica.role is not PairRole.P_VOL:
            return Frame(FrameType.ANSWER, flags=Answer.STALE_EPOCH)
        if not self._is_admission_current(frame, command.reservation_version):
            return Frame(FrameType.ANSWER, payload=_BUSY_OUTCOME.encode())

        return self._make_answer(frame.request, await self._unit.execute(command))

    def _make_answer(self, request: int, outcome: ForwardedOutcome) -> Frame:
        if self._replica.is_fenced:
            outcome = _UNKNOWN_OUTCOME  # the peer won the tiebreak, so its replica decides
        return Frame(FrameType.ANSWER, request=request, payload=outcome.encode())

    def _is_admission_current(self, frame: Frame, reservation_version: int) -> bool:
        """Return True if the peer admitted the commands of ``frame`` recently, and under the current state.

        While standalone, this array may have changed the owner or preempted a host that the peer still admits (I6).
        After a restore, the peer admits the hosts of the earlier data until it has the new WWID.
        """
        replica = self._replica
        return (
            replica.is_connected
            and frame.epoch >= replica.record.committed.epoch
            and reservation_version >= replica.reservation_seq
            and replica.peer.heartbeat is not None
            and replica.peer.heartbeat.is_fresh(frame.heartbeat_ack)
            and not replica.is_fenced
            and not replica.record.has_unshared_wwid
        )

    async def handle_writes(self, frame: Frame) -> None:
        """Start the batch of writes in a FORWARD_WRITES frame. Raises RemoteProtocolError.

        The reply is sent when the last write completes, normally after this method has returned. Waiting in a task
        would slow down a single write.
        """
        replica = self._replica
        unit = self._unit
        number, reservation_version, writes = ForwardedBatch.decode(frame.payload, frame.write_count)

        if frame.epoch > replica.record.committed.epoch:
            await self._wait_for_growth()
        if replica.peer.heartbeat is None or replica.role is not PairRole.P_VOL:
            replica.link.send(Frame(FrameType.ANSWER, request=frame.request, flags=Answer.STALE_EPOCH))
            return

        self._check_ranges(writes)
        # Reply BUSY, so that the hosts retry, if the peer checked their access too long ago or against an old epoch or
        # reservation state, or if too many batches are in progress.
        is_current = self._is_admission_current(frame, reservation_version)
        size = self._incoming_limit.try_acquire(len(frame.payload)) if is_current else None
        if size is None:
            replica.link.send(Frame(FrameType.ANSWER, request=frame.request, payload=_BUSY_OUTCOME.encode()))
            return

        # The peer has kept a copy of the batch, so mirroring need not send the data back. Instead, refer(first, count)
        # encodes a reference to those writes of the batch.
        refer = partial(self._refer_to_kept, self._link_losses, frame.epoch, number)
        fua = frame.flags & _FUA != 0
        is_piece = frame.flags & _PIECE != 0
        kept = partial(refer, 0, len(writes))
        start = partial(self._p_vol.submit_writes, writes, fua=fua, kept=kept, is_piece=is_piece)
        done = partial(self._on_writes_done, frame.request, size)

        # Try the fast path, and fall back to the general path if the batch must wait.
        if not unit.submit_writes(writes, start, done):
            done(await unit.execute_writes(writes, partial(self._write, writes, refer, fua=fua, is_piece=is_piece)))

    async def _write(
        self, writes: Writes, refer: Callable[[int, int], bytes], index: int, *, fua: bool, is_piece: bool
    ) -> None:
        """Execute write ``index`` of a forwarded batch on the P-VOL's general path."""
        gate = self._replica.host_gate
        offset, data = writes[index]
        kept: KeptData = partial(refer, index, 1)
        await gate.enter()
        try:
            if self._replica.role is not PairRole.P_VOL:
                raise InTransition(f"the primary has moved to {self._replica.sites.peer}; the host must retry")
            await self._p_vol.write(offset, len(data), data, fua=fua, kept=kept, is_piece=is_piece)
        finally:
            gate.leave()

    def _refer_to_kept(self, link_losses: int, epoch: int, number: int, first: int, count: int) -> bytes:
        """Return the payload of FORWARDED for a batch that arrived after ``link_losses`` losses and in ``epoch``.

        Return b"" after a further loss or a pair change, because the peer may use the number for another batch by now.
        """
        if link_losses != self._link_losses or epoch != self._replica.record.committed.epoch:
            return b""
        return BatchPart(number, first, count).encode()

    def _on_writes_done(self, request: int, size: int, outcome: ForwardedOutcome) -> None:
        self._incoming_limit.release(size)
        self._replica.link.send(self._make_answer(request, outcome))

    async def _wait_for_growth(self) -> None:
        """Wait until a larger size that the peer has committed applies here too, because its hosts may use it."""
        replica = self._replica
        if replica.record.required_bytes > replica.size_bytes:
            async with replica.change_lock:
                pass

    def _check_ranges(self, writes: Sequence[tuple[int, Buffer]]) -> None:
        """Raise RemoteProtocolError unless each write consists of whole blocks of the pair.

        The peer may have committed a larger size that is only prepared here.
        """
        replica = self._replica
        block_length = replica.volume.block_length
        size_bytes = max(replica.record.required_bytes, replica.size_bytes)
        for offset, data in writes:
            length = len(data)
            if offset % block_length or length % block_length or not offset < offset + length <= size_bytes:
                raise RemoteProtocolError(f"forwarded write has an invalid range: {length} bytes at offset {offset}", 0)

    def on_link_down(self) -> None:
        """Abort the peer's commands, whose replies can no longer be delivered. Their hosts retry them."""
        self._link_losses += 1
        self._p_vol.local_writes.on_link_down()
        self._unit.abort_forwarded()


def _set_reply(future: asyncio.Future[Frame | LinkDown], reply: Frame | LinkDown) -> None:
    if not future.done():  # the command may have been cancelled, or completed by its replicated write
        future.set_result(reply)
