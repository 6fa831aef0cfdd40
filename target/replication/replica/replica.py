"""The local replica of one pair: its record, its current state, and the locks that order its I/O. [C]

The control plane (``target.replication.control``) changes the record through ``ReplicaGroup.save``. The data path
(``p_vol``, ``s_vol``, ``copy_task``) follows the ``ReplicaState`` that is computed from the record.
"""

import logging
from asyncio import Lock
from collections.abc import Awaitable, Callable, Collection
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass, replace
from typing import Protocol

from storage_model.nexus import ITNexus
from storage_model.pair.agreement import RecordsByPair
from storage_model.pair.change_log import describe_change
from storage_model.pair.extents import Extents
from storage_model.pair.precedence import Precedence, compute_precedence
from storage_model.pair.protection import Protection
from storage_model.pair.record import (
    MIRRORED_STATES,
    SUSPENDED_STATES,
    Owner,
    PairEpoch,
    PairRecord,
    PairSettings,
    PendingRestore,
    fence_record,
    next_unused_epoch,
    transition_in_epoch,
    with_disk_failed,
    with_quarantined,
    without_disk_failed,
)
from storage_model.pair.replica_state import DataState, PairIdentity, ReadMode, WriteMode, compute_replica_state
from storage_model.pair.request import needs_new_wwid
from storage_model.pair.states import Arbiter, FenceLevel, PairRole, PairState, Side
from storage_model.protocol.link_frames import Answer, Frame, FrameType, WriteFlag
from storage_model.protocol.pair_json import describe_lost_record
from storage_model.protocol.pair_status import ARMED, ImageStatus
from storage_model.site_names import SiteNames
from storage_model.volume import Buffer, InTransition, Volume, VolumeError
from target.replication.link.interface import LinkDown, ReplicationLink
from target.replication.replica.dirty_regions import DirtyRegions
from target.replication.replica.disk_health import DiskHealth, DiskWatchdog
from target.replication.replica.extent_lock import ExtentLock
from target.replication.replica.owner_nexus import OwnerNexus, UnitNexuses
from target.replication.replica.peer_state import PeerState
from target.replication.replica.save_state import SaveState
from target.replication.replica.throttle import CopyControl, Throttle
from target.replication.replica.unreadable import UnreadableBlocks
from target.replication.replica.write_gate import WriteGate
from target.runtime.background_tasks import Offload, run_inline
from target.runtime.change_signal import ChangeSignal
from target.runtime.pacer import Pacer

log = logging.getLogger("pairvol.pair")

# Enum member access is slow in Python 3.11, and the general path tests these for every command.
_FETCH = ReadMode.FETCH
_FORWARD = WriteMode.FORWARD
_BLOCK = WriteMode.BLOCK
_LOCAL = WriteMode.LOCAL
_QUARANTINED = DataState.QUARANTINED
_S_VOL = PairRole.S_VOL


async def _ignore_data_loss(reason: str, is_suspected: bool) -> None:
    return


async def _do_nothing() -> None:
    return


LogWrite = Callable[[int, int, Buffer], AbstractAsyncContextManager[None]]
"""Logs a write, given its epoch, byte offset and data, so that a restart completes it if the block does not end."""


def skip_logging(epoch: int, offset_bytes: int, data: Buffer) -> AbstractAsyncContextManager[None]:
    """Log nothing, for a volume that no restart reopens."""
    return nullcontext()


@dataclass(slots=True)
class ReplicaHooks:
    """Callbacks from a replica to the array and the logical unit that contain it. The defaults do nothing."""

    is_busy: Callable[[], bool] = lambda: False
    """Returns True while mirroring must not start: SANITIZE or FORMAT UNIT is running or has failed, a reload is
    changing the pair, a snapshot is being restored, or it is not yet known whether a crash of the array lost writes."""
    has_peer_paths: Callable[[], bool] = lambda: False
    """Returns True if hosts may have paths to the peer that ALUA can distinguish from those to this array."""
    list_hosts: Callable[[], Collection[ITNexus]] = tuple
    """Returns the logged-in nexuses that have used or identified the volume."""
    list_attachments: Callable[[], dict[str, str]] = dict
    """Returns the WWID that each host may have cached of the volume, by initiator name."""
    on_peer_attachments: Callable[[dict[str, str]], None] = lambda wwids: None
    """Called with the peer's ``list_attachments``, and with each later change."""
    on_changed: Callable[["Replica"], None] = lambda replica: None
    """Called after the committed epoch or the pair state has changed."""
    on_access_changed: Callable[[], None] = lambda: None
    """Called after the record or the connection has changed, either of which may change the reported ALUA states."""
    on_hosts_unknown: Callable[[], None] = lambda: None
    """Called before ``on_wwid_changed`` if the peer may have served the old WWID to hosts that it has not reported."""
    on_wwid_changed: Callable[[], None] = lambda: None
    """Called after :attr:`Replica.wwid` has changed."""
    on_data_lost: Callable[[str, bool], Awaitable[None]] = _ignore_data_loss
    """Awaited before the replica is marked as quarantined, with the reason and whether it is a suspicion."""
    on_damage_suspected: Callable[[], None] = lambda: None
    """Called for each record that ``has_sign_of_damage``."""
    is_doubted: Callable[[], bool] = lambda: False
    """Returns True if the store may differ from the peer outside the dirty regions, as an unproven one may."""
    end_doubt: Callable[[], Awaitable[None]] = _do_nothing
    """Awaited once all regions of such a replica are durably dirty for a resync to it."""
    log_write: LogWrite = skip_logging
    """Makes a write atomic if the volume has no atomic writes."""
    on_peer_write: Callable[[int], None] = lambda length_bytes: None
    """Called with the length of each write that the peer mirrors, for the fairness between volumes."""
    count_neighbour_commands: Callable[[], int] = lambda: 0
    """Returns the number of short commands that the array's other volumes have received."""
    on_resized: Callable[[], None] = lambda: None
    """Called after :attr:`Replica.size_bytes` has changed."""
    run_in_thread: Offload = run_inline


class ConsistencyGroup(Protocol):
    """The interface of ``ReplicaGroup`` that a replica uses. The members are documented there."""

    def add(self, replica: "Replica") -> None: ...
    async def save(
        self, change: Callable[[RecordsByPair], RecordsByPair], pairs: Collection[str], *, must_be_durable: bool = True
    ) -> RecordsByPair: ...
    async def suspend(self, faulty: "Replica", reason: str) -> None: ...
    async def handle_link_loss(self, replica: "Replica", reason: str) -> None: ...
    async def wait_for_tiebreak(self, *, inside: bool = False) -> None: ...
    def send_status(self) -> None: ...
    def on_disk_recovered(self, replica: "Replica") -> None: ...
    def describe_image(self, replica: "Replica") -> ImageStatus | None: ...
    @property
    def name(self) -> str: ...
    @property
    def members(self) -> list["Replica"]: ...
    @property
    def changes(self) -> ChangeSignal: ...
    @property
    def get_protection(self) -> Callable[[], Protection]: ...
    @property
    def now(self) -> Callable[[], int]: ...
    @property
    def is_partitioned(self) -> bool: ...
    @property
    def is_isolated(self) -> bool: ...
    @property
    def has_disk_fault(self) -> bool: ...
    @property
    def is_yielding(self) -> bool: ...


class Replica:
    """The local volume of one pair, in any role (SMPL, P-VOL or S-VOL). It adds itself to ``group``."""

    def __init__(
        self,
        identity: PairIdentity,
        volume: Volume,
        record: PairRecord,
        dirty: DirtyRegions,
        group: ConsistencyGroup,
        link: ReplicationLink,
        hooks: ReplicaHooks,
        *,
        nexuses: UnitNexuses,
        throttle: Throttle,
        pacer: Pacer,
        grace_seconds: float,
    ) -> None:
        self.identity = identity
        self.volume = volume
        self.dirty = dirty
        self.group = group
        self.link = link
        self.hooks = hooks
        self.watched_disk = DiskWatchdog(
            identity.name,
            identity.sites,
            volume,
            lambda: self.is_failover_ready or self.is_active_active_s_vol,
            self.handle_disk_error,
            lambda: self.group.on_disk_recovered(self),
            call_soon=link.call_soon,
            watched=identity.needs_arbiter,
        )
        """The local volume, wrapped so that stalled I/O times out if the peer can take over.

        Use it for I/O that hosts await.
        """
        self.disk_health = DiskHealth(volume)
        self.owner = OwnerNexus(identity.name, nexuses)
        self.copy = CopyControl(throttle, pacer, UnreadableBlocks(identity.name, volume.size_bytes))
        self.peer = PeerState(self.copy.throttle.clock, grace_seconds, self._on_connection_changed)
        self.saving = SaveState(record, self._save)
        self.reservation_seq = 0
        """The sequence number of the committed reservation state at this array. The peer's can lag behind."""
        self.change_lock = Lock()
        """Held for the duration of a change of the pair, so that changes run one at a time."""
        self.host_gate = WriteGate()
        """The write gate that host I/O and the copy task pass through. A pair change closes it to quiesce them."""
        self.peer_gate = WriteGate()
        """The write gate that the peer's replicated I/O passes through. It is closed to wait for that I/O to end.

        Such I/O can still be in flight after its connection has closed.
        """
        self.range_lock = ExtentLock()
        self.set_record(record)
        group.add(self)

    def _on_connection_changed(self) -> None:
        self.group.changes.notify()
        self.hooks.on_access_changed()

    def set_record(self, record: PairRecord) -> None:
        """Make ``record`` current and recompute the replica state, without saving, logging or calling hooks."""
        self.record = record
        pending = self.saving.pending_epoch  # the bitmap may already be prepared for it
        self.dirty.resize(max(self.size_bytes, record.required_bytes, pending.size_bytes if pending else 0))
        self.dirty.exclude_mismatches(record.mismatches)
        if record.has_sign_of_damage:
            self.hooks.on_damage_suspected()
        self.state = record.state
        self.role = record.committed.role_at(self.identity.serial)
        if self.role is not PairRole.P_VOL or self.state is PairState.COPY:
            self.disk_health.clear_fault()
        self._update_state()
        owner = record.committed.owner
        self.owner.set_owner(owner.nexus if owner is not None and owner.serial == self.identity.serial else None)

    def _update_state(self) -> None:
        """Recompute the replica's state from the pair record, and cache the booleans that each command tests."""
        self.current = now = compute_replica_state(
            self.record,
            self.identity,
            has_lost_writes=self.has_lost_writes,
            has_group_disk_fault=self.group.has_disk_fault,
        )
        self.watched_disk.set_watched(now.has_auto_failover)
        self.can_read_locally = now.read is ReadMode.LOCAL
        self.can_read_by_lease = now.read is ReadMode.LEASE
        self.is_failover_mirror = now.read in (ReadMode.LEASE, ReadMode.CONFIRM)
        """True in PAIR if the pair has automatic failover, even before its first arbiter is committed."""
        self.is_failover_ready = now.arbiter is not Arbiter.NONE
        self.is_mirror_source = now.write is WriteMode.MIRROR
        self.forwards_writes = now.write is WriteMode.FORWARD and self.is_failover_ready
        """True for a failover-ready S-VOL, whose hosts may write on the fast path."""
        self.is_stable = self.record.prepared is None and now.read is not ReadMode.FETCH
        """True if no pair change is in doubt and no data must first be copied from the S-VOL.

        Fast-path writes need it.
        """
        is_writable = self.forwards_writes or now.write in (WriteMode.LOCAL, WriteMode.MIRROR)
        is_usable = not (self.is_quarantined or self.record.is_restoring)
        self.allows_all_access = is_writable and is_usable and not self.identity.is_won_by_claim
        """True if the pair's state lets every host read and write, so that commands skip the access check."""

    def apply_record(self, record: PairRecord, fault: str = "") -> None:
        """Make a saved ``record`` current, log the change and call the hooks. The caller holds ``saving.lock``.

        ``fault`` is the cause to log if the record suspends the pair.
        """
        before = self.record
        wwid = self.wwid
        size_bytes = self.size_bytes
        self.set_record(record)
        self.group.changes.notify()
        if self.is_fenced and before.committed.p_serial == self.identity.peer_serial:
            self.disk_health.set_fault()  # a swap has promoted a suspended S-VOL, so hand the P-VOL back
        if change := describe_change(before, record, self.identity, fault):
            log.log(logging.WARNING if fault else logging.INFO, "pair %s: %s", self.identity.name, change)
        if (before.committed, before.state) != (record.committed, record.state):
            self.hooks.on_changed(self)
        self.hooks.on_access_changed()
        if self.wwid != wwid:
            if self._may_miss_hosts(before.committed, wwid):
                self.hooks.on_hosts_unknown()
            self.hooks.on_wwid_changed()
        if self.size_bytes != size_bytes:
            self.hooks.on_resized()

    def _may_miss_hosts(self, before: PairEpoch, old_wwid: str) -> bool:
        """Return True if the peer may have continued alone under ``old_wwid``, which the epoch ``before`` had."""
        if before.state is PairState.SMPL or before.wwid != old_wwid or before.has_new_wwid:
            return False  # the peer has never had that WWID
        if self.role is PairRole.SMPL:
            return not self.link.is_up  # a forced deletion
        return self.role is PairRole.P_VOL and self.record.committed.is_forced_takeover and not self.is_connected

    @property
    def sites(self) -> SiteNames:
        """The names of both sites, for messages."""
        return self.identity.sites

    @property
    def size_bytes(self) -> int:
        """The capacity that hosts see: that of the pair, or else of the volume."""
        return self.record.size_bytes or self.volume.size_bytes

    @property
    def settings(self) -> PairSettings:
        """The settings in force. An unpaired volume has the configured ones."""
        return self.record.settings or self.identity.settings

    def configure(self, settings: PairSettings) -> None:
        """Replace the configured settings."""
        self.identity = replace(
            self.identity,
            group=settings.group,
            fence=settings.fence,
            uses_leases=settings.uses_leases,
            has_auto_failover=settings.has_auto_failover,
        )
        self._update_state()

    @property
    def is_leaving_group(self) -> bool:
        """True until the replica has moved to the consistency group that its settings name."""
        return (self.record.settings or self.identity).group != self.group.name

    @property
    def is_joining(self) -> bool:
        """True for a new or regrouped pair that does not fail over with its consistency group yet."""
        return self.record.committed.is_joining and not self.is_failover_ready

    @property
    def is_member(self) -> bool:
        """True if the pair suspends and fails over together with its consistency group."""
        return self.role is not PairRole.SMPL and not (self.is_joining or self.is_leaving_group)

    def move_to(self, group: "ConsistencyGroup") -> None:
        """Enter ``group``, after the previous group has removed the replica."""
        self.group = group
        self._update_state()
        group.add(self)

    def detach(self, group: "ConsistencyGroup") -> None:
        """Stop saving and notifying, and move to ``group``, which has no other member and no peer."""
        self.saving.retire()
        self.hooks = ReplicaHooks()
        self.group = group

    def succeed(self, before: "Replica") -> None:
        """Take over the change lock and the quorum owner of ``before``, the detached replica of the same pair."""
        self.change_lock = before.change_lock
        self.owner.continue_from(before.owner)

    @property
    def quorum_owner(self) -> Owner | None:
        """The owner of the quorum volume: by a committed claim or, if active/active, by its SCSI-2 reservation."""
        return self.record.committed.owner or self.owner.reserve_holder

    @property
    def is_armed(self) -> bool:
        """True for a quorum volume that shows PSUS and has no owner, so that the next RESERVE races."""
        is_contestable = self.identity.is_won_by_claim and self.record.visible_state is PairState.PSUS
        return is_contestable and self.quorum_owner is None

    @property
    def state_label(self) -> str:
        """The name of the pair state in the result of a command."""
        is_armed = self.identity.is_won_by_claim and self.record.visible_state is PairState.PSUS
        return ARMED if is_armed else self.state.label

    @property
    def awaits_arming(self) -> bool:
        """True for a quorum disk without an owner that is armed as soon as its running copy ends."""
        return self.record.committed.should_arm and (self.state is PairState.COPY or self.awaits_arbiter)

    @property
    def can_verify(self) -> bool:
        """True if the replicas must be equal outside the dirty regions: in PAIR, or for a quorum disk that is split."""
        is_split_quorum = self.identity.is_won_by_claim and self.state is PairState.PSUS
        is_intact = self.record.was_in_sync and not (self.record.committed.s_vol_writable or self.record.quarantined)
        return self.state is PairState.PAIR or (is_split_quorum and is_intact and self.is_connected)

    def set_reserve_holder(self, holder: Owner | None) -> None:
        """Note the holder of the replicated SCSI-2 reservation, and report a quorum volume's change of owner."""
        before = self.owner.reserve_holder
        if self.identity.is_quorum and holder != before:
            self.owner.reserve_holder = holder
            cause = "a host won the quorum volume" if holder else "the reservation was released or has expired"
            old, new = ("none" if each is None else each.describe(self.sites) for each in (before, holder))
            log.info("pair %s: owner %s -> %s: %s", self.identity.name, old, new, cause)
            self.hooks.on_changed(self)

    @property
    def wwid(self) -> str:
        """The WWID that hosts see for this replica."""
        return self.record.basis.wwid_at(self.identity.serial, self.identity.volume_id)

    @property
    def has_lost_wwid(self) -> bool:
        """True if the pair was deleted, and this volume has not kept the pair's WWID."""
        return self.role is PairRole.SMPL and self.record.committed.wwid not in ("", self.wwid)

    def needs_new_wwid(self, source: Side) -> bool:
        """Return True if a resync from ``source`` would give the pair a new WWID. The leader's result is decisive."""
        is_split_brain = self.is_split_brain or self.has_superseded_writes
        return needs_new_wwid(self.record, source, is_quorum=self.identity.is_quorum, is_split_brain=is_split_brain)

    @property
    def has_auto_failover(self) -> bool:
        """True if the pair is active/active, or if automatic failover is in force for it."""
        return self.current.has_auto_failover

    @property
    def is_leader(self) -> bool:
        """True if this array orders the pair's requests and proposes its epochs."""
        return self.current.is_leader

    @property
    def is_mirror_target(self) -> bool:
        """True for an S-VOL in COPY or PAIR."""
        return self.role is _S_VOL and self.state in MIRRORED_STATES

    @property
    def is_fetching(self) -> bool:
        """True for a P-VOL that still lacks regions that the S-VOL has, for example after a swap."""
        return self.current.read is _FETCH

    @property
    def is_active_active_s_vol(self) -> bool:
        """True for the S-VOL of an active/active pair, which forwards its hosts' writes to the P-VOL."""
        return self.current.write is _FORWARD

    @property
    def is_fenced(self) -> bool:
        """True for a P-VOL that must not serve hosts because the peer may have taken over."""
        return self.current.write is _BLOCK and self.role is PairRole.P_VOL

    @property
    def awaits_handshake(self) -> bool:
        """True for a P-VOL that is fenced only because of a restart (``storage_model.pair.restart``)."""
        serial = self.identity.serial
        return self.record.awaits_handshake(serial) and not self.record.is_stale(serial)

    @property
    def is_isolated(self) -> bool:
        """True if the array cannot write to its state directory, and the peer can take over the pair."""
        return self.group.is_isolated and self.is_failover_ready

    @property
    def is_quarantined(self) -> bool:
        """True if hosts must not use the replica's data. ``PairRecord.quarantined`` lists the causes."""
        return self.current.data is _QUARANTINED

    @property
    def is_connected(self) -> bool:
        """True if the link is up and the handshake with the peer's replica has completed."""
        return self.peer.pair is not None and self.link.is_up

    @property
    def is_standalone(self) -> bool:
        """True for the P-VOL of a pair with automatic failover that serves hosts alone after losing the peer.

        It commits pair changes without the peer's vote.
        """
        is_serving = self.role is PairRole.P_VOL and self.state is PairState.PSUE and not self.is_fenced
        return self.has_auto_failover and is_serving and not self.is_connected and not self.group.is_partitioned

    @property
    def can_arbitrate_alone(self) -> bool:
        """True if this array commits the claims, releases and arming of a quorum disk without the peer's vote.

        It has won the tiebreak, was handed the group, or has taken over by force. The peer may be connected, for
        example with a failed disk. A group that was split or copying had no arbiter, so its owner can only renew.

        After an interrupted resync, a connected peer takes the arbiter's place. Otherwise a peer whose disk keeps
        failing would end the service of the array that has taken over from it.
        """
        if not (self.identity.is_won_by_claim and self.state is PairState.PSUE and self.accepts_unmirrored_writes):
            return False
        if self.current.data is not DataState.UP_TO_DATE or self.is_in_doubt or self.group.is_yielding:
            return False
        if self.record.committed.superseded:
            return self.has_auto_failover or not self.is_connected

        return self.is_member and all(
            each.has_auto_failover
            and each.state is PairState.PSUE
            and (each.record.was_in_sync or (each.is_connected and not each.record.may_lack_data(self.identity.serial)))
            for each in self.group.members
        )

    @property
    def awaits_arbiter(self) -> bool:
        """True in PAIR until the first arbiter is committed.

        An active/passive pair does not wait for that while its group cannot have an arbiter, for example in Figure 10.
        """
        if not (self.is_failover_mirror and self.is_connected) or self.record.committed.arbiter:
            return False
        return self.identity.is_active_active or all(
            each.is_failover_mirror and each.role is self.role for each in self.group.members
        )

    @property
    def is_in_doubt(self) -> bool:
        """True while an epoch is prepared but not known to be committed. No other change can start until it is."""
        return self.record.prepared is not None

    @property
    def has_nothing_prepared(self) -> bool:
        """True if no pair change is in doubt, and none is being saved as prepared or committed."""
        return self.saving.pending_epoch is None and not self.is_in_doubt

    @property
    def protection(self) -> Protection:
        """Whether a failover of this pair would succeed now, or else the reason why not."""
        return self.derive_protection(self.group.get_protection())

    def derive_protection(self, of_group: Protection) -> Protection:
        """Return :attr:`protection`, given that of the group, which takes a pass over all its pairs."""
        if self.role is PairRole.SMPL or not self.has_auto_failover:
            return Protection.NONE
        if not self.record.committed.is_joining:
            return of_group
        if not self.is_connected:
            return Protection.DISCONNECTED
        if self.state is not PairState.PAIR:
            return Protection.NOT_IN_SYNC
        return Protection.ARBITER_PENDING if of_group is Protection.PROTECTED else of_group

    @property
    def is_split_brain(self) -> bool:
        """True while this array knows that the two replicas cannot be reconciled."""
        return self.peer.saw_split_brain and (bool(self.record.committed.superseded) or not self.is_connected)

    @property
    def volume_ids(self) -> dict[str, str]:
        """The WWID that each of the two volumes has when unpaired, by array serial number.

        The peer's entry is "" while the peer is disconnected.
        """
        identity = self.identity
        peer = self.peer.pair
        return {identity.serial: identity.volume_id, identity.peer_serial: "" if peer is None else peer.volume_id}

    @property
    def next_standalone_epoch(self) -> int:
        """The epoch number to use for a pair change that this array commits without the peer.

        It exceeds the local committed and prepared epochs, and any epoch that the peer has reported in a split brain.
        """
        return max(next_unused_epoch(self.record), self.peer.diverged_epoch + 1)

    @property
    def precedence(self) -> Precedence:
        """The rank of this array if both arrays have continued alone."""
        return compute_precedence(self.record.committed, self.record.forced_at, self.identity.serial)

    @property
    def accepts_unmirrored_writes(self) -> bool:
        """True for a suspended P-VOL that accepts writes regardless of the S-VOL's state."""
        if self.role is not PairRole.P_VOL or self.current.write is not WriteMode.LOCAL:
            return False
        return self.state is PairState.PSUS or self.record.effective_fence is FenceLevel.NEVER

    @property
    def can_write_alone(self) -> bool:
        """True for a suspended replica whose hosts may write on the fast path.

        A P-VOL must first have admitted one write on the general path, which records that the S-VOL is stale.
        """
        return self.current.write is _LOCAL and (self.role is _S_VOL or self.identity.serial in self.record.ahead)

    @property
    def has_unsynced_data(self) -> bool:
        """True if the dirty bitmap shows that this replica may have data that the peer lacks.

        Out-of-sync regions always count. If the last copy did not reach PAIR, regions that were mirrored but not
        flushed count too, because the peer may have lost them in a power failure. A split from PAIR leaves no such
        regions, because it flushes both replicas first.
        """
        return len(self.dirty) > 0 or (not self.record.was_in_sync and self.dirty.has_unflushed)

    @property
    def has_unmirrored_writes(self) -> bool:
        """True if this replica has acknowledged writes that were not sent to the peer.

        After a fault in PAIR the dirty bits cannot show this, because a crash also leaves mirrored regions dirty.
        Nor can those of a quarantined replica, which also mark the regions that it lacks.
        """
        if self.record.committed.empty_at == self.identity.serial:
            return False
        committed = self.record.committed
        if (committed.is_restored or committed.promotes_half_copy) and committed.superseded == self.identity.serial:
            return True  # the peer has returned to its resync image, or has never received all data
        if (self.state is PairState.PSUE and self.record.was_in_sync) or self.is_failover_ready or self.is_quarantined:
            return self.identity.serial in self.record.ahead
        return self.has_unsynced_data

    @property
    def may_lose_writes(self) -> bool:
        """True if a resync to this replica may discard acknowledged writes, so that its plan has a loss."""
        is_plain_s_vol = self.role is _S_VOL and not (self.record.committed.s_vol_writable or self.is_quarantined)
        if is_plain_s_vol and (self.state is PairState.COPY or not self.has_unmirrored_writes):
            return False  # its dirty bits are left by a crash, or come from the source of a resync that is starting
        return self.has_unsynced_data

    @property
    def is_half_copied(self) -> bool:
        """True if an operator has forced the data of an unfinished copy into use, and this replica has that data."""
        return self.record.has_half_copy(self.identity.serial)

    @property
    def has_dirty_mismatch(self) -> bool:
        """True if a resync would copy a region in which a verify has found different data."""
        return any(self.dirty.has_dirty(start, end - start) for start, end in self.record.mismatches)

    @property
    def has_superseded_writes(self) -> bool:
        """True if the peer took over, but this replica has acknowledged writes that the peer lacks (split brain).

        Those writes are never merged into the peer's replica.
        """
        return self.record.committed.superseded == self.identity.serial and self.has_unmirrored_writes

    @property
    def has_lost_writes(self) -> bool:
        """True while the local volume may lack acknowledged writes because its disk failed to store them."""
        return self.disk_health.has_lost_writes

    async def suspend(self, reason: str) -> None:
        """Stop mirroring after a fault: COPY or PAIR becomes PSUE (¶31). ``ReplicaGroup.suspend`` has the details."""
        await self.group.suspend(self, reason)

    async def handle_link_loss(self, reason: str) -> None:
        """Start a tiebreak if the pair is failover-ready; otherwise stop mirroring."""
        await self.group.handle_link_loss(self, reason)

    def send_status(self) -> None:
        """Send the status of all pairs of the group to the peer, if the link is up."""
        self.group.send_status()

    def make_frame(
        self, kind: FrameType, offset_bytes: int = 0, length_bytes: int = 0, flags: int = 0, payload: Buffer = b""
    ) -> Frame:
        """Build a data-path frame for the peer's replica, tagged with the committed epoch."""
        ldev = self.peer.pair.ldev if self.peer.pair is not None else 0
        return Frame(kind, ldev, 0, self.record.committed.epoch, offset_bytes, length_bytes, flags, payload)

    async def confirm_epoch(self) -> bool:
        """Return True if the peer confirms that it is in PAIR in the same epoch and has not started a tiebreak."""
        return await self._request_ack(self.make_frame(FrameType.CONFIRM))

    async def send_suspended(self, flags: int = 0) -> bool:
        """Notify the S-VOL's array that mirroring has stopped or is about to. Return True if it now shows PSUE."""
        return await self._request_ack(self.make_frame(FrameType.STATE, length_bytes=PairState.PSUE, flags=flags))

    async def flush_peer(self) -> bool:
        """Flush the S-VOL of a suspended pair. Return True if that has succeeded."""
        return await self._request_ack(self.make_frame(FrameType.DISK_PROBE, flags=WriteFlag.FUA))

    async def _request_ack(self, frame: Frame) -> bool:
        try:
            return self.is_connected and (await self.link.request(frame)).flags == Answer.DONE
        except LinkDown:
            return False

    async def flush(self) -> None:
        """Flush the local volume only. A VolumeError is passed to :meth:`handle_disk_error` and then raised."""
        try:
            await self.saving.clean.flush(self.record, self.watched_disk.flush)
        except VolumeError as error:
            await self.handle_disk_error(error)
            self.raise_if_failing_over(error)
            raise
        if self.disk_health.detect_repair():
            await self.save_repaired(self.identity.serial)
            self.send_status()

    async def rewrite_if_lost(self, offset_bytes: int, data: Buffer) -> None:
        """Write ``data``, which a copy has just read, back to the local disk if that disk once lost writes.

        After a failed write-back, data may exist only in clean pages of the page cache; rewriting makes it durable.
        This is needed if the lost blocks are no longer tracked, because an operator accepted the loss or the array has
        restarted. The caller keeps other writes out of the range.
        """
        if self.identity.serial in self.record.disk_failed and not self.has_lost_writes:
            await self.volume.write(offset_bytes, data)

    async def handle_disk_error(self, error: VolumeError) -> None:
        """Stop mirroring after a local disk error, and record the disk as failed if it lost acknowledged writes.

        The loss is saved first, because an operator can force a takeover at either array once the pair is in PSUE.
        """
        state = self.state
        serial = self.identity.serial
        is_new_loss = False
        if self.is_failover_mirror and self.role is PairRole.P_VOL:
            self.disk_health.set_fault()
        if not self.has_auto_failover:
            self.disk_health.require_probe()
        if self.has_lost_writes:
            if self.is_fetching:
                self.dirty.invalidate_unflushed()  # the S-VOL still has these regions, so they are fetched again
            if self.can_read_by_lease:
                self._update_state()
            self.disk_health.on_writes_lost(is_first_loss=serial not in self.record.disk_failed)
            is_new_loss = await self.save_lost_writes((serial,))
        await self.suspend(f"local disk error: {error}")
        if is_new_loss or self.state is not state:
            if self.has_lost_writes:
                await self.save_lost_writes((serial,))  # a concurrent COPY -> PAIR clears the flag
            self.send_status()

    def raise_if_failing_over(self, error: VolumeError) -> None:
        """Raise InTransition instead of ``error`` if the peer is about to take over from the failed local disk."""
        if self.is_isolated or (self.disk_health.has_fault and (self.is_failover_ready or self.group.is_yielding)):
            raise InTransition(str(error)) from None

    async def persist(self) -> None:
        """Save the pair record if it has a change that applies in memory only. Raises VolumeError."""
        await self._save(lambda record: record)

    async def save_copy_done(self, epoch: int) -> bool:
        """Durably change COPY to PAIR if the pair is still in ``epoch``. Return True if it is in PAIR in that epoch."""
        await self._save(lambda record: transition_in_epoch(record, epoch, (PairState.COPY,), PairState.PAIR))
        return self.state is PairState.PAIR and self.record.committed.epoch == epoch

    async def save_quarantined(self, serials: Collection[str], *, equal: bool | None = None) -> None:
        """Durably quarantine the replicas at the arrays ``serials``.

        If the peer is newly among them, all regions become dirty, because it may lack any of them. ``equal``, if given,
        sets whether the last copy reached PAIR (``PairRecord.was_in_sync``).
        """
        if self.role is PairRole.SMPL or not serials:
            return
        before = self.record.quarantined
        if self.identity.peer_serial in serials and self.identity.peer_serial not in before:
            await self.dirty.reset(marked=True)  # first, so that a crash cannot leave the flag without the dirty bits
        quarantined = tuple(sorted({*before, *serials}))
        await self._save(
            lambda record: replace(
                record, quarantined=quarantined, was_in_sync=record.was_in_sync if equal is None else equal
            )
        )

    async def save_state_rollback(self, *, equal: bool | None = None) -> None:
        """Durably record that this array's state was found to be older than before, so that its store may be too."""
        if not self.is_quarantined:
            await self.hooks.on_data_lost("the array was rolled back to a backup from a time when it was running", True)
        await self.save_quarantined({self.identity.serial}, equal=equal)

    async def resolve_half_copy(self) -> None:
        """Durably allow snapshots and backups again, because an operator has accepted or restored the data."""
        if self.record.is_half_copied:
            await self._save(lambda record: replace(record, is_half_copy_resolved=True))

    async def save_pending_restore(self, pending: PendingRestore) -> None:
        """Durably set ``PairRecord.pending_restore`` of a suspended P-VOL. The caller holds ``change_lock``."""
        await self._save(lambda record: replace(record, pending_restore=pending))

    async def save_grown(self, size_bytes: int, is_allowed: Callable[[], bool] = lambda: True) -> None:
        """Durably enlarge a suspended pair without an epoch, if ``is_allowed`` returns True when the save starts.

        The caller holds ``change_lock``.
        """

        def change(record: PairRecord) -> PairRecord:
            if record.state not in SUSPENDED_STATES or size_bytes <= record.size_bytes or not is_allowed():
                return record
            log.info("pair %s: size %d -> %d: standalone growth", self.identity.name, record.size_bytes, size_bytes)
            return replace(record, grown_bytes=size_bytes)

        await self._save(change)

    async def save_mismatches(self, compute: Callable[[PairRecord], Extents], *, must_be_durable: bool = True) -> None:
        """Replace the stored list of regions that differ with the result of ``compute`` for the current record."""
        await self._save(lambda record: replace(record, mismatches=compute(record)), must_be_durable=must_be_durable)

    async def save_record_lost(self, evidence: str) -> None:
        """Stop serving the volume if its record is blank, because ``evidence`` shows that the pair was created."""
        if self.record.is_blank and not self.is_quarantined:
            log.error("pair %s: %s", self.identity.name, describe_lost_record(evidence, self.identity.peer_name))
            await self.hooks.on_data_lost("it was taken before this site had the data of the pair", False)
            lost = (self.identity.serial,)
            await self._save(
                lambda record: replace(record, quarantined=lost) if record.is_blank else record, must_be_durable=False
            )

    async def save_withdrawn(self, *, must_be_durable: bool = True) -> None:
        """Save the list of nexuses that have withdrawn their claim to own the quorum volume, if the list has changed.

        If it has not, return at once, without waiting for another save of the pair record.
        """
        if not self.saving.are_withdrawals_saved(self.record):
            await self._save(lambda record: record, must_be_durable=must_be_durable)

    async def save_lost_writes(self, serials: Collection[str]) -> bool:
        """Record that the disks of the arrays ``serials`` lost acknowledged writes. Return True if any loss is new."""
        added: list[str] = []

        def change(record: PairRecord) -> PairRecord:
            changed = with_disk_failed(record, serials)
            added.extend(sorted({*changed.disk_failed} - {*record.disk_failed}))
            return changed

        await self._save(change, must_be_durable=False)
        for serial in added:
            log.error(
                "pair %s: the %s at %s has lost acknowledged writes; its data is invalid until a resync"
                " overwrites it or hosts rewrite the lost blocks",
                self.identity.name,
                self.record.committed.role_at(serial).label,
                self.sites.of(serial),
            )
        return bool(added)

    async def save_ahead(self, serial: str) -> None:
        """Record that the replica at the array ``serial`` has writes that the other replica lacks.

        For the local replica this must be durable before such a write is acknowledged, so it raises VolumeError.
        """
        is_local = serial == self.identity.serial

        def change(record: PairRecord) -> PairRecord:
            ahead = tuple(sorted({*record.ahead, serial}))
            return replace(record, ahead=ahead, is_peer_ahead_assumed=record.is_peer_ahead_assumed and is_local)

        if change(self.record) != self.record:
            await self._save(change, must_be_durable=is_local)

    async def yield_to_peer(self, reason: str) -> None:
        """Stop serving hosts from a suspended P-VOL, because the peer has precedence. The data stays.

        If this array had taken over too, the replica is saved as quarantined, so it stays offline until an operator
        chooses the data to keep. Otherwise it is assumed stale. The caller holds ``change_lock``.
        """
        has_yielded = self.is_quarantined or (self.is_fenced and not self.awaits_handshake)
        if self.role is not PairRole.P_VOL or has_yielded:
            return

        log.warning("pair %s: self-fencing: %s; this replica stops serving hosts", self.identity.name, reason)
        if self.record.committed.superseded:
            await self._save(lambda record: with_quarantined(record, self.identity.serial), must_be_durable=False)
        else:
            await self._save(lambda record: fence_record(record, self.identity.peer_serial), must_be_durable=False)

    async def save_repaired(self, serial: str) -> None:
        """Record that hosts have rewritten all blocks that the disk of the array ``serial`` had lost."""
        if serial in self.record.disk_failed:
            log.info(
                "pair %s: hosts have rewritten all blocks that %s had lost", self.identity.name, self.sites.of(serial)
            )
            await self._save(lambda record: without_disk_failed(record, serial), must_be_durable=False)

    async def _save(self, change: Callable[[PairRecord], PairRecord], *, must_be_durable: bool = True) -> None:
        """Apply ``change`` to this pair's record and save the result. Raises VolumeError if the save fails.

        If ``must_be_durable`` is False, a failed save raises no error, and the change applies in memory only.
        """
        name = self.identity.name
        await self.group.save(lambda records: {name: change(records[name])}, (name,), must_be_durable=must_be_durable)
