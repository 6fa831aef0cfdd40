"""One real array with a stretched pair: time passes for it when it is told to, and the witness's answers are inputs.

Nothing is counted in seconds. Who waits for time to pass may go on at any moment, or never, as an array that is paused.
So every order is explored in which the arrays can notice the loss of the link, ask the witness, and look again.
Only leases, promises and the age of commands go by a clock, which is set on by events of its own.
"""

import itertools
from asyncio import Future
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import Any
from unittest.mock import patch

from storage_model.pair.replica_state import PairIdentity
from storage_model.pair.states import FenceLevel, PairRole, PairState
from storage_model.pair.tiebreak import is_p_vol_arbiter
from storage_model.protocol.link_frames import Frame, FrameStream, FrameType
from target.failover import arbiter_selection, tiebreak
from target.failover.forced_takeover import ForcedTakeover
from target.failover.monitor import enable_failover
from target.link.heartbeat import Heartbeat
from target.pairs import auto_resync
from target.remote_copy.confirmed_reads import ConfirmedReads
from target.scsi.peer_commands import PeerCommands
from target.scsi.unit.task import ScsiTask, TaskOutcome
from target.witness.registers import GuardedResult
from tests.model_check.array_machine import SERIALS, ArrayMachine, DiskImage, Output, StretchedView, View
from tests.model_check.array_ports import BLOCK, CachedNumber, NumberVolume, PlainNumber, SlowNumber
from tests.support.plain_write import execute_batched

WITNESS = -2
"""In an :class:`Output`: it goes to the witness. ``what`` is the register, ``data`` the name that it shall have."""


HOSTS_PATIENCE = 5.0
"""Seconds without an answer, before a host tries another path."""
CLOCK_STEP = 1.3
"""Seconds: a lease lasts longer than one step, a promise less than two."""


class _Moment(float):
    """Time that has passed, however often: its sum is one moment as well."""

    def __add__(self, other: object) -> "_Moment":
        return self

    __radd__ = __add__


_MOMENT = _Moment(1.0)


async def _not_needed(watcher: object) -> None:
    """Nobody takes over by force here, and no disk fails."""


@contextmanager
def timeless() -> Iterator[None]:
    """Inside, the arrays' code counts neither seconds nor attempts: else no state would come twice."""
    endless = itertools.repeat(None)
    patches: list[tuple[Any, str, Any]] = [
        (tiebreak, "TIEBREAK_RETRY_SECONDS", _MOMENT),
        (tiebreak, "LINK_FLAP_SECONDS", _MOMENT),
        (tiebreak, "STARTUP_GRACE_SECONDS", _MOMENT),
        (tiebreak, "P_VOL_HEAD_START_SECONDS", 0.0),
        (arbiter_selection, "ARBITER_MAX_FAILED_POLLS", 0),
        (auto_resync, "range", lambda attempts: endless),
        (ForcedTakeover, "watch", _not_needed),
        (auto_resync.AutoResync, "retry_forever", _not_needed),
    ]
    with ExitStack() as stack:
        for where, name, value in patches:
            stack.enter_context(patch.object(where, name, value, create=name == "range"))
        yield


@dataclass(frozen=True, slots=True)
class Kind:
    """What the arrays are configured with."""

    quorum: bool = False
    cached: bool = False
    """Its disk has a page cache."""
    plain: bool = False
    """See ``Scope.plain``."""
    marked: bool = False
    """See ``MarkedArray``."""
    leased: bool = False
    slow: bool = False
    """See ``Scope.slow``."""


class StretchedArray(ArrayMachine):
    """Implements ``StretchedWitness`` for its own group."""

    looks = False
    """It is about to :meth:`look`, whatever it will find."""

    def __init__(self, site: int, image: DiskImage, hosts: tuple[int, ...], kind: Kind) -> None:
        self.kind = kind
        self._lost_power = image.lost_power
        self.asked: Future[GuardedResult | None] | None = None
        self.sleeping: list[tuple[float, Future[None]]] = []
        self.is_usable = self.is_usable_by_peer = not kind.marked
        self.told = self.is_usable, 0
        self.now = 0.0
        self.beats = Heartbeat(lambda: self.now)
        super().__init__(site, image, hosts, FenceLevel.NEVER)

    def identity(self, name: str, lun: int, fence: FenceLevel) -> PairIdentity:
        """What the configuration says of a pair."""
        return replace(
            super().identity(name, lun, fence),
            is_stretched=True,
            is_quorum=self.kind.quorum,
            uses_leases=self.kind.leased,
        )

    def volume(self, image: DiskImage) -> NumberVolume:
        """What a pair's half lies on."""
        if self.kind.slow and self.site:
            return SlowNumber(image.content, self.pass_time)
        kind = CachedNumber if self.kind.cached else PlainNumber if self.kind.plain else NumberVolume
        return kind(image.content)

    async def _start(self) -> None:
        """As the array and ``Peer`` do it."""
        for member in self.members.values():
            member.control.attach(PeerCommands(self.server, member.unit))
        for group in self.groups:
            group.enable_auto_resync(self.pass_time)
            enable_failover(group, self, self.beats, self.pass_time)
            if self._lost_power:
                await group.replicas.self_fence(SERIALS[1 - self.site])
        self._lost_power = False
        await super()._start()

    # ----------------------------------------------------------------------------------------------------------- inputs

    def link_opened(self, turned_back: str = "") -> None:
        """As ``Peer`` does it."""
        super().link_opened(turned_back)
        self.beat()

    def link_lost(self) -> None:
        """The connection is gone, as this end sees it."""
        self.beats.on_disconnected()
        super().link_lost()

    def beat(self) -> None:
        """Tell the other array that this one is there, and whether it reaches the witness."""
        self.told = self.is_usable, self.mark
        if self.link.is_up:
            heard = self.beats.last_received if self.kind.leased else 0
            self.link.send(
                Frame(FrameType.HEARTBEAT, 0, 0, self.beats.next_sequence(), heard, self.mark, int(self.is_usable))
            )

    def frame(self, data: bytes) -> None:
        """A frame of the other array arrives."""
        (frame,) = FrameStream().receive_data(data)
        if frame.type is FrameType.HEARTBEAT:
            self.hear(frame)
        else:
            super().frame(data)

    def hear(self, frame: Frame) -> None:
        """What :meth:`beat` tells."""
        self.is_usable_by_peer, self.beats.last_received = bool(frame.flags), frame.epoch
        self.beats.on_ack(frame.offset_bytes)

    def clock(self) -> None:
        """Its clock goes on, as that of the other array does."""
        self.now += CLOCK_STEP

    def elapse(self) -> None:
        """So much time has passed that a host tries elsewhere. The array has sent beats all the while."""
        self.now += HOSTS_PATIENCE
        self.beat()

    def tick(self, number: int) -> None:
        """Time has passed for one that waits for it."""
        self.sleeping[number][1].set_result(None)

    def look(self, *marks: tuple[str, str]) -> None:
        """This array notices that it reaches the witness, or that it does not any more."""
        self.is_usable = not self.is_usable

    async def read(self, register: str) -> str | None:
        """See ``operators_word.TakeoverRegisters``: nothing is written there."""
        return ""

    async def set_if_absent(self, register: str, serial: str) -> str | None:
        """See ``arbitration.Witness``."""
        answer = await self.ask(register, serial)
        return None if answer is None else answer.value

    async def ask(self, register: str, serial: str, guard: str = "", expected: str = "") -> GuardedResult | None:
        """See ``KeyValueStore.create``: the answer is an input. None: it does not come, or not in time."""
        assert self.asked is None, "an array asks the witness one thing at a time"
        self.asked = self.loop.create_future()
        self.outputs.append(Output(WITNESS, register, "\0".join((serial, guard, expected)).encode()))
        return await self.asked

    def witness_answers(self, name: GuardedResult | None) -> None:
        """See :meth:`ask`."""
        asked, self.asked = self.asked, None
        assert asked is not None
        if not asked.done():
            asked.set_result(name)

    async def carry_out(self, task: ScsiTask) -> TaskOutcome:
        """As a transport does it."""
        return await (execute_batched(self.server, task) if self.kind.plain else super().carry_out(task))

    # ------------------------------------------------------------------------------------- ports of the code under test

    def new_register(self) -> str:
        """A name that no other array was told: a vote for it makes the next number a higher one."""
        return f"{self.replica.next_standalone_epoch}{'ab'[self.site]}"

    async def pass_time(self, seconds: float) -> None:
        """Until :meth:`tick`."""
        waiter: Future[None] = self.loop.create_future()
        entry = seconds, waiter
        place = sum(other <= seconds for other, _ in self.sleeping)
        self.sleeping.insert(place, entry)
        try:
            await waiter
        finally:
            self.sleeping.remove(entry)

    # ---------------------------------------------------------------------------------------------------- how it stands

    @property
    def mark(self) -> int:
        """What the other array is told with each beat, if this one has marks at the witness."""
        return 0

    def roots(self) -> tuple[Any, ...]:
        """All that decides what this array will do is found from here."""
        return (
            *super().roots(),
            self.sleeping,
            self.asked,
            self.is_usable,
            self.is_usable_by_peer,
            self.told,
            self.beats,
            self.now,
        )

    def view(self) -> View:
        replica = self.replica
        gone_on = replica.role is PairRole.P_VOL and replica.state is PairState.PSUE and not replica.is_fenced
        arbiter = replica.record.committed.arbiter
        has_arbiter = replica.is_failover_ready and arbiter != "" and not is_p_vol_arbiter(arbiter)
        parted = replica.group.is_partitioned
        sight = StretchedView(
            whole=has_arbiter and replica.is_connected and replica.has_nothing_prepared and not parted,
            alone=gone_on and not parted and not replica.is_rolled_back,
            asks=self.asked is not None,
            ticks=len(self.sleeping),
            here=self.is_usable,
            news=self.told != (self.is_usable, self.mark) and self.link.is_up,
            looks=self.looks,
            leased=ConfirmedReads(replica, replica.volume.read).is_covered_by_lease(0, BLOCK),
            promises=self.kind.leased and self.beats.has_granted_lease,
        )
        return super().view()._replace(stretched=sight)
