"""What the two halves of one pair tell each other of themselves, and what either makes of it. [C]"""

import logging

from storage_model.pair.record import PairEpoch, PairRefused
from storage_model.pair.states import PairRole, PairState, Refusal
from storage_model.protocol.hello_frames import AdvertisedPair
from storage_model.protocol.link_frames import PeerStatusFlag, encode_parts, pair_status_frame
from target.pairs.lu_sync import LuSync
from target.pairs.messages import PeerStatus
from target.pairs.reservations import PairReservations
from target.remote_copy.replica import Replica
from target.remote_copy.resync import Resync

log = logging.getLogger("pairvol.pair")


_SUSPENDED_OFFLINE_REASON = "it broke off while the arrays could not reach each other"


class Handshake:
    """``offer`` is what the other array says of its half while the link is up, if it has one for this pair."""

    def __init__(self, replica: Replica, resync: Resync, reservations: PairReservations | None, unit: LuSync) -> None:
        self._replica = replica
        self._resync = resync
        self._reservations = reservations
        self._lu_sync = unit
        self.peer_pair: AdvertisedPair | None = None
        self.reject_reason = ""
        """What keeps the halves of a pair from meeting although both arrays have one: :attr:`volume_mismatch`."""
        self._last_sent = (
            replica.record.committed.epoch,
            replica.state,
            b"",
            True,
            PeerStatusFlag.NONE,
        )  # in the last PAIR_STATUS
        self._peer_superseded_serial = ""  # in the last one of the other array

    def on_link_up(self, offer: AdvertisedPair | None) -> None:
        """The link is up; ``offer`` is what the other array says of its half, if it has one for this pair."""
        replica = self._replica
        self.peer_pair, self.reject_reason = offer, ""
        if offer is None:
            return
        if difference := self.volume_mismatch:
            log.warning("pair %s: its two volumes do not match: %s", replica.identity.name, difference)
            if replica.state is not PairState.SMPL:  # made alike, and changed since
                self.peer_pair, self.reject_reason = None, difference
                return
        self.send_status()

    def on_link_down(self) -> None:
        """The other array is out of reach."""
        self.peer_pair = None
        self._replica.peer.on_disconnected()

    def check_connected(self) -> None:
        """Raises PairRefused while the other half cannot be reached."""
        replica = self._replica
        if replica.is_connected:
            return
        if replica.link.is_up and self.reject_reason:
            raise PairRefused(Refusal.VOLUMES_DIFFER, self.reject_reason)
        raise PairRefused(
            Refusal.NOT_CONFIGURED if replica.link.is_up and self.peer_pair is None else Refusal.PEER_UNREACHABLE
        )

    def check_unreachable(self) -> None:
        """Raises PairRefused where the other array must be asked, and not passed over."""
        if self._replica.link.is_up and (self.peer_pair is not None or self.reject_reason):
            raise PairRefused(Refusal.PEER_REACHABLE)

    @property
    def volume_mismatch(self) -> str:
        """What keeps the two volumes from being paired, while the other array has one; "" if nothing does."""
        replica, offer = self._replica, self.peer_pair
        if offer is None:
            return ""
        volume, identity = replica.volume, replica.identity
        here = _describe_volume(
            volume.size_bytes,
            volume.block_length,
            quorum=identity.is_quorum,
            how=_describe_mode(identity.is_stretched, identity.uses_leases),
        )
        there = _describe_volume(
            offer.size_bytes, offer.block_length, quorum=offer.quorum, how=_describe_mode(offer.stretched, offer.leased)
        )
        return "" if here == there else f"{here} here, {there} at array {replica.identity.peer_serial}"

    def send_status(self) -> None:
        """Tell the other array, if it is there, what is known by now. It waits for the word of every pair of a group.

        The flags of PAIR_STATUS say whether this outdated half has data of its own, and whether the vote is free.
        """
        replica, offer = self._replica, self.peer_pair
        if offer is None:
            return
        decided = replica.record.committed
        table = b"" if self._reservations is None else self._reservations.encode_state()
        free = replica.has_nothing_prepared
        doubts = self._health_flags()
        self._last_sent = decided.epoch, replica.state, table, free, doubts
        flags = (PeerStatusFlag.WRITTEN if replica.has_unmirrored_writes else PeerStatusFlag.NONE) | doubts
        flags |= PeerStatusFlag.NOTHING_PREPARED if free else PeerStatusFlag.NONE
        payload = encode_parts(decided.encode().encode(), self._resync.compress_bitmap(), table)
        replica.link.send(pair_status_frame(offer.ldev, replica.state, flags, payload))

    def _health_flags(self) -> PeerStatusFlag:
        """Tell which halves were turned back, and whose disk has lost writes; NONE if there is no such half."""
        record, identity, flags = self._replica.record, self._replica.identity, PeerStatusFlag.NONE
        if identity.serial in record.rolled_back:
            flags |= PeerStatusFlag.SENDER_ROLLED_BACK
        if identity.peer_serial in record.rolled_back:
            flags |= PeerStatusFlag.RECEIVER_ROLLED_BACK
        if flags and record.was_in_sync:
            flags |= PeerStatusFlag.WAS_IN_SYNC
        if identity.serial in record.disk_failed:
            flags |= PeerStatusFlag.DISK_FAILED
        elif self._replica.disk_health.is_repaired:
            flags |= PeerStatusFlag.DISK_RECOVERED
        if identity.peer_serial in record.disk_failed:
            flags |= PeerStatusFlag.PEER_DISK_FAILED
        return flags

    def stays_rolled_back(self, told: PeerStatus) -> bool:
        """True if what this half is about to adopt was decided without it, and so not about its earlier state."""
        return self._replica.is_rolled_back and told.committed != self._replica.record.prepared

    async def merge_rollback_flags(self, told: PeerStatus, *, stays: bool) -> None:
        """Which halves were turned back both arrays know from here on. With ``half.changing`` held.

        ``stays`` is :meth:`stays_rolled_back` from before what was told was adopted.
        """
        replica, doubts = self._replica, told.rollback_flags
        if stays:
            await replica.save_rolled_back({replica.identity.serial})
        if told.committed.epoch != replica.record.committed.epoch:
            return  # the array with the earlier epoch tells of one that is over
        back = {replica.identity.peer_serial} if PeerStatusFlag.SENDER_ROLLED_BACK in doubts else set()
        if PeerStatusFlag.RECEIVER_ROLLED_BACK in doubts:
            # Nor does this half know whether a copy had come to its end.
            await replica.save_rolled_back({replica.identity.serial}, equal=PeerStatusFlag.WAS_IN_SYNC in doubts)
        await replica.save_rolled_back(back)

    @property
    def needs_resend(self) -> bool:
        """True when something was yet to become durable as the link opened: an epoch, a suspension, a vote that failed
        to, or that a half is not good any more; or when the P-VOL's array has changed the table of reservations alone
        since."""
        epoch, state, table, free, doubts = self._last_sent
        replica = self._replica
        decided = replica.record.committed
        suspended = replica.state is PairState.PSUE and state is not PairState.PSUE
        changed = (
            replica.is_leader
            and self._reservations is not None
            and table not in (b"", self._reservations.encode_state())
        )
        doubted = self._health_flags() & ~doubts
        freed = replica.has_nothing_prepared and not free
        return epoch < decided.epoch or suspended or changed or freed or bool(doubted)

    async def merge_faults(self, told: PeerStatus) -> None:
        """What broke off for one array has for both, and whose half is not good any more."""
        replica = self._replica
        if told.committed.epoch != replica.record.committed.epoch:
            return
        if told.is_repaired:
            await replica.save_repaired(replica.identity.peer_serial)
        # What the other array remembers of this half may be over: it has not heard that yet.
        replicas = (
            (replica.identity.peer_serial, told.sender_lost_writes),
            (replica.identity.serial, told.receiver_lost_writes and not replica.disk_health.is_repaired),
        )
        lost = [serial for serial, is_lost in replicas if is_lost]
        if lost:
            await replica.save_lost_writes(lost)
        if told.state is PairState.PSUE:
            await replica.suspend("the other array says so" if lost else _SUSPENDED_OFFLINE_REASON)
            if told.has_unmirrored_writes and replica.role is PairRole.S_VOL:
                await replica.save_ahead(replica.identity.peer_serial)

    def resolves_swap_doubt(self, told: PeerStatus) -> bool:
        """True if nothing comes any more of a swap that was asked for over an earlier connection."""
        return told.has_nothing_prepared and told.committed == self._replica.record.committed

    def on_connected(self, told: PeerStatus) -> None:
        """This half agrees with what the other array has told: they are connected."""
        self._replica.peer.on_connected(self.peer_pair, told.state)
        self._peer_superseded_serial = told.committed.superseded
        self._lu_sync.on_connected()

    @property
    def may_peer_still_write(self) -> bool:
        """True until a half that was left behind has told that it knows: only then is it known what it has written."""
        return self._replica.record.committed.superseded not in ("", self._peer_superseded_serial)

    def try_reconcile(self, told: PeerStatus) -> bool:
        """False when both arrays went on alone, one or both on an operator's word: nothing is merged, or mirrored.

        Whichever has the higher number: who was promoted at either array serves hosts, and is not demoted behind them.
        """
        replica = self._replica
        mine, decided = replica.record.committed, told.committed
        left_behind = mine.superseded == replica.identity.peer_serial
        has_own_writes = left_behind and decided.epoch <= mine.epoch and told.has_unmirrored_writes
        replica.peer.note_superseded_writes(has_any=has_own_writes)
        both_by_force = left_behind and decided.superseded == replica.identity.serial
        beside = _has_diverged(decided, mine, replica.has_nothing_prepared) or _has_diverged(
            mine, decided, told.has_nothing_prepared
        )
        if not (both_by_force or beside) and (decided.epoch != mine.epoch or decided == mine):
            return True
        replica.peer.on_diverged(decided.epoch)
        log.error(
            "pair %s: split brain: both arrays changed it by force, epoch %d here and %d there. pairctl delete --force"
            " at an array that has the pair ends it at both, the data stay; then create at the array that has the good"
            " data",
            replica.identity.name,
            mine.epoch,
            decided.epoch,
        )
        return False

    async def adopt_reservations(self, told: PeerStatus) -> None:
        """The later table counts at both arrays; waits for nobody else. With ``half.changing`` held."""
        if self._reservations is not None and told.reservations:
            await self._reservations.adopt(told.reservations, told.committed.epoch)


def _has_diverged(later: PairEpoch, forced: PairEpoch, nothing_voted: bool) -> bool:
    """True if ``later`` was made alone, as for an owner, by the array that ``forced`` has left behind: its number says
    nothing. Not so if the array of ``forced`` has voted for something since."""
    alone = later.state is PairState.PSUE and later.p_serial == forced.superseded
    return alone and nothing_voted and later.epoch > forced.epoch


def _describe_volume(size_bytes: int, block_length: int, *, quorum: bool, how: str) -> str:
    return f"{size_bytes} bytes in blocks of {block_length}{', for a quorum' if quorum else ''}{how}"


def _describe_mode(stretched: bool, leased: bool) -> str:
    return ", stretched, read by leases" if leased else ", stretched" if stretched else ""
