"""Read repair for pairs in PAIR: blocks that the local disk cannot read are served from the peer. [C]

The blocks are then rewritten, because most disks remap a bad block on a write. If that write fails too, the disk counts
as failed and the pair continues without it.
"""

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from mmap import PAGESIZE
from typing import Final

from storage_model.pair.extents import intersect_extents
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.link_frames import MAX_READ_LENGTH, Answer, Frame, FrameType
from storage_model.volume import Buffer, InTransition, MediumFailure, VolumeError
from target.replication.data_path.p_vol import describe_mirror_failure
from target.replication.data_path.snapshot_reads import SnapshotReads
from target.replication.link.interface import LinkDown
from target.replication.replica import local_disk
from target.replication.replica.replica import Replica
from target.snapshots.snapshot_volume import SnapshotVolume

log = logging.getLogger("pairvol.pair")

_PAGE_BYTES: Final = PAGESIZE
_PAGE_OFFSET_MASK: Final = _PAGE_BYTES - 1
"""Only whole pages are repaired, because a partial write would have to read the bad page first."""


class ReadRepair:
    """Read repair for one replica, used while the pair is in PAIR."""

    def __init__(
        self, replica: Replica, read_local: Callable[[int, int], Awaitable[Buffer]], snapshot_reads: SnapshotReads
    ) -> None:
        self._snapshot_reads = snapshot_reads
        self._read_local = read_local
        self._replica = replica
        self._has_logged = False

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        """Read from the local disk, and fall back to the peer on an error. Raises VolumeError.

        At the P-VOL, the caller holds the range lock.
        """
        replica = self._replica
        epoch = self._replica.record.committed.epoch
        try:
            return await self._read_local(offset_bytes, length_bytes)
        except VolumeError as error:
            fault = error

        if isinstance(fault, MediumFailure) and self._has_mismatch(offset_bytes, length_bytes):
            # A verify found that the replicas differ here, so the peer's data may be the wrong version.
            raise fault
        if replica.role is PairRole.S_VOL and isinstance(fault, MediumFailure):
            # The peer will rewrite the bad blocks here, so copy the range to the local snapshots first.
            await self._preserve(offset_bytes, length_bytes)

        end = offset_bytes + length_bytes
        pieces = [
            await self._read_from_peer(start, min(MAX_READ_LENGTH, end - start), fault)
            for start in range(offset_bytes, end, MAX_READ_LENGTH)
        ]
        data = b"".join(pieces)

        if not replica.watched_disk.is_stalled:
            self._log(fault, offset_bytes, length_bytes)
            await self._repair_local(epoch, offset_bytes, data)
        return data

    async def read_passive(self, offset_bytes: int, length_bytes: int, fault: MediumFailure) -> Buffer:
        """Repeat a read of an active/passive replica with the peer's help, or else raise its ``fault``."""
        replica = self._replica
        is_p_vol = replica.role is PairRole.P_VOL
        held = await replica.range_lock.acquire(offset_bytes, length_bytes) if is_p_vol else ()
        try:
            has_changed_role = (replica.role is PairRole.P_VOL) != is_p_vol
            if replica.state is not PairState.PAIR or has_changed_role:
                raise fault
            return await self.read(offset_bytes, length_bytes)
        except InTransition:  # no failover follows, so a retry would not help
            raise fault from None
        finally:
            replica.range_lock.release(held)

    async def repair_region(self, offset_bytes: int, length_bytes: int) -> None:
        """At the P-VOL, rewrite each page of a region that only one replica can read. Raises LinkDown or VolumeError.

        The caller holds the range lock.
        """
        if self._has_mismatch(offset_bytes, length_bytes):
            # A verify found that the replicas differ here, so a repair could overwrite the correct version.
            return

        replica = self._replica
        epoch = replica.record.committed.epoch
        end = offset_bytes + length_bytes
        for start in range(offset_bytes, end, _PAGE_BYTES):
            length = min(_PAGE_BYTES, end - start)
            reply = await replica.link.request(replica.make_frame(FrameType.READ, start, length))
            try:
                data = await self._read_local(start, length)
            except MediumFailure as fault:
                if reply.flags == Answer.DONE and len(reply.payload) == length:
                    self._log(fault, start, length)
                    await self._repair_local(epoch, start, reply.payload)
                continue

            if reply.flags == Answer.MEDIUM_FAILURE:
                log.error(
                    "pair %s: %s cannot read the block at byte %d; rewriting it",
                    replica.identity.name,
                    replica.sites.peer,
                    start,
                )
                # Before the peer overwrites the page, it may read it from here for its snapshots. The caller's range
                # lock must not block that read.
                with self._snapshot_reads.sharing_lock(offset_bytes, length_bytes):
                    await self._repair_peer(start, data)

    def _has_mismatch(self, offset_bytes: int, length_bytes: int) -> bool:
        return bool(intersect_extents(self._replica.record.mismatches, ((offset_bytes, offset_bytes + length_bytes),)))

    async def _preserve(self, offset_bytes: int, length_bytes: int) -> None:
        """Copy a range to the S-VOL's snapshots now, because the P-VOL locks it against their reads for the repair."""
        if isinstance(volume := self._replica.volume, SnapshotVolume):
            with suppress(VolumeError):  # the repair reports it
                await volume.chain.preserve([(offset_bytes, length_bytes)])

    async def _read_from_peer(self, offset_bytes: int, length_bytes: int, fault: VolumeError) -> Buffer:
        replica = self._replica
        try:
            reply = await replica.link.request(replica.make_frame(FrameType.READ, offset_bytes, length_bytes))
        except LinkDown as error:
            raise InTransition(f"{fault}; {self._replica.sites.peer} is unreachable: {error}") from None
        if reply.flags == Answer.DONE and len(reply.payload) == length_bytes:
            return reply.payload
        if reply.flags == Answer.MEDIUM_FAILURE:
            raise fault
        raise InTransition(f"{fault}; {self._replica.sites.peer} failed the request ({reply.answer_name})")

    def _log(self, fault: VolumeError, offset_bytes: int, length_bytes: int) -> None:
        log.log(
            logging.DEBUG if self._has_logged else logging.ERROR,
            "pair %s: local disk cannot read %d bytes at %d (%s); serving the data from %s and rewriting the"
            " blocks. Replace the disk if smartctl or dmesg shows more errors",
            self._replica.identity.name,
            length_bytes,
            offset_bytes,
            fault,
            self._replica.identity.peer_name,
        )
        self._has_logged = True

    async def _repair_local(self, epoch: int, offset_bytes: int, data: Buffer) -> None:
        """Write the peer's ``data`` over blocks that the P-VOL could not read, so that the disk remaps them.

        Does nothing at an S-VOL, whose blocks the P-VOL's array rewrites, or if the pair has changed since ``epoch``.
        """
        replica = self._replica
        if (
            replica.role is not PairRole.P_VOL
            or replica.host_gate.close_count
            or replica.state is not PairState.PAIR
            or replica.record.committed.epoch != epoch
        ):
            return  # the repair is optional, and the data may be stale by now
        is_page_aligned = not (offset_bytes | len(data)) & _PAGE_OFFSET_MASK
        if not is_page_aligned:
            return  # a partial write would have to read the bad page first

        replica.host_gate.enter_nowait()
        try:
            await replica.watched_disk.write([(offset_bytes, data)])
        except VolumeError as error:
            await local_disk.handle_disk_error(replica, error)
        finally:
            replica.host_gate.leave()

    async def handle_read(self, frame: Frame) -> Frame:
        """At the P-VOL, serve a READ for blocks that the S-VOL cannot read, and rewrite them on the S-VOL.

        If a pair change is in progress, the request is rejected instead of waiting.
        """
        replica = self._replica
        offset = frame.offset_bytes
        length = frame.length_bytes

        if (
            replica.host_gate.close_count
            or frame.epoch != replica.record.committed.epoch
            or replica.state is not PairState.PAIR
            or replica.group.is_partitioned
        ):
            return Frame(FrameType.ANSWER, flags=Answer.STALE_EPOCH)
        if length > MAX_READ_LENGTH or offset + length > replica.size_bytes:
            return Frame(FrameType.ANSWER, flags=Answer.MEDIUM_FAILURE)

        replica.host_gate.enter_nowait()
        try:
            # Hold the lock until the S-VOL is rewritten, so that the repair cannot overwrite a newer host write.
            held = await replica.range_lock.acquire(offset, length)
            try:
                data = await replica.watched_disk.read(offset, length)
                is_page_aligned = not (offset | length) & _PAGE_OFFSET_MASK
                if is_page_aligned:
                    await self._repair_peer(offset, data)
            finally:
                replica.range_lock.release(held)
        except VolumeError:
            return Frame(FrameType.ANSWER, flags=Answer.MEDIUM_FAILURE)
        finally:
            replica.host_gate.leave()
        return Frame(FrameType.ANSWER, payload=data)

    async def _repair_peer(self, offset_bytes: int, data: Buffer) -> None:
        replica = self._replica
        try:
            reply = await replica.link.request(replica.make_frame(FrameType.WRITE, offset_bytes, len(data), 0, data))
        except LinkDown:
            return  # the link-loss handler suspends the pair
        if fault := describe_mirror_failure(reply, replica.sites):
            replica.peer.note_rejection(reply)
            await replica.group.suspend(replica, fault)
