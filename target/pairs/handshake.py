"""The handshake of one pair: sends the local PAIR_STATUS and merges the peer's into the pair record. [C]

``Reconnection`` runs these steps for all pairs of a group. The replica counts as connected only after the last step.
"""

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
    """One pair's handshake state. ``peer_pair`` is the peer's advertisement; None if absent or rejected."""

    def __init__(self, replica: Replica, resync: Resync, reservations: PairReservations | None, unit: LuSync) -> None:
        self._replica = replica
        self._resync = resync
        self._reservations = reservations
        self._lu_sync = unit
        self.peer_pair: AdvertisedPair | None = None
        self.reject_reason = ""
        """The :attr:`volume_mismatch` that keeps an existing pair from connecting; empty if there is none."""
        self._last_sent = (
            replica.record.committed.epoch,
            replica.state,
            b"",
            True,
            PeerStatusFlag.NONE,
        )
        """Epoch, state, reservation state, nothing-prepared flag and health flags of the last PAIR_STATUS sent."""
        self._peer_superseded_serial = ""  # from the peer's last PAIR_STATUS

    def on_link_up(self, offer: AdvertisedPair | None) -> None:
        """Check the peer's advertised pair (None if it has none), and send the local status unless it is rejected."""
        replica = self._replica
        self.peer_pair, self.reject_reason = offer, ""
        if offer is None:
            return
        if difference := self.volume_mismatch:
            log.warning("pair %s: its two volumes do not match: %s", replica.identity.name, difference)
            if replica.state is not PairState.SMPL:  # the volumes matched when the pair was created
                self.peer_pair, self.reject_reason = None, difference
                return
        self.send_status()

    def on_link_down(self) -> None:
        """Mark the pair as disconnected."""
        self.peer_pair = None
        self._replica.peer.on_disconnected()

    def check_connected(self) -> None:
        """Raise PairRefused, with the most specific reason, unless the pair is connected."""
        replica = self._replica
        if replica.is_connected:
            return
        if replica.link.is_up and self.reject_reason:
            raise PairRefused(Refusal.VOLUMES_DIFFER, self.reject_reason)
        raise PairRefused(
            Refusal.NOT_CONFIGURED if replica.link.is_up and self.peer_pair is None else Refusal.PEER_UNREACHABLE
        )

    def check_unreachable(self) -> None:
        """Raise PairRefused if the link is up and the peer has this pair, which rules out a forced takeover."""
        if self._replica.link.is_up and (self.peer_pair is not None or self.reject_reason):
            raise PairRefused(Refusal.PEER_REACHABLE)

    @property
    def volume_mismatch(self) -> str:
        """A description of how the peer's volume differs in size, block length or mode; empty if it does not."""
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
        """Send PAIR_STATUS: the committed epoch, state, flags, dirty bitmap and reservation state.

        Does nothing unless the peer has advertised the pair. The peer acts only once it has the status of every pair of
        the group.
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
        """Return the flags that report rolled-back replicas and failed or recovered disks."""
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
        """Return True if this replica is rolled back and had not prepared the peer's committed epoch.

        Such an epoch was committed without knowledge of the rollback, so adopting it must not clear the flag.
        """
        return self._replica.is_rolled_back and told.committed != self._replica.record.prepared

    async def merge_rollback_flags(self, told: PeerStatus, *, stays: bool) -> None:
        """Durably merge the peer's view of which replicas were rolled back. The caller holds ``change_lock``.

        ``stays`` is the result of :meth:`stays_rolled_back` before the peer's epoch was adopted.
        """
        replica, doubts = self._replica, told.rollback_flags
        if stays:
            await replica.save_rolled_back({replica.identity.serial})
        if told.committed.epoch != replica.record.committed.epoch:
            return  # the peer's flags belong to a past epoch
        back = {replica.identity.peer_serial} if PeerStatusFlag.SENDER_ROLLED_BACK in doubts else set()
        if PeerStatusFlag.RECEIVER_ROLLED_BACK in doubts:
            # A rolled-back replica cannot know whether the last copy finished, so take that from the peer too.
            await replica.save_rolled_back({replica.identity.serial}, equal=PeerStatusFlag.WAS_IN_SYNC in doubts)
        await replica.save_rolled_back(back)

    @property
    def needs_resend(self) -> bool:
        """True if the local status has changed since it was last sent, in a way that the peer must learn.

        Such changes are a later epoch, a suspension, a new health flag, the end of a prepared epoch and, at the leader,
        a different reservation state.
        """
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
        """Adopt the peer's suspension, disk-failed flags and unmirrored writes, if the epochs match."""
        replica = self._replica
        if told.committed.epoch != replica.record.committed.epoch:
            return
        if told.is_repaired:
            await replica.save_repaired(replica.identity.peer_serial)
        # Ignore the peer's disk-failed flag for this replica if the disk has been repaired since.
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
        """Return True if a swap that was requested over an earlier connection can no longer commit."""
        return told.has_nothing_prepared and told.committed == self._replica.record.committed

    def on_connected(self, told: PeerStatus) -> None:
        """Mark the pair as connected, once the peer's status has been merged."""
        self._replica.peer.on_connected(self.peer_pair, told.state)
        self._peer_superseded_serial = told.committed.superseded
        self._lu_sync.on_connected()

    @property
    def may_peer_still_write(self) -> bool:
        """True until a superseded peer has reported the takeover epoch; only then are all its writes known."""
        return self._replica.record.committed.superseded not in ("", self._peer_superseded_serial)

    def try_reconcile(self, told: PeerStatus) -> bool:
        """Return False on a split brain, in which both arrays committed epochs without each other.

        The pair then stays disconnected and nothing is merged. The higher epoch does not win, because each array may be
        serving hosts and must not be demoted without an operator.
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
        """Merge the peer's reservation state. The caller holds ``change_lock``; this never waits for the peer."""
        if self._reservations is not None and told.reservations:
            await self._reservations.adopt(told.reservations, told.committed.epoch)


def _has_diverged(later: PairEpoch, forced: PairEpoch, nothing_voted: bool) -> bool:
    """Return True if the array that ``forced`` superseded went on to commit ``later`` alone.

    That happens, for example, when it grants ownership of a quorum volume. The higher number of ``later`` then does not
    make it a successor. If the array that committed ``forced`` has since prepared an epoch, ``later`` may be that
    epoch, and the result is False.
    """
    alone = later.state is PairState.PSUE and later.p_serial == forced.superseded
    return alone and nothing_voted and later.epoch > forced.epoch


def _describe_volume(size_bytes: int, block_length: int, *, quorum: bool, how: str) -> str:
    return f"{size_bytes} bytes in blocks of {block_length}{', for a quorum' if quorum else ''}{how}"


def _describe_mode(stretched: bool, leased: bool) -> str:
    return ", stretched, read by leases" if leased else ", stretched" if stretched else ""
