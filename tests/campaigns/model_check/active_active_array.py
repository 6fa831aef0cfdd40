"""A real array with an active/active pair, for which timers and the witness's replies are explicit inputs.

A sleeping task may wake at any moment or never, as in a paused array. This covers every order in which the arrays
detect link loss, run the tiebreak and poll again. Only leases, lease grants and the age of forwarded commands use a
clock, which separate events advance.
"""

import itertools
from asyncio import Future, Task
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import Any
from unittest.mock import patch

from storage_model.nexus import ITNexus
from storage_model.pair.replica_state import PairIdentity
from storage_model.pair.states import FenceLevel, PairRole, PairState
from storage_model.pair.tiebreak import is_p_vol_arbiter
from storage_model.protocol.link_frames import Frame, FrameStream, FrameType
from storage_model.reservations.replicated import ReservationProposal, ReservationRecord, ReservationUpdate
from target.replication.control import auto_resync
from target.replication.control.group import PairGroup
from target.replication.data_path.confirmed_reads import ConfirmedReads
from target.replication.failover import arbiter_selection, monitor, tiebreak
from target.replication.failover.forced_takeover import ForcedTakeover
from target.replication.failover.monitor import enable_failover
from target.replication.link.heartbeat import Heartbeat
from target.replication.replica import failover_state, local_disk
from target.replication.witness import registers
from target.replication.witness.store import GuardedResult
from target.runtime.shielding import shield
from target.scsi.unit.task import ScsiTask, TaskOutcome
from tests.campaigns.model_check.array_machine import ActiveActiveView, ArrayMachine, DiskImage, Output, View
from tests.campaigns.model_check.array_ports import (
    BLOCK,
    FullLinkScheduler,
    NumberVolume,
    PlainNumber,
    SlowNumber,
)
from tests.support.lone_group import LoneGroupArray
from tests.support.plain_write import execute_batched

WITNESS = -2
"""Value of ``Output.to`` for a witness request. ``what`` is then the register and ``data`` the proposed value."""


HOST_TIMEOUT_SECONDS = 5.0
"""Seconds that a host waits for a response before it tries another path."""
CLOCK_STEP = 1.3
"""Seconds per clock event. A lease lasts longer than one step, and a lease grant less than two."""


class _Moment(float):
    """A duration that absorbs addition, so that accumulated waiting time does not create new states."""

    def __add__(self, other: object) -> _Moment:
        return self

    __radd__ = __add__


_MOMENT = _Moment(1.0)


async def _not_needed(*arguments: object) -> None:
    """Replace a background task that these scopes do not need, or whose work is an event of its own."""


@contextmanager
def timeless() -> Iterator[None]:
    """Patch the product to count neither seconds nor attempts; otherwise no state would ever repeat."""
    endless = itertools.repeat(None)
    patches: list[tuple[Any, str, Any]] = [
        (tiebreak, "TIEBREAK_RETRY_SECONDS", _MOMENT),
        (tiebreak, "LINK_FLAP_SECONDS", _MOMENT),
        (tiebreak, "STARTUP_GRACE_SECONDS", _MOMENT),
        (tiebreak, "P_VOL_HEAD_START_SECONDS", 0.0),
        (arbiter_selection, "ARBITER_MAX_FAILED_POLLS", 0),
        (registers, "WITNESS_RETURN_POLLS", 2),
        (auto_resync, "range", lambda attempts: endless),
        (arbiter_selection.ArbiterSelection, "_needs_polling", lambda self: True),  # a poll may happen at any time
        (ForcedTakeover, "watch", _not_needed),
        (monitor, "flush_when_idle", _not_needed),
        (auto_resync.AutoResync, "retry_forever", _not_needed),
    ]
    with ExitStack() as stack:
        for where, name, value in patches:
            stack.enter_context(patch.object(where, name, value, create=name == "range"))
        yield


@dataclass(frozen=True, slots=True)
class Kind:
    """The configuration of the arrays in an active/active scope."""

    quorum: bool = False
    plain: bool = False
    """Whether writes use the fast path."""
    marked: bool = False
    """Whether the array uses witness counters (``MarkedArray``)."""
    leased: bool = False
    slow: bool = False
    """Whether disk reads at B are delayed."""
    congested: bool = False
    """Whether writes wait for the link scheduler."""
    grouped: int = 0
    """The number of pairs in the consistency group."""


class ActiveActiveArray(ArrayMachine):
    """An array with an active/active pair. It also acts as the witness client of its own group."""

    looks = False
    """Whether a :meth:`look` is due, regardless of the witness's reachability."""
    looking: Task[None] | None = None
    """The latest poll, if the array uses witness counters."""

    def __init__(self, site: int, image: DiskImage, hosts: tuple[int, ...], kind: Kind) -> None:
        self.kind = kind
        self._reservations = self._saving_reservations = image.reservations
        self.asked: Future[GuardedResult | None] | None = None
        self.sleeping: list[tuple[float, Future[None]]] = []
        self.is_usable = self.is_usable_by_peer = not kind.marked
        self.last_status = self.is_usable, 0
        self.now = 0.0
        self.silent_hosts: frozenset[int] = frozenset()
        self.heartbeats = Heartbeat(lambda: self.now)
        super().__init__(site, image, hosts, FenceLevel.NEVER, kind.grouped, recovers=True)

    def identity(self, name: str, lun: int, fence: FenceLevel) -> PairIdentity:
        """Return the configured identity of the active/active pair."""
        return replace(
            super().identity(name, lun, fence),
            is_active_active=True,
            is_quorum=self.kind.quorum,
            uses_leases=self.kind.leased,
        )

    def volume(self, image: DiskImage) -> NumberVolume:
        """Create the backing store that ``kind`` selects."""
        if self.kind.slow and self.site:
            return SlowNumber(image.content, self.pass_time)
        return PlainNumber(image.content) if self.kind.plain else super().volume(image)

    def load_pair_reservation(self, name: str) -> ReservationRecord:
        """Return the replicated reservation state, which only a quorum volume has."""
        if not self._reservations:
            return ReservationRecord()
        committed, *prepared = self._reservations
        return ReservationRecord(ReservationUpdate.decode(committed), *map(ReservationProposal.decode, prepared))

    async def _start(self) -> None:
        """Enable failover, as the real array and ``Peer`` do."""
        if self.kind.congested:
            self.link.scheduler = FullLinkScheduler(self.pass_time)
        self.server.transports.add(self)
        for group in self.groups:
            self.watch(group)
        await super()._start()

    def watch(self, group: PairGroup) -> None:
        """Enable failover for ``group``."""
        enable_failover(group, LoneGroupArray(self.heartbeats, self.can_save), self, self, self.pass_time)

    # ----------------------------------------------------------------------------------------------------------- inputs

    def link_opened(self, rolled_back: str = "") -> None:
        """Open the link and send a heartbeat, as ``Peer`` does."""
        super().link_opened(rolled_back)
        self.send_heartbeat()

    def link_lost(self) -> None:
        """Handle the loss of the connection at this end."""
        self.heartbeats.on_disconnected()
        super().link_lost()

    def saved(self) -> None:
        """Complete the pending metadata write."""
        self._reservations = self._saving_reservations
        super().saved()

    def send_heartbeat(self) -> None:
        """Send a heartbeat that reports whether this array can use the witness."""
        self.last_status = self.is_usable, self.mark
        if self.link.is_up:
            heard = self.heartbeats.last_received if self.kind.leased else 0
            self.link.send(
                Frame(FrameType.HEARTBEAT, 0, 0, self.heartbeats.next_sequence(), heard, self.mark, int(self.is_usable))
            )

    def frame(self, data: bytes) -> None:
        """Receive a frame from the peer."""
        (frame,) = FrameStream().receive_data(data)
        if frame.type is FrameType.HEARTBEAT:
            self.hear(frame)
        else:
            super().frame(data)

    def hear(self, frame: Frame) -> None:
        """Receive a heartbeat."""
        self.is_usable_by_peer = bool(frame.flags)
        self.heartbeats.last_received = frame.epoch
        self.heartbeats.on_ack(frame.offset_bytes)

    def clock(self) -> None:
        """Advance the clock by one step. The world advances both arrays' clocks together."""
        self.now += CLOCK_STEP

    def elapse(self) -> None:
        """Advance the clock by a host's command timeout and send a heartbeat."""
        self.now += HOST_TIMEOUT_SECONDS
        self.send_heartbeat()

    def abandon_path(self, host: int) -> None:
        """Let a host stop using its path to this array, so that it no longer replies to pings."""
        self.silent_hosts |= {host}

    def tick(self, number: int) -> None:
        """Wake one sleeping task."""
        self.sleeping[number][1].set_result(None)

    def flush(self) -> None:
        """Flush the first pair's local disk, as for a host or when idle, and record it as clean if that is allowed."""
        self.replica.saving.clean.enable()
        self.sessions.append(self._spawn(local_disk.flush(self.replica)))

    def look(self, *marks: tuple[str, str]) -> None:
        """Detect that the witness has become reachable or unreachable."""
        self.is_usable = not self.is_usable

    async def read(self, register: str) -> str | None:
        """Return an empty register, because these scopes have no forced takeovers."""
        return ""

    async def create(self, register: str, value: str) -> str | None:
        raise AssertionError("the takeover logs use a WitnessSnapshot")

    async def set_if_absent(self, register: str, serial: str) -> str | None:
        """Try to claim a register. Return its value, or None on timeout."""
        answer = await self.ask(register, serial)
        return None if answer is None else answer.value

    async def ask(self, register: str, serial: str, guard: str = "", expected: str = "") -> GuardedResult | None:
        """Send a guarded create request to the witness and wait for the reply. Return None on timeout."""
        assert self.asked is None, "an array asks the witness one thing at a time"
        self.asked = self.loop.create_future()
        self.outputs.append(Output(WITNESS, register, "\0".join((serial, guard, expected)).encode()))
        return await self.asked

    def witness_answers(self, name: GuardedResult | None) -> None:
        """Complete the pending :meth:`ask` with a reply, or with None for a timeout."""
        asked = self.asked
        self.asked = None
        assert asked is not None
        if not asked.done():
            asked.set_result(name)

    async def carry_out(self, task: ScsiTask) -> TaskOutcome:
        """Execute a task as a transport would, on the fast path if configured."""
        return await (execute_batched(self.server, task) if self.kind.plain else super().carry_out(task))

    # ------------------------------------------------------------------------------ interfaces used by the product code

    async def save_pair_reservation(self, name: str, record: ReservationRecord) -> None:
        """Implement ``ReservationRecordStore``, in the same queue as the writes of pair records."""
        while self.pending_save is not None:
            await shield(self.pending_save[1])
        self._saving_reservations = tuple(each.encode() for each in (record.committed, record.prepared) if each)
        await self.save_pairs({})

    def can_save(self) -> bool:
        """Return False while the array cannot write to its state directory."""
        return True

    @property
    def is_configured(self) -> bool:
        return True

    def new_register(self) -> str:
        """Return an unused register name. It contains the next epoch number, which increases with each vote."""
        return f"{failover_state.next_standalone_epoch(self.replica)}{'ab'[self.site]}"

    def abort_queued(self, nexuses: Collection[ITNexus], lun: int, *, has_status: bool) -> None:
        """Do nothing, because commands arrive with all their data."""

    def probe_nexus(self, nexus: ITNexus) -> None:
        """Do nothing, because sessions end only by events of the scope."""

    def is_shim_of(self, shim: ITNexus, host: ITNexus) -> bool:
        return False

    async def ping_nexus(self, nexus: ITNexus) -> bool:
        """Return True if the host still uses this path. On a full link, the caller may resume much later."""
        is_in_use = self._names[nexus] not in self.silent_hosts
        if self.kind.congested:
            await self.pass_time(0.0)
        return is_in_use

    async def pass_time(self, seconds: float) -> None:
        """Sleep until :meth:`tick` wakes the caller."""
        waiter: Future[None] = self.loop.create_future()
        entry = seconds, waiter
        place = sum(other <= seconds for other, _ in self.sleeping)
        self.sleeping.insert(place, entry)
        try:
            await waiter
        finally:
            self.sleeping.remove(entry)

    # ------------------------------------------------------------------------------------------------- state inspection

    @property
    def mark(self) -> int:
        """The witness counter sent with each heartbeat; 0 if counters are not used."""
        return 0

    @property
    def awaits_winner(self) -> bool:
        """True if the array has polled the witness since its start, but may not claim a register yet."""
        return False

    def image(self, *, with_pending: bool) -> DiskImage:
        reservations = self._saving_reservations if with_pending else self._reservations
        return replace(super().image(with_pending=with_pending), reservations=reservations)

    def roots(self) -> tuple[Any, ...]:
        """Return the objects from which all state that affects the array's behaviour is reachable."""
        return (
            *super().roots(),
            self._saving_reservations,
            self.sleeping,
            self.asked,
            self.is_usable,
            self.is_usable_by_peer,
            self.last_status,
            self.heartbeats,
            self.now,
            self.silent_hosts,
        )

    def view(self) -> View:
        replica = self.replica
        has_taken_over = replica.role is PairRole.P_VOL and replica.state is PairState.PSUE and not replica.is_fenced
        arbiter = replica.record.committed.arbiter
        has_arbiter = replica.is_failover_ready and arbiter != "" and not is_p_vol_arbiter(arbiter)
        is_partitioned = replica.group.is_partitioned
        replicas = [member.replica for member in self.members.values()]
        mirrors = (
            has_arbiter
            and not is_partitioned
            and all(each.is_failover_ready and each.is_connected for each in replicas)
        )
        coming = replica.saving.pending_epoch or replica.record.prepared
        active_active_view = ActiveActiveView(
            whole=mirrors and replica.has_nothing_prepared,
            ready=mirrors and (coming is None or (coming.state, coming.arbiter) == (PairState.PAIR, arbiter)),
            alone=has_taken_over and not is_partitioned and not replica.is_quarantined,
            asks=self.asked is not None,
            ticks=len(self.sleeping),
            here=self.is_usable,
            news=self.last_status != (self.is_usable, self.mark) and self.link.is_up,
            looks=self.looks,
            is_polling=self.looking is not None and not self.looking.done(),
            awaits_winner=self.awaits_winner,
            leased=ConfirmedReads(replica).is_covered_by_lease([(0, BLOCK)]),
            has_granted_lease=self.kind.leased and self.heartbeats.has_granted_lease,
        )
        return super().view()._replace(active_active=active_active_view)
