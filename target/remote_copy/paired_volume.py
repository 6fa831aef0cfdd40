"""The Volume that hosts see where a pair is configured: a filter over the local half. [C]

Without a pair it passes straight through; otherwise the role says which data path a command takes.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from storage_model.errors import CheckCondition
from storage_model.pair_state import PairRole
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.volume import Buffer, DirectVolume, Extent, FileRange, InTransition, RunVolume
from target.remote_copy.confirmed_reads import ConfirmedReads
from target.remote_copy.half import PairHalf
from target.remote_copy.host_access import check_read, check_write
from target.remote_copy.p_vol import PrimaryVolume
from target.remote_copy.s_vol import SecondaryVolume

T = TypeVar("T")


class PairedVolume:
    """Implements the ports ``Volume``, ``MirroredVolume`` and, where the half's own volume does, ``DirectVolume`` and
    ``RunVolume``."""

    def __init__(self, half: PairHalf, primary: PrimaryVolume, secondary: SecondaryVolume) -> None:
        self._half = half
        self._direct = half.volume if isinstance(half.volume, DirectVolume) else None
        if isinstance(half.volume, RunVolume):
            self._runs = half.volume
            self.read_run, self.write_run = self._read_run, self._write_run
        self._primary = primary
        self._secondary = secondary
        self._confirmed = ConfirmedReads(half, self.read)
        self.size_bytes = half.volume.size_bytes
        self.block_length = half.volume.block_length

    def read_now(self, offset_bytes: int, length_bytes: int) -> Buffer | None:
        """At every role: what has to be fetched first, or may be stale by now, is for :meth:`read`."""
        if self._direct is None or not (self._half.reads_now or self._half.leases):
            return None
        data = self._direct.read_now(offset_bytes, length_bytes)
        return data if self._half.reads_now or self._confirmed.leased(offset_bytes, length_bytes) else None

    def lend_now(self, offset_bytes: int, length_bytes: int) -> FileRange | None:
        """Lend data of the local half, where they may be sent as they will be then."""
        if self._direct is None or not self._half.reads_now:
            return None
        return self._direct.lend_now(offset_bytes, length_bytes)

    def can_write_now(self, offset_bytes: int, data: Buffer) -> bool:
        """Without a pair: every other write waits for the other array or for a mark."""
        half = self._half
        if self._direct is None or half.role is not PairRole.SMPL or half.gate.closed or not half.settled:
            return False
        return self._direct.can_write_now(offset_bytes, data)

    def write_now(self, offset_bytes: int, data: Buffer) -> None:
        """Write to the local half, which has no pair: see :meth:`can_write_now`."""
        assert self._direct is not None
        self._half.gate.enter_now()
        try:
            self._direct.write_now(offset_bytes, data)
        finally:
            self._half.gate.leave()

    def _read_run(self, offset_bytes: int, places: list[memoryview]) -> bool:
        """As :meth:`read_now`."""
        half = self._half
        if half.reads_now:
            return self._runs.read_run(offset_bytes, places)
        if not half.leases or not self._runs.read_run(offset_bytes, places):
            return False
        return self._confirmed.leased(offset_bytes, len(places[0]) if len(places) == 1 else sum(map(len, places)))

    def _write_run(self, offset_bytes: int, parts: list[memoryview]) -> bool:
        """As :meth:`write_now`."""
        half = self._half
        if half.role is not PairRole.SMPL or half.gate.closed or not half.settled:
            return False
        half.gate.enter_now()
        try:
            return self._runs.write_run(offset_bytes, parts)
        finally:
            half.gate.leave()

    @property
    def mirrors(self) -> bool | None:
        """At the P-VOL in COPY and PAIR, and at the S-VOL of a stretched pair."""
        if self._half.mirroring or self._half.forwards_writes:
            return True
        return False if self._half.role is PairRole.SMPL else None

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        """At the S-VOL, what the last mirrored writes left."""
        half = self._half
        data = await self._shared(self._secondary.unreadable.read, offset_bytes, length_bytes)
        if data is not None:
            return data
        if half.defers:
            raise InTransition("the P-VOL has moved: the host has to ask again")
        if half.passed_over or half.gives_way:
            check_read(half)
        if half.role is PairRole.P_VOL:
            return await self._primary.read(offset_bytes, length_bytes)
        return await half.volume.read(offset_bytes, length_bytes)

    @property
    def reads_alone(self) -> bool:
        """Without asking the other array."""
        return self._half.reads_now or self._half.leases

    def read_soon(self, offset_bytes: int, length_bytes: int, result: Callable[[Buffer], T]) -> Awaitable[T] | None:
        """Where the other array has to be asked, after the read, and for nothing else."""
        if self._direct is None or not self._half.shares or self._half.may_be_alone:
            return None
        return self._confirmed.read_soon(self._direct, offset_bytes, length_bytes, result)

    def write_soon(
        self, offset_bytes: int, data: Buffer, result: T, commands: int = 1, *, more: bool = False
    ) -> Awaitable[T] | None:
        """At the P-VOL, whichever array has it."""
        if self._half.forwards_writes:
            return self._secondary.forwarded.write_soon(offset_bytes, data, result, more=more)
        return self._primary.write_soon(offset_bytes, data, result, commands, more)

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        """Acknowledged when every half that counts has it."""
        await self._update(offset_bytes, len(data), data, fua)

    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        """Travels to the other half like a write."""
        await self._update(offset_bytes, length_bytes, None, False)

    async def _update(self, offset_bytes: int, length_bytes: int, data: Buffer | None, fua: bool) -> None:
        half = self._half
        owner = half.record.decided.owner
        if half.gate.closed:
            await half.gate.enter()
        else:
            half.gate.enter_now()
        try:
            if half.record.decided.owner != owner:
                raise CheckCondition(
                    SenseKey.ABORTED_COMMAND, AscAscq.NO_ADDITIONAL_SENSE
                )  # it was let through to the owner before: look again
            role = half.role
            if role is PairRole.P_VOL:
                await self._primary.write(offset_bytes, length_bytes, data, fua=fua)
                return
            if half.defers:
                raise InTransition("the P-VOL has moved: the host has to ask again")
            check_write(half)
            if role is PairRole.S_VOL:
                await self._secondary.write(offset_bytes, length_bytes, data, fua=fua)
            elif data is None:
                await half.volume.unmap(offset_bytes, length_bytes)
            else:
                await half.volume.write(offset_bytes, data, fua=fua)
        finally:
            half.gate.leave()

    async def flush(self) -> None:
        """Both media, while both halves count."""
        half = self._half
        await half.gate.enter()  # the other half would refuse a flush of an epoch that is over
        try:
            if half.role is PairRole.P_VOL:
                await self._primary.flush()
            elif half.role is PairRole.S_VOL and not half.s_vol_open:
                await self._secondary.flush()
            else:
                await half.flush()
        finally:
            half.gate.leave()

    async def block_status(self, offset_bytes: int, length_bytes: int) -> Sequence[Extent]:
        """Tell which parts of the local half are allocated; the other half is not asked for its own."""
        source = self._half.medium.block_status
        extents = await self._shared(source, offset_bytes, length_bytes)
        return await source(offset_bytes, length_bytes) if extents is None else extents

    async def _shared(
        self, source: Callable[[int, int], Awaitable[T]], offset_bytes: int, length_bytes: int
    ) -> T | None:
        """What ``source`` says of the local half, as soon as the other array confirms it; None where nobody has to."""
        half = self._half
        while half.shares:
            found = await self._confirmed.read(source, offset_bytes, length_bytes)
            if found is not None:
                return found
            await half.together.settled()
            async with half.changing:
                check_read(half)
        return None

    async def close(self) -> None:
        """Closes the local half's volume."""
        await self._half.volume.close()
