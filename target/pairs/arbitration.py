"""Who goes on alone: for the pairs of a stretched group, when the arrays cannot reach each other. [C]

Until it is known nobody is answered, at either array. The array with the P-VOL asks first, so that it goes on if both
live. Whoever finds that the other one has been named steps back, durably, before its hosts hear anything.
"""

import logging
from asyncio import Event, Task, create_task, wait
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any, Protocol

from storage_model.arbitration import alone_epoch, arbiters, names_p_vol, registers_to_win
from storage_model.pair import PairEpoch, PairRefused
from storage_model.pair_state import PairRole
from storage_model.volume import InTransition, VolumeError
from target.link.background_tasks import BackgroundTasks, Within
from target.pairs.votes import Votes
from target.remote_copy.half import PairHalf
from target.remote_copy.halves import HalfGroup

log = logging.getLogger("pairvol.pair")

PATIENCE_SECONDS = 0.4
"""A link that only blinked is back by then, and nobody need go on alone."""
HEAD_START_SECONDS = 0.9
"""So much longer the S-VOL's array waits before it asks."""
START_SECONDS = 2.5
"""An array that starts gives its link so much time."""
MEETING_SECONDS = 5.0
"""Where the link is up for so long, and the halves have not met, they do not: they differ, or one is not there."""
RETRY_SECONDS = 0.1
HELD_SECONDS = 20.0
"""So long hosts' commands wait at most: less than the 30 s that Linux gives a command."""


class Witness(Protocol):
    """The third one, which keeps registers."""

    async def named(self, register: str, value: str) -> str | None:
        """Whom the register names: the array ``value``, unless the other one was first. None: nobody knows, ask
        again."""
        ...

    async def read(self, register: str) -> str | None:
        """Whom the register names, "" if nobody yet. None: nobody knows, ask again."""
        ...


class Arbitration:
    """For the pairs of one group, all of which are stretched; ``sleep`` waits for seconds.

    ``ended`` is called when the arrays have met again before anybody went on alone: the pairs are suspended, equal but
    for what was under way. Nobody goes on while it ``promises`` not to.
    """

    def __init__(
        self,
        halves: HalfGroup,
        votes: Votes,
        witness: Witness,
        sleep: Callable[[float], Awaitable[None]],
        within: Within[Any],
        ended: Callable[[], None],
        *,
        promises: Callable[[], bool] = lambda: False,
    ) -> None:
        self._halves = halves
        self._votes = votes
        self._witness = witness
        self._sleep = sleep
        self._within = within
        self._ended = ended
        self._promises = promises
        self._task: Task[None] | None = None
        self._known = Event()
        self._leaving = False
        self._vote = ""  # in words
        self._tasks = BackgroundTasks(", ".join(halves))
        self._patience = START_SECONDS if self._armed() else PATIENCE_SECONDS  # it was restarted, or is new

    @property
    def trouble(self) -> str:
        """For an operator, while the arrays are apart: what the arbiter has said since this array's start."""
        if self._halves.parted:
            return "hosts wait until the witness, or the other array, says which one goes on"
        over = any(
            half.connected or half.record.decided.forced or half.role is PairRole.SMPL for half in self._halves.values()
        )
        return "" if over else self._vote

    def met(self) -> None:
        """What the arbiter has said is over, and so is this array's start."""
        self._vote, self._patience = "", PATIENCE_SECONDS

    def begin(self, reason: str) -> None:
        """See ``halves.Arbiters``."""
        if self._task is None and not self._leaving:
            self._known, self._halves.parted = Event(), True
            self._task = create_task(self._run(reason))
            self._tasks.keep(self._task)

    async def leave(self) -> None:
        """This array is about to stop, and names the other one, if that is there: its hosts need not wait."""
        self._leaving = True
        armed = self._armed()
        if not armed or not all(half.connected for half in armed):
            return
        if len(armed) < len(self._halves) and any(half.leads for half in armed):
            return  # named or not, that one does not go on with S-VOLs of a part of the group
        peer = armed[0].identity.peer_serial
        for register in {register: None for half in armed for register in arbiters(half.record)}:
            if names_p_vol(register) or await self._witness.named(register, peer) != peer:
                return
        await self._halves.step_back(peer)

    async def stop(self) -> None:
        """Nobody is named any more by this array."""
        self._leaving = True
        await self._tasks.stop()

    def empty(self) -> None:
        """See ``halves.Arbiters``."""
        self._known.set()

    async def settled(self, *, inside: bool) -> None:
        """See ``half.Together``."""
        task = self._task
        meeting = any(half.link.up and not half.connected for half in self._halves.values())
        if task is not None and not (inside and meeting):
            waiting = create_task(self._known.wait() if inside else wait([task]))
            try:
                await self._within(waiting, HELD_SECONDS)
            except TimeoutError:
                waiting.cancel()
        if self._armed() and (inside or self._leaving or (task is not None and self._task is task)):
            raise InTransition("it is not known yet which array goes on")

    async def _run(self, reason: str) -> None:
        log.warning("pair %s: %s: hosts wait until it is known which array goes on", ", ".join(self._halves), reason)
        patience, self._patience = self._patience, PATIENCE_SECONDS
        head_start = HEAD_START_SECONDS if any(half.role is PairRole.S_VOL for half in self._armed()) else 0.0
        apart = 0.0
        try:
            while armed := self._armed():
                connected = all(half.connected for half in armed)
                linked = any(half.link.up for half in armed)
                # Nobody reads by a lease what does not meet: the promises that go on are for other pairs.
                delay = (MEETING_SECONDS if linked else patience) + head_start
                waits = apart < delay or (not linked and self._promises())
                try:
                    if connected and await self._over(armed, reason):
                        return
                    if not (connected or waits) and await self._ask(armed, reason):
                        return
                except VolumeError as error:  # what is not durable does not count
                    log.warning("pair %s: %s", ", ".join(self._halves), error)
                await self._sleep(RETRY_SECONDS)
                apart = 0.0 if connected else apart + RETRY_SECONDS
        finally:
            self._task, self._halves.parted = None, False
            self._known.set()

    def _armed(self) -> list[PairHalf]:
        return [half for half in self._halves.values() if half.armed]

    async def _ask(self, armed: Sequence[PairHalf], reason: str) -> bool:
        """False: it has to be tried again."""
        registers = _registers(armed)
        serial, p_vols = armed[0].identity.serial, any(half.role is PairRole.P_VOL for half in armed)
        if not self._may_go_on(armed) or (registers is None and not p_vols):
            await self._halves.step_back(armed[0].identity.peer_serial)
            return True
        if registers is None:
            return False
        # While a disk here does not answer the other array may have the name; if it has not, the disk has to come back.
        hangs = any(half.medium.hangs for half in armed)
        for register in registers:
            asked = self._witness.read(register) if hangs else self._witness.named(register, serial)
            named = await asked
            if named is None or not self._still(armed, registers):
                return False
            if named not in (serial, ""):
                await self._halves.step_back(named, register)
                self._vote = f"the witness has voted for array {named}, which goes on without this one"
                if any(half.connected for half in armed):
                    armed[0].tell()  # they have met meanwhile
                return True
        return not hangs and await self._go_on(armed, registers, reason)

    def _still(self, armed: Sequence[PairHalf], registers: Collection[str]) -> bool:
        """False if the arrays have met while the witness was asked: its answer may be about what is over."""
        return self._armed() == armed and _registers(armed) == registers and not all(half.connected for half in armed)

    def _may_go_on(self, armed: Sequence[PairHalf]) -> bool:
        """False where the other array alone may have everything, as of a group that is not whole here.

        Named for nothing, this one would keep it from going on.
        """
        whole = len(armed) == len(self._halves) or all(half.role is PairRole.P_VOL for half in armed)
        return whole and not any(half.turned_back or half.identity.serial in half.record.lost for half in armed)

    async def _over(self, armed: Sequence[PairHalf], reason: str) -> bool:
        """The arrays can reach each other. The P-VOL's has the mirror stop by agreement, and begin anew.

        The other one asks whether it still counts: its parting may have begun late, or the mirror anew already.
        """
        p_vols = [half for half in armed if half.role is PairRole.P_VOL]
        for half in p_vols or armed:
            if not await (half.tell_suspended() if p_vols else half.still_counts()):
                return False
        if p_vols:
            await self._halves.stop(p_vols[0], reason)
            self._ended()
        return len(p_vols) in (0, len(armed))  # those of a divided group are suspended by either array

    async def _go_on(self, armed: Sequence[PairHalf], registers: Collection[str], reason: str) -> bool:
        names = [half.identity.name for half in armed]
        p_vols = all(half.role is PairRole.P_VOL for half in armed)
        if p_vols:  # first: what its hosts have under way must end before anybody can change the pair
            await self._halves.stop(armed[0], f"{reason}; this array goes on")
            self._known.set()
        if not p_vols or any(half.in_doubt for half in armed):
            async with self._halves.changing(names):
                if not p_vols and (any(half.connected for half in armed) or not self._still(armed, registers)):
                    return False
                try:
                    await self._votes.enter(self._values(armed), {})
                except PairRefused as refused:
                    log.error("pair %s: this array should go on, but it cannot: %s", ", ".join(names), refused)
                    return False
            if any(half.connected for half in armed):
                armed[0].tell()  # they have met meanwhile, and the other array does not know this epoch
        why = "the witness has voted for it" if registers else "both had agreed on that without a witness"
        self._vote = f"this array goes on without the other one: {why}"
        if any(half.role is PairRole.S_VOL for half in armed):
            self._vote = "the arrays have lost each other during a swap: hosts wait for the link, or for a takeover"
        log.warning("pair %s: %s", ", ".join(names), self._vote)
        return True

    def _values(self, armed: Sequence[PairHalf]) -> Mapping[str, PairEpoch]:
        return {
            half.identity.name: alone_epoch(
                half.record, half.identity.serial, half.identity.peer_serial, half.number_alone
            )
            for half in armed
        }


def _registers(armed: Sequence[PairHalf]) -> list[str] | None:
    """All that must have this array's name before it goes on; None: it must not."""
    needed: dict[str, None] = {}
    for half in armed:
        registers = registers_to_win(half.record, half.identity.serial)
        if registers is None:
            return None
        needed |= dict.fromkeys(registers)
    return list(needed)
