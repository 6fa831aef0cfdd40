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

from storage_model.arbitration import names_p_vol
from storage_model.pair_state import FenceLevel, PairRole, PairState
from storage_model.protocol.copy_frames import Frame, FrameStream, FrameType
from target.link.beats import Beats
from target.pairs import appointment, arbitration, recovery
from target.pairs.operators_word import OperatorsWord
from target.remote_copy.confirmed_reads import ConfirmedReads
from target.remote_copy.half import PairIdentity
from target.scsi.task import ScsiTask, TaskOutcome
from target.scsi.unit_of_pair import UnitOfPair
from target.witness.registers import Guarded
from tests.exploration.array_machine import SERIALS, ArrayMachine, DiskImage, Output, StretchedView, View
from tests.exploration.array_ports import BLOCK, CachedNumber, NumberVolume, PlainNumber, SlowNumber
from tests.plain_write import carry_out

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
        (arbitration, "RETRY_SECONDS", _MOMENT),
        (arbitration, "PATIENCE_SECONDS", _MOMENT),
        (arbitration, "START_SECONDS", _MOMENT),
        (arbitration, "HEAD_START_SECONDS", 0.0),
        (appointment, "LOOKS_IN_VAIN", 0),
        (recovery, "range", lambda attempts: endless),
        (OperatorsWord, "watch", _not_needed),
        (recovery.Recovery, "persist", _not_needed),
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
        self.asked: Future[Guarded | None] | None = None
        self.sleeping: list[tuple[float, Future[None]]] = []
        self.here = self.there = not kind.marked
        self.told = self.here, 0
        self.now = 0.0
        self.beats = Beats(lambda: self.now)
        super().__init__(site, image, hosts, FenceLevel.NEVER)

    def identity(self, name: str, lun: int, fence: FenceLevel) -> PairIdentity:
        """What the configuration says of a pair."""
        return replace(
            super().identity(name, lun, fence), stretched=True, quorum=self.kind.quorum, leased=self.kind.leased
        )

    def volume(self, image: DiskImage) -> NumberVolume:
        """What a pair's half lies on."""
        if self.kind.slow and self.site:
            return SlowNumber(image.content, self.pass_time)
        kind = CachedNumber if self.kind.cached else PlainNumber if self.kind.plain else NumberVolume
        return kind(image.content)

    async def _start(self) -> None:
        """As the array and ``OtherArray`` do it."""
        for member in self.members.values():
            member.control.attach(UnitOfPair(self.server, member.unit))
        for group in self.groups:
            group.recover_by_itself(self.pass_time)
            group.stretch(self, self.beats, self.pass_time)
            if self._lost_power:
                await group.halves.step_back(SERIALS[1 - self.site])
        self._lost_power = False
        await super()._start()

    # ----------------------------------------------------------------------------------------------------------- inputs

    def link_opened(self, turned_back: str = "") -> None:
        """As ``OtherArray`` does it."""
        super().link_opened(turned_back)
        self.beat()

    def link_lost(self) -> None:
        """The connection is gone, as this end sees it."""
        self.beats.forget()
        super().link_lost()

    def beat(self) -> None:
        """Tell the other array that this one is there, and whether it reaches the witness."""
        self.told = self.here, self.mark
        if self.link.up:
            heard = self.beats.heard if self.kind.leased else 0
            self.link.send(Frame(FrameType.WITNESS, 0, 0, self.beats.next(), heard, self.mark, int(self.here)))

    def frame(self, data: bytes) -> None:
        """A frame of the other array arrives."""
        (frame,) = FrameStream().receive_data(data)
        if frame.type is FrameType.WITNESS:
            self.hear(frame)
        else:
            super().frame(data)

    def hear(self, frame: Frame) -> None:
        """What :meth:`beat` tells."""
        self.there, self.beats.heard = bool(frame.flags), frame.epoch
        self.beats.answered(frame.offset_bytes)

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
        self.here = not self.here

    async def read(self, register: str) -> str | None:
        """See ``operators_word.WitnessOfTakeovers``: nothing is written there."""
        return ""

    async def named(self, register: str, serial: str) -> str | None:
        """See ``arbitration.Witness``."""
        answer = await self.ask(register, serial)
        return None if answer is None else answer.value

    async def ask(self, register: str, serial: str, guard: str = "", expected: str = "") -> Guarded | None:
        """See ``KeyValueStore.create``: the answer is an input. None: it does not come, or not in time."""
        assert self.asked is None, "an array asks the witness one thing at a time"
        self.asked = self.loop.create_future()
        self.outputs.append(Output(WITNESS, register, "\0".join((serial, guard, expected)).encode()))
        return await self.asked

    def witness_answers(self, name: Guarded | None) -> None:
        """See :meth:`ask`."""
        asked, self.asked = self.asked, None
        assert asked is not None
        if not asked.done():
            asked.set_result(name)

    async def carry_out(self, task: ScsiTask) -> TaskOutcome:
        """As a transport does it."""
        return await (carry_out(self.server, task) if self.kind.plain else super().carry_out(task))

    # ------------------------------------------------------------------------------------- ports of the code under test

    def new_register(self) -> str:
        """A name that no other array was told: a vote for it makes the next number a higher one."""
        return f"{self.half.number_alone}{'ab'[self.site]}"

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
        return *super().roots(), self.sleeping, self.asked, self.here, self.there, self.told, self.beats, self.now

    def view(self) -> View:
        half = self.half
        gone_on = half.role is PairRole.P_VOL and half.state is PairState.PSUE and not half.passed_over
        arbiter = half.record.decided.arbiter
        has_arbiter = half.armed and arbiter != "" and not names_p_vol(arbiter)
        parted = half.together.parted
        sight = StretchedView(
            whole=has_arbiter and half.connected and half.vote_is_free and not parted,
            alone=gone_on and not parted and not half.turned_back,
            asks=self.asked is not None,
            ticks=len(self.sleeping),
            here=self.here,
            news=self.told != (self.here, self.mark) and self.link.up,
            looks=self.looks,
            leased=ConfirmedReads(half, half.volume.read).leased(0, BLOCK),
            promises=self.kind.leased and self.beats.promises,
        )
        return super().view()._replace(stretched=sight)
