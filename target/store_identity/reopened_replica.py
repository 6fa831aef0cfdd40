"""The check of a replica whose dead store is reopened, and may have returned some seconds older. [IO]

The content samples are too old to show that. The array remembers the last writes, however, and the peer has their data.

1. Before the store works again, the replica is *doubted*, so that a resync to it covers all regions.
2. Hosts wait while the last writes are compared with the peer's. A store from any earlier time lacks the latest one.
3. If they differ, the disk counts as having lost writes. If they are equal, the doubt shrinks to a request for a verify
   in the background. If no comparison is possible, the doubt stays, and also causes a verify.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.extents import Extents, intersect_extents
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.link_frames import Answer, FrameType
from storage_model.volume import MediumFailure, VolumeError
from target.replication.control.control import PairControl
from target.replication.link.interface import LinkDown
from target.replication.replica import local_disk, record_changes
from target.replication.replica.replica import Replica
from target.state.verifications import Verifications
from target.volumes.durability.unflushed_writes import Range

log = logging.getLogger("pairvol.pair")

CHECK_TIMEOUT_SECONDS = 15.0
"""How long hosts wait for the comparison, and for a suspended pair to resume before it. It is below their timeouts."""


class ReopenedReplica:
    """The check of the replica of ``control``, whose store had received the writes ``latest`` before it died."""

    def __init__(self, control: PairControl, verifications: Verifications, latest: Sequence[Range]) -> None:
        self._control = control
        self._replica = control.replica
        self._name = control.replica.identity.name
        self._verifications = verifications
        self._was_doubted = verifications.is_doubted(self._name)
        self._samples = _select_samples(latest, control.replica.size_bytes, control.replica.record.mismatches)

    async def doubt(self) -> None:
        """Take step 1. The store must not work before this has returned."""
        with suppress(VolumeError):  # the doubt applies in memory
            await self._verifications.doubt(self._name)

    def start(self) -> None:
        """Hold the hosts, and take the other steps in the background. Call this as soon as the store works."""
        replica = self._replica
        has_failed = replica.disk_health.has_lost_writes or replica.identity.serial in replica.record.disk_failed
        if has_failed or not (replica.state is PairState.PAIR or _can_resume(replica)):
            return  # the peer has no data to compare with, or a resync will overwrite this replica anyway

        _set_unchecked(replica, is_unchecked=True)
        task = asyncio.create_task(self._check())
        task.add_done_callback(lambda _: _set_unchecked(replica, is_unchecked=False))
        self._control.pair.tasks.add(task)

    async def _check(self) -> None:
        replica = self._replica
        try:
            async with asyncio.timeout(CHECK_TIMEOUT_SECONDS):
                await self._wait_until_resumed()
                offset_bytes = await self._find_difference()
        except (LinkDown, VolumeError, TimeoutError) as error:
            log.warning(
                "pair %s: cannot compare the reopened store with %s: %s; the next resync or verify compares it in full",
                self._name,
                replica.sites.peer,
                str(error) or "timeout",
            )
            return

        if offset_bytes is not None:
            await self._fail(offset_bytes)
        elif not self._was_doubted:
            with suppress(VolumeError):  # the change applies in memory
                await self._verifications.soften_doubt(self._name)

    async def _wait_until_resumed(self) -> None:
        """Wait for the resync of a pair that the dead store has suspended, because only then does the peer reply."""
        replica = self._replica
        if replica.state is not PairState.PAIR:
            self._control.group.auto_resync.skip_backoff()
            self._control.group.start_auto_resync()
            await replica.group.changes.wait_until(
                lambda: (
                    replica.state is PairState.PAIR or replica.role is not PairRole.P_VOL or not replica.is_connected
                )
            )

    async def _find_difference(self) -> int | None:
        """Return the offset of a sample that differs from the peer's, if any. Raises LinkDown or VolumeError."""
        replica = self._replica
        for offset, length in self._samples:
            # Read the local data first, because a P-VOL that gets a READ also repairs that range of the S-VOL.
            local = await replica.watched_disk.read(offset, length)
            if replica.state is not PairState.PAIR:
                raise LinkDown("the pair is not in sync")
            reply = await replica.link.request(replica.make_frame(FrameType.READ, offset, length))
            if reply.flags != Answer.DONE:
                raise LinkDown(f"it has failed the request ({reply.answer_name})")
            if bytes(local) != bytes(reply.payload):
                return offset
        return None

    async def _fail(self, offset_bytes: int) -> None:
        replica = self._replica
        problem = f"the reopened store lacks a flushed write at byte {offset_bytes}"
        log.error("pair %s: %s; it needs a full resync from %s", self._name, problem, replica.sites.peer)

        await self.doubt()  # again, in case a verify has ended meanwhile
        await record_changes.save_lost_writes(replica, (replica.identity.serial,))
        await local_disk.handle_disk_error(replica, MediumFailure(problem))
        replica.group.send_status()


def _select_samples(latest: Sequence[Range], size_bytes: int, mismatches: Extents) -> list[Range]:
    """Return the start of each of the ``latest`` writes, newest first, except at the known ``mismatches``."""
    samples = dict.fromkeys((offset, min(length, REGION_BYTES, size_bytes - offset)) for offset, length in latest[::-1])
    return [
        (offset, length)
        for offset, length in samples
        if length > 0 and not intersect_extents(mismatches, ((offset, offset + length),))
    ]


def _can_resume(replica: Replica) -> bool:
    """Return True for a P-VOL that a fault has suspended, if its connected peer has missed no write."""
    is_suspended = replica.role is PairRole.P_VOL and replica.state is PairState.PSUE and not replica.is_fenced
    return is_suspended and replica.is_connected and replica.record.can_hand_over(replica.identity.serial)


def _set_unchecked(replica: Replica, *, is_unchecked: bool) -> None:
    replica.disk_health.set_unchecked(is_unchecked=is_unchecked)
    replica.update_state()
