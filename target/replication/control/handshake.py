"""The handshake of one pair: sends the local PAIR_STATUS and merges the peer's into the pair record. [C]

``Reconnection`` runs these steps for all pairs of a group. The replica counts as connected only after the last step.
"""

import json
import logging
from dataclasses import replace

from storage_model.formats import encode_json
from storage_model.pair.change_log import LateCause
from storage_model.pair.precedence import compute_precedence
from storage_model.pair.record import MIRRORED_STATES, SUSPENDED_STATES, PairEpoch, PairRefused, Restart
from storage_model.pair.states import PairRole, PairState, Refusal
from storage_model.protocol.hello_frames import AdvertisedPair
from storage_model.protocol.link_frames import Frame, FrameType, PeerStatusFlag, encode_parts, pair_status_frame
from storage_model.protocol.unit_frames import AttachmentReport
from target.replication.control.lu_sync import LuSync
from target.replication.control.messages import PeerStatus, StatusExtras
from target.replication.control.reservations import PairReservations
from target.replication.data_path.copy_report import share_mismatches
from target.replication.replica import divergence, failover_state, quorum_state, record_changes
from target.replication.replica.replica import Replica
from target.replication.resync.resync import Resync

log = logging.getLogger("pairvol.pair")


class Handshake:
    """The exchange of one pair's status with the peer after the link comes up.

    ``peer_pair`` is the peer's description of its volume. It is None if the peer lacks the pair or was rejected.
    """

    def __init__(self, replica: Replica, resync: Resync, reservations: PairReservations, unit: LuSync) -> None:
        self._replica = replica
        self._resync = resync
        self._reservations = reservations
        self._lu_sync = unit
        self.peer_pair: AdvertisedPair | None = None
        self.reject_reason = ""
        """How the peer's volume differs from the local one, if that keeps an existing pair from connecting; else ""."""
        self._last_sent = (
            replica.record.committed.epoch,
            replica.state,
            b"",
            True,
            PeerStatusFlag.NONE,
        )
        """A summary of the last PAIR_STATUS frame sent, used to detect that the peer needs a new one.

        It holds the epoch number, pair state, reservation state, whether no change was prepared, and the health flags.
        """
        self._sent_grown_bytes = 0
        self._peer_epoch = PairEpoch()  # from the peer's last PAIR_STATUS
        self.has_confirmed_epoch = False
        """True if the peer's last PAIR_STATUS had the local committed epoch, and no other epoch was being saved."""

    def is_counterpart(self, advertised: AdvertisedPair | None) -> bool:
        """Return True if the peer's pair of the same name may connect to this one.

        Only an unpaired volume needs the same group at the peer. The group of an existing pair is in its epoch.
        """
        if advertised is None:
            return False
        is_paired = self._replica.record.settings is not None
        return is_paired or self._replica.identity.group in (advertised.group, advertised.present_group)

    @property
    def may_differ_in_group(self) -> bool:
        """True if the arrays have the pair in different consistency groups, or may have before the next frame."""
        replica = self._replica
        peer = self.peer_pair
        groups = {each.group for each in (replica.settings, replica.record.prepared_settings) if each is not None}
        if peer is None:
            return False

        groups.add(peer.present_group)
        return peer.active_active != replica.identity.is_active_active or groups != {replica.group.name}

    def on_link_up(self, advertised: AdvertisedPair | None) -> None:
        """Begin the handshake: check that the peer's volume matches the local one.

        ``advertised`` describes the peer's volume. The pair cannot connect if it is None, because the peer lacks the
        pair, or if the volumes of an existing pair no longer match.
        """
        replica = self._replica
        self.peer_pair = advertised
        self.reject_reason = ""
        if advertised is None:
            return

        if difference := self.volume_mismatch:
            log.warning("pair %s: %s", replica.identity.name, self.problem)
            if replica.state is not PairState.SMPL:  # the volumes matched when the pair was created
                self.peer_pair = None
                self.reject_reason = difference

    def on_advertised(self, advertised: AdvertisedPair) -> None:
        """Take the size and settings of the peer's volume from a new description, without repeating the handshake."""
        if self.peer_pair is not None:
            self.peer_pair = replace(
                self.peer_pair,
                size_bytes=advertised.size_bytes,
                group=advertised.group,
                old_group=advertised.old_group,
                fence=advertised.fence,
                leased=advertised.leased,
                auto_failover=advertised.auto_failover,
                write_cache=advertised.write_cache,
            )

    def on_link_down(self) -> None:
        """Mark the pair as disconnected."""
        self.peer_pair = None
        self._replica.peer.on_disconnected()
        self._lu_sync.on_disconnected()

    def continue_from(self, before: Handshake) -> None:
        """Move the connection from the predecessor ``before`` to this replica, without a new handshake."""
        peer = before._replica.peer
        self.peer_pair = before.peer_pair
        self._peer_epoch = before._peer_epoch
        self.has_confirmed_epoch = before.has_confirmed_epoch
        self._replica.peer.on_connected(peer.pair, PairState.PSUE if peer.is_suspended else PairState.PAIR)
        before.on_link_down()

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
        """The first configuration key in which the peer's volume differs, with both values; empty if there is none.

        Only a new pair needs equal sizes and settings. Afterwards its epoch has both, and a volume may be larger.
        """
        replica = self._replica
        peer = self.peer_pair
        if peer is None:
            return ""

        volume = replica.volume
        identity = replica.identity
        physical = identity.physical_block_length or volume.block_length
        # An existing pair only needs the peer's volume to have at least the required size. For a new pair, required is
        # 0, and the actual sizes are compared.
        required = replica.record.required_bytes
        local_size = required or volume.size_bytes
        peer_size = min(required, peer.size_bytes) if required else peer.size_bytes

        compared: list[tuple[str, object, object]] = [
            ("size", local_size, peer_size),
            ("block", volume.block_length, peer.block_length),
            ("physical", physical, peer.physical or peer.block_length),
            ("provisioning", "thin" if identity.is_thin else "full", "thin" if peer.is_thin else "full"),
            ("quorum", identity.is_quorum, peer.quorum),
            ("active_active", identity.is_active_active, peer.active_active),
        ]
        if replica.record.settings is None:  # a new pair
            compared += [
                ("auto_failover", identity.has_auto_failover, peer.auto_failover),
                ("reads", "lease" if identity.uses_leases else "confirmed", "lease" if peer.leased else "confirmed"),
            ]

        for key, local, remote in compared:
            if local != remote:
                return f"{key} = {json.dumps(local)} here, {json.dumps(remote)} at {identity.peer_name}"
        return ""

    @property
    def difference(self) -> str:
        """Like :attr:`volume_mismatch`, but also for an existing pair that the handshake has rejected."""
        return self.volume_mismatch or (self.reject_reason if self._replica.link.is_up else "")

    @property
    def problem(self) -> str:
        """A message for the operator if the peer's volume differs from the local one; otherwise empty."""
        difference = self.difference
        fix = "they cannot be mirrored until both arrays are configured with the same value"
        return difference and f"local and peer volumes do not match: {difference}; {fix}"

    def send_status(self, statuses_left: int) -> None:
        """Send PAIR_STATUS: the committed epoch, state, flags, dirty bitmap and reservation state.

        Does nothing unless the peer has advertised the pair. The peer acts only once it has the whole batch, of which
        ``statuses_left`` frames are yet to be sent.
        """
        replica = self._replica
        advertised = self.peer_pair
        if advertised is None:
            return

        committed = replica.record.committed
        reservation_state = self._reservations.encode_state()
        nothing_prepared = replica.has_nothing_prepared
        health_flags = self._health_flags()
        self._last_sent = committed.epoch, replica.state, reservation_state, nothing_prepared, health_flags

        flags = health_flags
        if divergence.has_unmirrored_writes(replica):
            flags |= PeerStatusFlag.WRITTEN
        if nothing_prepared:
            flags |= PeerStatusFlag.NOTHING_PREPARED

        payload = encode_parts(encode_json(committed), self._resync.compress_bitmap(), reservation_state)
        # A growth that is being saved is included, so that the peer never connects with the old size.
        self._sent_grown_bytes = (replica.saving.last_record or replica.record).grown_bytes
        extras = StatusExtras(self._sent_grown_bytes, failover_state.get_precedence(replica).forced_at)
        if extras != StatusExtras():
            payload += encode_parts(encode_json(extras))

        self.send_attachments(replica.unit.list_attachments())  # first, because the peer may adopt a WWID
        replica.link.send(pair_status_frame(advertised.ldev, replica.state, flags, payload, statuses_left))

    def send_attachments(self, wwids: dict[str, str]) -> None:
        """Send ATTACHMENTS, so that the peer rejects these hosts too after a change of the WWID, even when alone."""
        replica = self._replica
        if wwids and self.peer_pair is not None and replica.role is not PairRole.SMPL:
            payload = AttachmentReport(wwids).encode()
            replica.link.send(Frame(FrameType.ATTACHMENTS, self.peer_pair.ldev, payload=payload))

    def _health_flags(self) -> PeerStatusFlag:
        """Return the flags that report quarantined replicas, failed or recovered disks, and mismatches."""
        record = self._replica.record
        identity = self._replica.identity
        flags = PeerStatusFlag.NONE

        if identity.serial in record.quarantined:
            flags |= PeerStatusFlag.SENDER_QUARANTINED
        if identity.peer_serial in record.quarantined:
            flags |= PeerStatusFlag.RECEIVER_QUARANTINED
            if self._replica.role is PairRole.S_VOL and record.is_known_stale(identity.serial):
                flags |= PeerStatusFlag.RECEIVER_WRITTEN
        # A quarantined replica cannot know whether the last copy finished.
        if flags and record.was_in_sync:
            flags |= PeerStatusFlag.WAS_IN_SYNC

        if identity.serial in record.disk_failed:
            flags |= PeerStatusFlag.DISK_FAILED
        elif self._replica.disk_health.is_repaired:
            flags |= PeerStatusFlag.DISK_RECOVERED
        if identity.peer_serial in record.disk_failed:
            flags |= PeerStatusFlag.PEER_DISK_FAILED

        # The peer takes these into account before it starts a resync.
        if divergence.has_dirty_mismatch(self._replica) and record.state in SUSPENDED_STATES:
            flags |= PeerStatusFlag.DIRTY_MISMATCH
        if record.has_unshared_wwid:
            flags |= PeerStatusFlag.UNSHARED_WWID
        if record.restart is Restart.LOST_POWER:
            flags |= PeerStatusFlag.LOST_POWER
        return flags

    def stays_quarantined(self, status: PeerStatus) -> bool:
        """Return True if this replica must remain marked as quarantined after it adopts the peer's committed epoch.

        Adopting an epoch can clear that mark. This is correct only if this array had itself prepared the epoch. Any
        other epoch was committed without knowledge of the rollback.
        """
        return self._replica.is_quarantined and status.committed != self._replica.record.prepared

    async def merge_quarantine_flags(self, status: PeerStatus) -> None:
        """Durably record which replicas the peer reports as quarantined.

        A quarantined replica may lack any region, as after a rollback, and so serves no host. In the flags, RECEIVER is
        this array and SENDER is the peer. The caller holds ``change_lock``.
        """
        replica = self._replica
        flags = status.quarantine_flags
        if status.committed.epoch != replica.record.committed.epoch:
            return  # the peer's flags belong to a past epoch

        # This replica was rolled back, so it cannot know whether the last copy finished. Take that from the peer too.
        if PeerStatusFlag.RECEIVER_QUARANTINED in flags:
            was_in_sync = PeerStatusFlag.WAS_IN_SYNC in flags
            await record_changes.save_state_rollback(replica, equal=was_in_sync)

        # It may also have forgotten that it had acknowledged writes which the peer lacks. Record that again, so that
        # the resync assigns a new WWID.
        if PeerStatusFlag.RECEIVER_WRITTEN in flags and replica.is_quarantined:
            await record_changes.save_ahead(replica, replica.identity.serial)

        if PeerStatusFlag.SENDER_QUARANTINED in flags:
            await record_changes.save_quarantined(replica, {replica.identity.peer_serial})

        # An epoch adopted from the peer may say that the pair is mirroring, although this replica lacks the data.
        if replica.is_quarantined and replica.state in MIRRORED_STATES:
            await replica.group.suspend(replica, "this replica was rolled back")

    @property
    def needs_resend(self) -> bool:
        """True if the local status has changed since it was last sent, in a way that the peer must learn.

        Such changes are a later epoch, a suspension, a new health flag, the end of a prepared epoch, a growth without
        an epoch and, at the leader, a different reservation state.
        """
        epoch, state, reservation_state, nothing_prepared, health_flags = self._last_sent
        replica = self._replica
        committed = replica.record.committed

        suspended = replica.state is PairState.PSUE and state is not PairState.PSUE
        changed = replica.is_leader and reservation_state not in (b"", self._reservations.encode_state())
        new_flags = self._health_flags() & ~health_flags
        was_resolved = replica.has_nothing_prepared and not nothing_prepared
        has_grown = replica.record.grown_bytes > self._sent_grown_bytes
        return epoch < committed.epoch or suspended or changed or was_resolved or has_grown or bool(new_flags)

    async def merge_faults(self, status: PeerStatus) -> None:
        """Copy the faults in the peer's status into the local pair record, if both arrays are in the same epoch.

        The peer may have suspended the pair, seen a disk lose writes, or acknowledged writes that it did not mirror.
        """
        replica = self._replica
        if status.committed.epoch != replica.record.committed.epoch:
            return

        if status.is_repaired:
            await record_changes.save_repaired(replica, replica.identity.peer_serial)
        # Ignore the peer's disk-failed flag for this replica if the disk has been repaired since.
        loss_reports = (
            (replica.identity.peer_serial, status.sender_lost_writes),
            (replica.identity.serial, status.receiver_lost_writes and not replica.disk_health.is_repaired),
        )
        lost = [serial for serial, is_lost in loss_reports if is_lost]
        # Ignore lost writes that were reported in COPY: the copy may have ended since, and repaired them. If the loss
        # is a new one, the peer reports it again in PSUE.
        if lost and status.state is not PairState.COPY:
            await record_changes.save_lost_writes(replica, lost)

        if status.state is PairState.PSUE:
            if lost:
                await replica.group.suspend(replica, f"{replica.sites.peer} reports a disk that has lost writes")
            else:
                cause = LateCause(f"{replica.sites.peer} has suspended the pair")
                await replica.group.suspend(replica, cause)

        is_suspended = status.state in (PairState.PSUS, PairState.PSUE)
        if is_suspended and status.has_unmirrored_writes and replica.role is PairRole.S_VOL:
            await record_changes.save_ahead(replica, replica.identity.peer_serial)

    async def merge_size(self, status: PeerStatus) -> bool:
        """Take the size to which the peer has enlarged the pair alone. Return True if both arrays have the same size.

        Otherwise the pair stays disconnected, so that no host reaches the larger replica through the smaller one. The
        caller holds ``change_lock``.
        """
        replica = self._replica
        peer = self.peer_pair
        if peer is None:
            return True

        self.reject_reason = ""
        # grown_bytes is 0 unless an array has enlarged the suspended pair alone.
        size_bytes = max(replica.record.grown_bytes, status.grown_bytes)
        if not size_bytes or replica.state not in SUSPENDED_STATES:
            return True

        if min(replica.volume.size_bytes, peer.size_bytes) < size_bytes:
            self.reject_reason = f"size = {replica.volume.size_bytes} here, {peer.size_bytes} at {replica.sites.peer}"
            log.warning("pair %s: %s; it connects once both have grown", replica.identity.name, self.reject_reason)
        else:
            await record_changes.save_grown(replica, size_bytes)

        # Even if the peer's volume is large enough, its pair record may not have the new size yet.
        is_peer_smaller = max(status.committed.size_bytes, status.grown_bytes) < size_bytes
        if self.reject_reason or is_peer_smaller:
            replica.peer.on_disconnected()
            return False
        return True

    def resolves_swap_doubt(self, status: PeerStatus) -> bool:
        """Return True if the peer's status shows that a swap requested before the link loss can no longer commit."""
        return status.has_nothing_prepared and status.committed == self._replica.record.committed

    def on_connected(self, status: PeerStatus) -> None:
        """Mark the pair as connected, once the peer's status has been merged."""
        self._replica.peer.note_objections(status.objections)
        self._replica.peer.on_connected(self.peer_pair, status.state)
        self._peer_epoch = status.committed
        self.has_confirmed_epoch = status.has_nothing_prepared and status.committed == self._replica.record.committed
        self._lu_sync.on_connected()
        share_mismatches(self._replica)

    @property
    def has_peer_caught_up(self) -> bool:
        """True if the pair is connected, and the peer has adopted the epoch that marks its replica as empty, if any."""
        committed = self._replica.record.committed
        return self._replica.is_connected and (not committed.empty_at or self._peer_epoch == committed)

    @property
    def may_peer_still_write(self) -> bool:
        """True after a takeover, until the peer reports that it has learned of the takeover.

        Until then the replica that was replaced may still accept host writes, so an automatic resync could discard
        some.
        """
        return self._replica.record.committed.superseded not in ("", self._peer_epoch.superseded)

    def renumber_takeover(self, status: PeerStatus) -> PairEpoch | None:
        """Return this array's takeover with a higher epoch number, if the superseded peer cannot adopt it otherwise.

        The peer has then committed claims of its quorum disk alone. Their number must not decide whether the disk can
        be resynced with the rest of its group.
        """
        replica = self._replica
        takeover = replica.record.basis
        if not (quorum_state.can_arbitrate_alone(replica) and _has_outrun(status.committed, takeover)):
            return None
        return replace(takeover, epoch=status.committed.epoch + 1, group="")

    def try_reconcile(self, status: PeerStatus) -> bool:
        """Return True if the peer's status can be merged with the local pair record, and False on a split brain.

        In a split brain, both arrays have committed pair changes without each other. The pair then stays disconnected.
        The higher epoch does not win, because each replica may have writes that only an operator may discard.
        """
        replica = self._replica
        local_epoch = replica.record.committed
        peer_epoch = status.committed
        replica.peer.note_forced(status.forced_at)

        # An array is superseded if the other one has taken over from it.
        peer_is_superseded = local_epoch.superseded == replica.identity.peer_serial
        peer_has_own_writes = (
            peer_is_superseded and peer_epoch.epoch <= local_epoch.epoch and status.has_unmirrored_writes
        )
        replica.peer.note_superseded_writes(has_any=peer_has_own_writes)

        # There are three kinds of split brain: both arrays took over; one took over while the other kept committing; or
        # one epoch number has two values, which is harmless only if both are deletes.
        both_superseded = peer_is_superseded and peer_epoch.superseded == replica.identity.serial
        has_peer_diverged = _has_diverged(peer_epoch, local_epoch, replica.has_nothing_prepared)
        has_local_diverged = _has_diverged(local_epoch, peer_epoch, status.has_nothing_prepared)
        both_deleted = local_epoch.state is peer_epoch.state is PairState.SMPL
        has_two_values = peer_epoch.epoch == local_epoch.epoch and peer_epoch != local_epoch and not both_deleted
        if not (both_superseded or has_peer_diverged or has_local_diverged or has_two_values):
            return True

        replica.peer.on_diverged(peer_epoch.epoch)
        # For an active/passive quorum disk, this array's epochs may merely have reached the number of the peer's
        # takeover. The peer then gives its takeover a higher number, or else logs the split brain itself.
        if replica.identity.is_won_by_claim and _has_outrun(local_epoch, peer_epoch):
            return False
        log.error(
            "pair %s: split brain: both arrays changed the pair independently (local epoch %d, peer epoch %d);"
            " replication is stopped. Run pairvol cci pairsplit -S --force at an array that has the pair"
            " (the data is kept, the"
            " reservations are not), then pairvol cci paircreate --overwrite at the array with the good data",
            replica.identity.name,
            local_epoch.epoch,
            peer_epoch.epoch,
        )
        return False

    async def yield_if_outranked(self, status: PeerStatus) -> None:
        """In a split brain, stop serving hosts if the peer serves them too, and has precedence.

        An unpaired volume cannot yield, so it always has precedence. The caller holds ``change_lock``.
        """
        replica = self._replica
        peer_serial = replica.identity.peer_serial
        peer_epoch = status.committed
        if PeerStatusFlag.SENDER_QUARANTINED in status.quarantine_flags:
            return  # a quarantined peer serves no host

        if peer_epoch.state is PairState.SMPL:
            # The peer has deleted the pair. It serves the same disk only if it has kept the pair's WWID.
            is_outranked = peer_epoch.wwid_holder == peer_serial
        else:
            peer_precedence = compute_precedence(peer_epoch, status.forced_at, peer_serial)
            is_outranked = peer_epoch.p_serial == peer_serial and peer_precedence > failover_state.get_precedence(
                replica
            )
        if is_outranked:
            await record_changes.yield_to_peer(
                replica, f"{replica.sites.peer} has continued alone too, and has precedence"
            )

    async def adopt_reservations(self, status: PeerStatus) -> None:
        """Merge the peer's reservation state. The caller holds ``change_lock``; this never waits for the peer."""
        if status.reservations:
            await self._reservations.adopt(status.reservations, status.committed.epoch)


def _has_outrun(former: PairEpoch, takeover: PairEpoch) -> bool:
    """Return True if the primary that ``takeover`` supersedes has reached its number, without taking over itself."""
    is_alone = former.state is PairState.PSUE and former.p_serial == takeover.superseded and not former.superseded
    return is_alone and former.epoch >= takeover.epoch


def _has_diverged(later: PairEpoch, forced: PairEpoch, nothing_prepared: bool) -> bool:
    """Return True if one array took over (epoch ``forced``) while the other kept committing alone (epoch ``later``).

    This is a split brain, although ``later`` has the higher number. ``nothing_prepared`` is True if the array that took
    over has no epoch in doubt. If it has one, ``later`` may be that very epoch, so the result is False.
    """
    alone = later.state is PairState.PSUE and later.p_serial == forced.superseded
    return alone and nothing_prepared and later.epoch > forced.epoch
