"""What the two halves of one pair tell each other of themselves, and what either makes of it. [C]"""

import logging

from storage_model.pair import PairEpoch, PairRefused
from storage_model.pair_state import PairRole, PairState, Refusal
from storage_model.protocol.copy_frames import Frame, FrameType, ToldFlag, encode_parts
from storage_model.protocol.hello_frames import PairOffer
from target.pairs.messages import PairTold
from target.pairs.reservations import PairReservations
from target.pairs.unit_exchange import UnitExchange
from target.remote_copy.half import PairHalf, PairIdentity
from target.remote_copy.resync import Resync

log = logging.getLogger("pairvol.pair")


_BROKE_OFF = "it broke off while the arrays could not reach each other"


class PairMeeting:
    """``offer`` is what the other array says of its half while the link is up, if it has one for this pair."""

    def __init__(
        self, half: PairHalf, resync: Resync, reservations: PairReservations | None, unit: UnitExchange
    ) -> None:
        self._half = half
        self._resync = resync
        self._reservations = reservations
        self._unit = unit
        self.offer: PairOffer | None = None
        self.apart = ""
        """What keeps the halves of a pair from meeting although both arrays have one: :attr:`difference`."""
        self._told = half.record.decided.epoch, half.state, b"", True, ToldFlag.NONE  # in the last PAIR_STATUS
        self._outdated_there = ""  # in the last one of the other array

    def link_opened(self, offer: PairOffer | None) -> None:
        """The link is up; ``offer`` is what the other array says of its half, if it has one for this pair."""
        half = self._half
        self.offer, self.apart = offer, ""
        if offer is None:
            return
        if difference := self.difference:
            log.warning("pair %s: its two volumes do not match: %s", half.identity.name, difference)
            if half.state is not PairState.SMPL:  # made alike, and changed since
                self.offer, self.apart = None, difference
                return
        self.tell()

    def link_lost(self) -> None:
        """The other array is out of reach."""
        self.offer = self._half.peer = None

    def check_connected(self) -> None:
        """Raises PairRefused while the other half cannot be reached."""
        half = self._half
        if half.connected:
            return
        if half.link.up and self.apart:
            raise PairRefused(Refusal.VOLUMES_DIFFER, self.apart)
        raise PairRefused(Refusal.NOT_CONFIGURED if half.link.up and self.offer is None else Refusal.PEER_UNREACHABLE)

    def check_unreachable(self) -> None:
        """Raises PairRefused where the other array must be asked, and not passed over."""
        if self._half.link.up and (self.offer is not None or self.apart):
            raise PairRefused(Refusal.PEER_REACHABLE)

    @property
    def difference(self) -> str:
        """What keeps the two volumes from being paired, while the other array has one; "" if nothing does."""
        half, offer = self._half, self.offer
        if offer is None:
            return ""
        volume, identity = half.volume, half.identity
        here = _kind(volume.size_bytes, volume.block_length, quorum=identity.quorum, how=_how(identity))
        there = _kind(offer.size_bytes, offer.block_length, quorum=offer.quorum, how=_how(offer))
        return "" if here == there else f"{here} here, {there} at array {half.identity.peer_serial}"

    def tell(self) -> None:
        """Tell the other array, if it is there, what is known by now. It waits for the word of every pair of a group.

        The flags of PAIR_STATUS say whether this outdated half has data of its own, and whether the vote is free.
        """
        half, offer = self._half, self.offer
        if offer is None:
            return
        decided = half.record.decided
        table = b"" if self._reservations is None else self._reservations.told()
        free = half.vote_is_free
        doubts = self._doubts()
        self._told = decided.epoch, half.state, table, free, doubts
        flags = (ToldFlag.WRITTEN if half.wrote_alone else ToldFlag.NONE) | doubts
        flags |= ToldFlag.VOTE_IS_FREE if free else ToldFlag.NONE
        payload = encode_parts(decided.encode().encode(), self._resync.packed_marks(), table)
        half.link.send(Frame(FrameType.PAIR_STATUS, offer.ldev, length_bytes=half.state, flags=flags, payload=payload))

    def _doubts(self) -> ToldFlag:
        """Tell which halves were turned back, and whose disk has lost writes; NONE if there is no such half."""
        record, identity, flags = self._half.record, self._half.identity, ToldFlag.NONE
        if identity.serial in record.turned_back:
            flags |= ToldFlag.SENDER_TURNED_BACK
        if identity.peer_serial in record.turned_back:
            flags |= ToldFlag.RECEIVER_TURNED_BACK
        if flags and record.equal:
            flags |= ToldFlag.EQUAL
        if identity.serial in record.lost:
            flags |= ToldFlag.LOST
        elif self._half.healed:
            flags |= ToldFlag.HEALED
        if identity.peer_serial in record.lost:
            flags |= ToldFlag.PEER_LOST
        return flags

    def stays_turned_back(self, told: PairTold) -> bool:
        """True if what this half is about to adopt was decided without it, and so not about its earlier state."""
        return self._half.turned_back and told.decided != self._half.record.accepted

    async def share_doubts(self, told: PairTold, *, stays: bool) -> None:
        """Which halves were turned back both arrays know from here on. With ``half.changing`` held.

        ``stays`` is :meth:`stays_turned_back` from before what was told was adopted.
        """
        half, doubts = self._half, told.doubts
        if stays:
            await half.save_turned_back({half.identity.serial})
        if told.decided.epoch != half.record.decided.epoch:
            return  # the array with the earlier epoch tells of one that is over
        back = {half.identity.peer_serial} if ToldFlag.SENDER_TURNED_BACK in doubts else set()
        if ToldFlag.RECEIVER_TURNED_BACK in doubts:
            # Nor does this half know whether a copy had come to its end.
            await half.save_turned_back({half.identity.serial}, equal=ToldFlag.EQUAL in doubts)
        await half.save_turned_back(back)

    @property
    def told_the_past(self) -> bool:
        """True when something was yet to become durable as the link opened: an epoch, a suspension, a vote that failed
        to, or that a half is not good any more; or when the P-VOL's array has changed the table of reservations alone
        since."""
        epoch, state, table, free, doubts = self._told
        half = self._half
        decided = half.record.decided
        suspended = half.state is PairState.PSUE and state is not PairState.PSUE
        changed = half.leads and self._reservations is not None and table not in (b"", self._reservations.told())
        doubted = self._doubts() & ~doubts
        freed = half.vote_is_free and not free
        return epoch < decided.epoch or suspended or changed or freed or bool(doubted)

    async def suspend_alike(self, told: PairTold) -> None:
        """What broke off for one array has for both, and whose half is not good any more."""
        half = self._half
        if told.decided.epoch != half.record.decided.epoch:
            return
        if told.healed:
            await half.save_healed(half.identity.peer_serial)
        # What the other array remembers of this half may be over: it has not heard that yet.
        halves = (half.identity.peer_serial, told.lost), (half.identity.serial, told.peer_lost and not half.healed)
        lost = [serial for serial, is_lost in halves if is_lost]
        if lost:
            await half.save_lost(lost)
        if told.state is PairState.PSUE:
            await half.suspend("the other array says so" if lost else _BROKE_OFF)
            if told.written and half.role is PairRole.S_VOL:
                await half.save_ahead(half.identity.peer_serial)

    def ends_swap_doubt(self, told: PairTold) -> bool:
        """True if nothing comes any more of a swap that was asked for over an earlier connection."""
        return told.vote_is_free and told.decided == self._half.record.decided

    def met(self, told: PairTold) -> None:
        """This half agrees with what the other array has told: they are connected."""
        self._half.peer_suspended = told.state in (PairState.PSUS, PairState.PSUE)
        self._half.peer, self._outdated_there = self.offer, told.decided.outdated
        self._unit.met()

    @property
    def other_may_write(self) -> bool:
        """True until a half that was left behind has told that it knows: only then is it known what it has written."""
        return self._half.record.decided.outdated not in ("", self._outdated_there)

    def reconcilable(self, told: PairTold) -> bool:
        """False when both arrays went on alone, one or both on an operator's word: nothing is merged, or mirrored.

        Whichever has the higher number: who was promoted at either array serves hosts, and is not demoted behind them.
        """
        half = self._half
        mine, decided = half.record.decided, told.decided
        left_behind = mine.outdated == half.identity.peer_serial
        half.split_brain = left_behind and decided.epoch <= mine.epoch and told.written
        both_by_force = left_behind and decided.outdated == half.identity.serial
        beside = _went_on(decided, mine, half.vote_is_free) or _went_on(mine, decided, told.vote_is_free)
        if not (both_by_force or beside) and (decided.epoch != mine.epoch or decided == mine):
            return True
        half.split_brain, half.peer = True, None  # they may have met, before this was durable here and told
        half.heard_apart = max(half.heard_apart, decided.epoch)
        log.error(
            "pair %s: split brain: both arrays changed it by force, epoch %d here and %d there. pairctl delete --force"
            " at an array that has the pair ends it at both, the data stay; then create at the array that has the good"
            " data",
            half.identity.name,
            mine.epoch,
            decided.epoch,
        )
        return False

    async def adopt_reservations(self, told: PairTold) -> None:
        """The later table counts at both arrays; waits for nobody else. With ``half.changing`` held."""
        if self._reservations is not None and told.reservations:
            await self._reservations.adopt(told.reservations, told.decided.epoch)


def _went_on(later: PairEpoch, forced: PairEpoch, nothing_voted: bool) -> bool:
    """True if ``later`` was made alone, as for an owner, by the array that ``forced`` has left behind: its number says
    nothing. Not so if the array of ``forced`` has voted for something since."""
    alone = later.state is PairState.PSUE and later.p_serial == forced.outdated
    return alone and nothing_voted and later.epoch > forced.epoch


def _kind(size_bytes: int, block_length: int, *, quorum: bool, how: str) -> str:
    return f"{size_bytes} bytes in blocks of {block_length}{', for a quorum' if quorum else ''}{how}"


def _how(half: PairIdentity | PairOffer) -> str:
    return ", stretched, read by leases" if half.leased else ", stretched" if half.stretched else ""
