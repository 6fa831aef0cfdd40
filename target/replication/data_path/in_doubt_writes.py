"""The writes of COMPARE AND WRITE and ORWRITE, which a host must not repeat once they have taken effect. [C]

A host retries a command after BUSY or NOT READY. A repeated COMPARE AND WRITE would then compare against its own data
and report a lock as lost that the host holds. If the link fails during such a write, the command is therefore held
until its outcome is known:

- The P-VOL's array keeps the range locked. If it still has the P-VOL afterwards, it repeats only the write.
- The S-VOL's array knows whether a forwarded command's write has arrived, because its frame has the flag FORWARDED. The
  P-VOL is written first, so both replicas then have the data. If the write has not arrived and this array takes over,
  the command was not executed. If it has arrived, the host gets GOOD at once, which also saves a round trip.
  If the frame has the flag PARALLEL, the P-VOL has the data durably only once the notification FLUSHED has arrived.

In all other cases, OutcomeUnknown is raised, and the transport drops the host's connection.

A forwarded WRITE ATOMIC, or a short UNMAP or WRITE SAME, may be repeated. It uses the flag only to save the round trip.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

from storage_model.errors import CheckCondition
from storage_model.pair.states import PairRole
from storage_model.pair.timeouts import HOST_COMMAND_TIMEOUT_SECONDS, MAX_IO_HOLD_SECONDS
from storage_model.protocol.link_frames import Frame, WriteFlag
from storage_model.volume import InTransition, NotReady, OutcomeUnknown
from target.replication.replica.replica import Replica
from target.scsi.unit.task import PEER_NEXUS, ScsiTask

_RETRYABLE: Final = (CheckCondition, InTransition, NotReady)
"""The errors of a paired volume after which a host retries its command, on this path or another."""
_MAX_ATTEMPTS: Final = 3


@dataclass(slots=True)
class LocalWrite:
    """The progress of one write at the P-VOL's array."""

    is_forwarded: bool
    """True while the peer waits for the command on the current connection."""
    may_be_applied: bool = False


class LocalWrites:
    """The writes in flight at the P-VOL's array. ``by_offset`` is unique, because each holds an exclusive LU lock."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.by_offset: dict[int, LocalWrite] = {}

    async def write_once(
        self, task: ScsiTask, offset_bytes: int, write: Callable[[], Awaitable[None]], can_repeat: Callable[[], bool]
    ) -> None:
        """Call ``write``, which writes the volume at ``offset_bytes``, and again if a link loss has left it in doubt.

        ``can_repeat`` returns False once the peer's hosts may have written the range without this array. An error that
        a host would retry is raised only if nothing was written. Otherwise raises OutcomeUnknown.
        """
        progress = self.by_offset[offset_bytes] = LocalWrite(task.nexus is PEER_NEXUS)
        clock = self._replica.peer.clock
        # After this time, another wait for a tiebreak could outlast the host's command timeout.
        last_chance = clock() + HOST_COMMAND_TIMEOUT_SECONDS - MAX_IO_HOLD_SECONDS

        try:
            for _ in range(_MAX_ATTEMPTS):
                try:
                    return await write()
                except _RETRYABLE:
                    if not progress.may_be_applied:
                        raise

                if clock() > last_chance or not await self._keeps_p_vol():
                    break
                if task.is_aborted or not can_repeat():  # either may have changed during the tiebreak
                    break
        finally:
            del self.by_offset[offset_bytes]

        raise OutcomeUnknown("replication failed during the write")

    async def _keeps_p_vol(self) -> bool:
        """Wait for the tiebreak, outside the write gate. Return True if this array continues with the P-VOL."""
        replica = self._replica
        try:
            await replica.group.wait_for_tiebreak()
        except _RETRYABLE:
            return False
        return replica.role is PairRole.P_VOL and not (replica.is_fenced or replica.group.has_disk_fault)

    def on_link_down(self) -> None:
        """Stop flagging the writes as forwarded, because the peer could attribute them to newer commands."""
        for progress in self.by_offset.values():
            progress.is_forwarded = False


@dataclass(slots=True, eq=False)
class AwaitedWrite:
    """The write that a forwarded command is expected to cause at the S-VOL."""

    offset_bytes: int
    length_bytes: int
    on_applied: Callable[[], None]
    may_have_arrived: bool = False
    applied: dict[int, int] = field(default_factory=dict)
    """The lengths of the pieces that the S-VOL has, by byte offset."""
    flushed: dict[int, int] = field(default_factory=dict)
    """The same for the P-VOL."""

    @property
    def is_on_s_vol(self) -> bool:
        return sum(self.applied.values()) >= self.length_bytes

    @property
    def is_applied(self) -> bool:
        """True if both replicas have all of the data."""
        return self.is_on_s_vol and sum(self.flushed.values()) >= self.length_bytes


class AwaitedWrites:
    """The writes that the S-VOL's array expects for the commands that it has forwarded."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._writes: list[AwaitedWrite] = []

    @contextmanager
    def expect(self, offset_bytes: int, length_bytes: int, on_applied: Callable[[], None]) -> Iterator[AwaitedWrite]:
        """Track the write of one command while it is in flight or in doubt. Call ``on_applied`` once it is complete."""
        write = AwaitedWrite(offset_bytes, length_bytes, on_applied)
        self._writes.append(write)
        try:
            yield write
        finally:
            self._writes.remove(write)

    @contextmanager
    def applying(self, frame: Frame) -> Iterator[None]:
        """Record a flagged write while the S-VOL applies it. If it fits several commands, it proves none of them."""
        matches = self._find(frame.offset_bytes)
        for each in matches:
            each.may_have_arrived = True
        yield
        if len(matches) == 1:
            write = matches[0]
            write.applied[frame.offset_bytes] = frame.length_bytes
            if not frame.flags & WriteFlag.PARALLEL:
                write.flushed[frame.offset_bytes] = frame.length_bytes
            if write.is_applied:
                write.on_applied()

    def on_flushed(self, offset_bytes: int, length_bytes: int) -> None:
        """Record that the P-VOL has durably stored a write that had the flag PARALLEL."""
        matches = self._find(offset_bytes)
        if len(matches) == 1:
            write = matches[0]
            write.flushed[offset_bytes] = length_bytes
            if write.is_applied:
                write.on_applied()

    def _find(self, offset_bytes: int) -> list[AwaitedWrite]:
        return [each for each in self._writes if 0 <= offset_bytes - each.offset_bytes < each.length_bytes]

    def on_resync(self) -> None:
        """Record that a resync may bring any of the writes without the flag."""
        for each in self._writes:
            each.may_have_arrived = True

    async def was_executed(self, write: AwaitedWrite) -> bool:
        """Wait until it is known whether a command without a reply has taken effect. Raises OutcomeUnknown."""
        replica = self._replica
        if not write.is_applied:
            with suppress(*_RETRYABLE):
                await replica.group.wait_for_tiebreak()
        if write.is_applied:
            return True

        # A takeover discards the writes that only the peer has.
        has_taken_over = replica.record.committed.superseded == replica.identity.peer_serial
        if has_taken_over and replica.role is PairRole.P_VOL and (write.is_on_s_vol or not write.may_have_arrived):
            return write.is_on_s_vol
        raise OutcomeUnknown(f"{replica.sites.peer} did not report the result of a forwarded command")
