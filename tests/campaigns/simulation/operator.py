"""A simulated pairvol operator, who creates, splits, resyncs, swaps, deletes and repairs pairs at random."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.pair_client import PairCommandFailed, report_pair_status, send_pair_control
from storage_model.pair.states import PairRole, PairState, Refusal
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from target.command_framework.scsi_pairs import ScsiPairs
from target.management.pair_control.access import Reporter
from target.management.pair_control.operations import take_over
from target.management.pair_control.takeover import TakeoverResult
from tests.campaigns.simulation.arrays import LUNS, PORTAL, SERIALS
from tests.campaigns.simulation.clients import Client
from tests.campaigns.simulation.journal import Journal
from tests.campaigns.simulation.ledger import Ledger
from tests.campaigns.simulation.registers import Registers

_SECONDS = 5.0
_GOOD = {PairRole.P_VOL: PairOption.GOOD_P_VOL, PairRole.S_VOL: PairOption.GOOD_S_VOL}
_AFTER_FORCE = StatusFlag.SUPERSEDED | StatusFlag.PEER_SUPERSEDED | StatusFlag.SPLIT_BRAIN
_RESULTS = {int(result): result.name for result in TakeoverResult}
_S_VOL_SOURCE_CHANCE = 0.03  # probability that a repair names the S-VOL as the resync source
_P_VOL_TAKEOVER_CHANCE = 0.1  # a forced takeover at the P-VOL only lifts the fence level's write block


def _fits_a_group(command: PairControlOut) -> bool:
    """Return True if the command may be applied to the whole group.

    It may name only the default resync source, because the operator has not inspected the other pairs.
    """
    match command.service_action:
        case PairOut.SPLIT | PairOut.SWAP_RESYNC:
            return command.options in (PairOption.NONE, PairOption.S_VOL_UNREADABLE)
        case PairOut.RESYNC:
            return command.options in (PairOption.NONE, PairOption.GOOD_P_VOL)
    return False


@dataclass
class Habits:
    """The operator's behaviour. ``think`` is a mean in seconds; the other numbers are probabilities per poll."""

    think: float
    split: float
    writable: float
    resync: float
    swap: float
    delete: float
    repair: float
    group: float
    """Probability of applying a command to the whole group."""
    force: float
    """Probability of a forced takeover while the peer is unreachable."""
    split_brain: float
    """Probability of also forcing a takeover at the second array or at a superseded replica."""
    stays: bool = False
    """Whether the operator avoids swapping split pairs."""


class Operator:
    """An operator with a session to each array. While ``calm`` is set, it only resyncs pairs that are not settled."""

    def __init__(
        self,
        random: Random,
        journal: Journal,
        registers: Registers,
        ledger: Ledger,
        habits: Habits,
        pairs: tuple[str, ...],
        is_settled: Callable[[str], bool],
    ) -> None:
        self.calm = False
        self._is_settled = is_settled
        self.rewrite_in_place: Callable[[str], None] = lambda pair: None
        """Callback that rewrites a pair's volumes in place at both arrays, to clear lost writes."""
        self.accept_incomplete: Callable[[str], None] = lambda array: None
        """Called with the name of an array before a takeover with ``--incomplete``."""
        self.accept_half_copies: Callable[[], None] = lambda: None
        """Called when an array has refused a command, and advised ``volume accept``."""
        self._random = random
        self._journal = journal
        self._registers = registers
        self._ledger = ledger
        self._pairs = pairs
        self._forced: dict[str, str] = {}
        """The array of each pair's forced takeover, until it mirrors again. Prevents unintended split brain."""
        self._habits = habits
        self._clients: dict[str, Client] = {}

    async def run(self) -> None:
        for number, array in enumerate(SERIALS):
            self._clients[array] = Client(
                "iqn.2026-11.org.pairvol:admin", bytes((0x80, 0, 0, 0, 0, number)), array, PORTAL
            )
        while True:
            await asyncio.sleep((0.3 if self.calm else self._habits.think) * self._random.expovariate(1.0))
            array = self._random.choice(tuple(SERIALS))
            pair = self._random.choice(self._pairs)
            try:
                status = await report_pair_status(self._clients[array], LUNS[pair], _SECONDS)
                await self._act(array, pair, status)
            except PairCommandFailed as refused:
                self._journal.note("operator", "is refused:", refused)
                if refused.refusal is Refusal.HALF_COPIED:
                    self.accept_half_copies()
            except SessionError as error:
                self._journal.note("operator", "fails:", type(error).__name__)

    async def _act(self, array: str, pair: str, status: PairStatus) -> None:
        mirrors = status.state in (PairState.COPY, PairState.PAIR) and status.flags & StatusFlag.LINK_UP
        if mirrors and self._forced.get(pair) == array:  # only there: the peer may not know of the takeover yet
            del self._forced[pair]
        is_disconnected = not status.flags & StatusFlag.LINK_UP and status.state in (PairState.PSUS, PairState.PSUE)
        at_the_p_vol = max(_P_VOL_TAKEOVER_CHANCE, self._habits.split_brain)
        force = self._habits.force * (1.0 if status.role is PairRole.S_VOL else at_the_p_vol)
        if self._is_split_brain(status) and status.role is PairRole.P_VOL and not status.flags & StatusFlag.LINK_UP:
            await self._force_delete(array, pair)
            return
        if status.image is not None and status.image.state.has_restore_failed:
            await self._end_failed_restore(array, pair, status)
            return
        if is_disconnected and not self.calm and force and self._random.random() < force:
            await self._force(array, pair)
            return
        match status.state:
            case PairState.SMPL:
                options = PairOption.REMOTE_P_VOL if self._random.random() < 0.5 else PairOption.NONE
                await self._create(array, pair, PairControlOut(PairOut.CREATE, options | PairOption.OVERWRITE))
            case PairState.PSUE:
                await self._repair(array, pair, status)
            case PairState.PSUS:
                await self._resync(array, pair, status)
            case _ if not self.calm:
                await self._disturb(array, pair, status)

    async def _do(self, array: str, pair: str, command: PairControlOut, *, alone: bool = False) -> None:
        named = self._habits.split_brain > 0 and command.options  # an explicit resync source applies to one pair only
        if not alone and not named and _fits_a_group(command) and self._random.random() < self._habits.group:
            command = replace(command, options=command.options | PairOption.GROUP)
        text = f"{command.service_action.name} {command.options!r}"
        self._journal.note("operator", "asks", array, pair, text)
        self._journal.outcomes[f"operator {command.service_action.name}"] += 1
        await send_pair_control(self._clients[array], LUNS[pair], command, b"", _SECONDS)

    async def _create(self, array: str, pair: str, command: PairControlOut) -> None:
        """Create the pair. If that is rejected because of lost writes, rewrite the volumes for the next attempt."""
        try:
            await self._do(array, pair, command)
        except PairCommandFailed as refused:
            if refused.refusal is Refusal.DISK_FAILED:
                self.rewrite_in_place(pair)
            raise

    async def _force(self, array: str, pair: str) -> None:
        """Run ``pairvol pair takeover --force`` on one pair or all, discarding writes that only the peer has."""
        pairs = ScsiPairs(self._clients[array], _SECONDS)
        units = await pairs.find()
        imaged = [unit for unit in units if unit.status.image is not None]
        if self._random.random() < 0.5:
            units = [unit for unit in units if unit.status.pair_name == pair]
        if any(self._forced.get(name, array) != array for name in self._pairs) and not self._may_cause_split_brain():
            return
        incomplete = self._may_cause_split_brain()
        if incomplete:
            self.accept_incomplete(array)
        for unit in units + imaged if any(unit in imaged for unit in units) else units:  # an image is restored whole
            self._forced[unit.status.pair_name] = array
            self._ledger.forced(unit.status.pair_name, SERIALS[array], incomplete=incomplete)
        report = Reporter("takeover", lambda each: self._journal.note("operator", "is told:", each.text))
        results = await take_over(pairs, units, report, force=True, incomplete=incomplete)
        self._journal.note("operator", "has taken over at", array, results)
        for number in results.values():
            self._journal.outcomes[f"operator TAKEOVER {_RESULTS.get(number, 'refused')}"] += 1

    async def _end_failed_restore(self, array: str, pair: str, status: PairStatus) -> None:
        """Repeat the takeover while the peer is unreachable. Otherwise give it up, and resync from the peer."""
        if not status.flags & StatusFlag.LINK_UP:
            await self._force(array, pair)
            return
        self._registers.named(pair, status.peer_serial)
        good = _GOOD[PairRole.S_VOL if status.role is PairRole.P_VOL else PairRole.P_VOL] | PairOption.FORCE
        await self._do(array, pair, PairControlOut(PairOut.RESYNC, good, expected_epoch=status.epoch), alone=True)

    def _may_cause_split_brain(self) -> bool:
        return self._habits.split_brain > 0 and self._random.random() < self._habits.split_brain

    def _is_split_brain(self, status: PairStatus) -> bool:
        return self._habits.split_brain > 0 and StatusFlag.SPLIT_BRAIN in status.flags

    async def _force_delete(self, array: str, pair: str) -> None:
        """Run ``pairvol cci pairsplit -S --force`` to end a split brain. A later poll recreates the pair."""
        self._ledger.given_up(pair, SERIALS[array])
        await self._do(array, pair, PairControlOut(PairOut.DELETE, PairOption.FORCE), alone=True)

    async def _choose(self, array: str, pair: str, verb: PairOut, status: PairStatus) -> None:
        """Resync after a forced takeover, either without a resync source or with a random one."""
        if self._random.random() < 0.5:
            await self._do(array, pair, PairControlOut(verb), alone=True)
            return
        good = self._random.choice((PairRole.P_VOL, PairRole.S_VOL))
        try:
            await self._name(array, pair, verb, status, good)
        except PairCommandFailed as refused:
            if refused.refusal is not Refusal.STALE:
                raise
            # The replica is consistent except for the writes that its disk lost.
            options = _GOOD[good] | PairOption.FORCE
            await self._do(array, pair, PairControlOut(verb, options, expected_epoch=status.epoch), alone=True)

    async def _name(self, array: str, pair: str, verb: PairOut, status: PairStatus, good: PairRole) -> None:
        """Resync from the replica that has role ``good``, provided that the epoch is still that of ``status``."""
        serial = status.serial if good is status.role else status.peer_serial
        self._registers.named(pair, serial)
        await self._do(array, pair, PairControlOut(verb, _GOOD[good], expected_epoch=status.epoch), alone=True)

    async def _repair(self, array: str, pair: str, status: PairStatus) -> None:
        """Resync a pair in PSUE, normally from the P-VOL unless the array rejects it as the source."""
        if not self.calm and self._random.random() > self._habits.repair:
            return
        if not self.calm and self._random.random() < _S_VOL_SOURCE_CHANCE:
            await self._name(array, pair, PairOut.RESYNC, status, PairRole.S_VOL)
            return
        swap = status.role is PairRole.S_VOL and self._random.random() < 0.3
        verb = PairOut.SWAP_RESYNC if swap and status.owner is None else PairOut.RESYNC
        if self._habits.split_brain > 0 and status.flags & _AFTER_FORCE:
            await self._choose(array, pair, verb, status)
            return
        if status.flags & (StatusFlag.DISK_FAILED | StatusFlag.PEER_DISK_FAILED):
            await self._repair_failed_disk(array, pair, verb, status)
            return
        try:
            await self._do(array, pair, PairControlOut(verb, PairOption.GOOD_P_VOL, expected_epoch=status.epoch))
        except PairCommandFailed as refused:
            if refused.refusal not in (Refusal.INCONSISTENT, Refusal.ROLLED_BACK):
                raise
            await self._take_the_s_vol(array, pair, verb, status)

    async def _take_the_s_vol(self, array: str, pair: str, verb: PairOut, status: PairStatus) -> None:
        """Resync from the S-VOL. Use force if it was rolled back, because the P-VOL is no better."""
        good = PairControlOut(verb, PairOption.GOOD_S_VOL, expected_epoch=status.epoch)
        try:
            await self._do(array, pair, good)
        except PairCommandFailed as refused:
            if refused.refusal is not Refusal.ROLLED_BACK:
                raise
            self._registers.named(pair, status.serial if status.role is PairRole.S_VOL else status.peer_serial)
            await self._do(array, pair, replace(good, options=good.options | PairOption.FORCE), alone=True)

    async def _repair_failed_disk(self, array: str, pair: str, verb: PairOut, status: PairStatus) -> None:
        """Resync after a disk lost writes: try each replica as the source, then force the consistent one."""
        lost = (Refusal.SUSPENDED_BY_ERROR, Refusal.STALE, Refusal.INCONSISTENT)
        good = PairControlOut(verb, PairOption.GOOD_P_VOL, expected_epoch=status.epoch)
        try:
            await self._do(array, pair, good, alone=True)
            return
        except PairCommandFailed as refused:
            if refused.refusal not in lost:
                raise
            complete = PairOption.GOOD_P_VOL if refused.refusal is Refusal.STALE else PairOption.GOOD_S_VOL
        try:
            await self._name(array, pair, verb, status, PairRole.S_VOL)
        except PairCommandFailed as refused:
            if refused.refusal not in lost:
                raise
            if refused.refusal is Refusal.INCONSISTENT:
                complete = PairOption.GOOD_P_VOL
            # That replica lacks only unflushed writes.
            await self._do(array, pair, replace(good, options=complete | PairOption.FORCE), alone=True)

    async def _resync(self, array: str, pair: str, status: PairStatus) -> None:
        if self._habits.stays and not self.calm and status.role is PairRole.S_VOL:
            return
        if self.calm and self._is_settled(pair):
            return
        chance = self._random.random()
        if not self.calm and chance > (self._habits.resync if pair == "quorum0" else self._habits.swap):
            return
        verb = PairOut.RESYNC if status.role is PairRole.P_VOL else PairOut.SWAP_RESYNC
        try:
            await self._do(array, pair, PairControlOut(verb))
        except PairCommandFailed as refused:
            if refused.refusal is not Refusal.BOTH_WRITTEN:
                raise
            good = self._random.choice((PairRole.P_VOL, PairRole.S_VOL))
            await self._name(array, pair, verb, status, good)

    async def _disturb(self, array: str, pair: str, status: PairStatus) -> None:
        random = self._random
        habits = self._habits
        if random.random() < habits.delete:
            await self._do(array, pair, PairControlOut(PairOut.DELETE))
        elif random.random() < self._split_chance(pair, status):
            writable = pair != "quorum0" and random.random() < habits.writable
            read_only = PairOption.NONE if status.epoch % 4 == 0 else PairOption.S_VOL_UNREADABLE
            options = PairOption.S_VOL_WRITABLE if writable else read_only
            await self._do(array, pair, PairControlOut(PairOut.SPLIT, options))

    def _split_chance(self, pair: str, status: PairStatus) -> float:
        """Return the probability of a split. An unowned quorum pair is usually split to arm it (Figure 10)."""
        if pair == "quorum0" and status.owner is None:
            return 0.8
        return self._habits.split * (0.2 if status.state is PairState.COPY else 1.0)
