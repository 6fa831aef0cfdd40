"""Pair-control requests, and the rules that turn a request into the pair's next epoch or a refusal (patent Figure 4).

A request applies to one pair or to all pairs of a consistency group (I9). If one pair refuses, the whole request fails.
A pair other than the addressed one is skipped if it is in SMPL or already in the requested state, for example because
an operator changed it separately. CREATE skips no pair, because an existing pair may have its P-VOL at the other array,
or unrelated data.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from types import MappingProxyType

from storage_model.formats import Stored, Uint32, required
from storage_model.nexus import ITNexus
from storage_model.options.write_cache import CacheSetting
from storage_model.pair.agreement import MAX_GROUP_PAIRS, RecordsByPair, leader_serial, lock_order
from storage_model.pair.record import (
    Owner,
    PairEpoch,
    PairRecord,
    PairRefused,
    PairSettings,
    derive_wwid,
    next_unused_epoch,
    with_quarantined,
    with_winner,
)
from storage_model.pair.resync_image import is_partly_overwritten
from storage_model.pair.states import TRANSITIONS, FenceLevel, PairRole, PairState, PairVerb, Refusal, Side
from storage_model.site_names import SiteNames

_RESYNC_VERBS = (PairVerb.RESYNC, PairVerb.SWAP_RESYNC, PairVerb.RECOVER, PairVerb.SWAP_RECOVER)
_ADJUSTING_VERBS = (PairVerb.SELECT_ARBITER, PairVerb.GROW, PairVerb.CONFIGURE)
"""The verbs that change neither the state nor the roles."""


class PairRequest(Stored, frozen=True):
    """A pair-control command, in the form in which it is passed to the pair's leader."""

    verb: PairVerb
    serial: str
    """The serial number of the array that received the command."""
    expected_epoch: Uint32 = required(0)
    """The request fails unless this is the committed epoch (compare-and-set). 0 makes it unconditional."""
    claim: ITNexus | None = required(None)
    """The nexus that claims ownership of a quorum volume or, with RELEASE, gives it up.

    A RELEASE without one is an operator's, and also lifts the fence.
    """
    fence: FenceLevel | None = required(None)
    good_side: Side = required(Side.NONE)
    s_vol_writable: bool = False
    remote_p_vol: bool = False
    no_copy: bool = False
    """True if a CREATE skips the initial copy, or if a SWAP_RESYNC keeps the mirroring pairs in PAIR."""
    s_vol_written: bool = False
    """True if the requesting S-VOL has accepted writes of its own since the split."""
    force: bool = False
    """True if the operator accepts that acknowledged writes are discarded."""
    group: bool = False
    """True if the request applies to all pairs of the consistency group."""
    is_repair: bool = False
    """True if an operator has chosen the direction of this resync, so that it also copies the mismatches."""
    arbiter: str = ""
    """The new arbiter, for SELECT_ARBITER."""
    size_bytes: int = 0
    """The size of the pair, for GROW and CREATE. The leader fills it in."""
    images: tuple[int, ...] = ()
    """The resync images that a TAKEOVER restores. The array that takes over fills them in."""
    should_arm: bool = False
    """True for the CREATE of a quorum disk that arms itself, and for the SPLIT that arms it but keeps it in PAIR."""
    s_vol_readable: bool = False
    """True if a SPLIT lets hosts read the S-VOL. With ``force``, it also changes that for a pair that is split."""

    @property
    def is_automatic(self) -> bool:
        """True for the kinds of request that an array makes by itself, without a host's or an operator's command."""
        if self.verb is PairVerb.RECOVER:
            return not self.is_repair
        if self.verb is PairVerb.SPLIT:
            return self.should_arm
        return self.verb in (PairVerb.SELECT_ARBITER, PairVerb.HAND_OVER, PairVerb.GROW, PairVerb.CONFIGURE)

    @property
    def lifts_fence(self) -> bool:
        """True if the request lets all hosts write to the quorum disk's group again."""
        return self.verb is PairVerb.RELEASE and self.claim is None

    def describe(self, sites: SiteNames) -> str:
        """Return the name of the request for the log. A shim's claim is named for the host's command."""
        if self.lifts_fence:
            return "lifting of the fence"
        if self.claim is not None and self.verb not in (PairVerb.RELEASE, PairVerb.TAKEOVER):
            return f"RESERVE by {self.claim.initiator_name}"
        return self.verb.describe(sites)


def keeps_ownership(record: PairRecord, request: PairRequest, coming: PairEpoch | None) -> bool:
    """Return True if ``request`` is a repeated RESERVE by the quorum volume's owner that can succeed without a commit.

    In COPY, PAIR and PSUE, no other host can win the volume, so the owner gets GOOD at once. In PSUS (armed), a host at
    the other site could win it, so the owner must compete like any other host, by committing a new epoch.

    ``coming`` is the next epoch, if one is in doubt or being saved. It then replaces the test of the pair state: the
    result is True only if that epoch keeps the same owner, and does not arm the disk after a challenge.
    """
    claims = request.claim is not None and request.verb not in (PairVerb.RELEASE, PairVerb.TAKEOVER)
    expected = request.expected_epoch in (0, record.committed.epoch)
    if not claims or not expected or not record.committed.is_owned_by(request.serial, request.claim):
        return False

    if coming is not None:
        return coming.is_owned_by(request.serial, request.claim) and not coming.should_arm
    return record.visible_state is not PairState.PSUS


def next_epoch(
    record: PairRecord,
    request: PairRequest,
    *,
    other_serial: str,
    quorum: bool,
    p_vol_written: bool,
    volume_ids: Mapping[str, str] = MappingProxyType({}),
    joins_group: bool = False,
    renews_wwid: bool = False,
    settings: PairSettings | None = None,
    write_cache: CacheSetting | None = None,
    is_active_active: bool = False,
) -> PairEpoch:
    """Return the pair's next epoch: the state, roles and quorum owner that result from ``request``.

    ``other_serial`` is the peer of ``request.serial``. ``p_vol_written`` is True if the P-VOL has accepted writes since
    the split. ``volume_ids`` holds the unpaired WWIDs of both volumes by array serial number.
    ``joins_group`` is True if a CREATE would add a pair with automatic failover to an existing group. With
    ``renews_wwid``, a resync gives the pair a new WWID (:func:`needs_new_wwid`). ``settings`` are the configured
    ones, which CREATE and CONFIGURE bring into force together with ``write_cache``.
    Raises PairRefused.
    """
    _check_preconditions(record, request, is_quorum=quorum)
    committed = record.basis

    if is_swap_in_pair(record, request):
        swapped = replace(committed, epoch=committed.epoch + 1, state=record.state, p_serial=request.serial)
        return replace(swapped, group="", is_forced=False, rejects_rollback=False)

    # The transition table gives the requester's new role and state, or refuses the verb.
    role = committed.role_at(request.serial)
    is_split_again = changes_split_access(record, request)
    outcome = (role, record.state) if is_split_again else TRANSITIONS[(role, record.state), request.verb]
    if isinstance(outcome, Refusal):
        raise PairRefused(outcome)
    new_role, new_state = outcome
    if request.verb is PairVerb.TAKEOVER:
        return make_takeover_epoch(record, request, other_serial=other_serial, is_quorum=quorum)

    # Each remaining verb builds on the committed epoch, without the fields that describe only the previous change.
    base = replace(
        committed,
        epoch=committed.epoch + 1,
        state=new_state,
        should_arm=quorum and _should_arm(record, request),
        group="",
        is_forced=False,
        rejects_rollback=False,
        is_repair=False,
        arbiter=request.arbiter,  # the previous arbiter's register may already have been used
    )
    base = with_winner(base, committed, is_quorum=quorum)
    if request.verb in (PairVerb.CREATE, PairVerb.CONFIGURE):
        base = replace(base, write_cache=write_cache)

    if request.verb in _ADJUSTING_VERBS:
        return _adjusted_epoch(base, committed, request, settings, is_active_active=is_active_active)
    if request.verb is PairVerb.HAND_OVER:
        return _handover_epoch(base, record, request, other_serial)
    if request.verb is PairVerb.CREATE:
        base = replace(base, is_joining=joins_group, settings=settings)
        return _create_epoch(base, committed, request, other_serial, volume_ids)

    if request.verb is PairVerb.DELETE:
        if not request.force:
            _check_can_delete(record)
        return make_delete_epoch(record, base.epoch, (request.serial, other_serial))
    if request.verb is PairVerb.SPLIT:
        return _split_epoch(base, record, request)
    if request.verb is PairVerb.RELEASE:
        return _release_epoch(base, record, request)

    assert request.verb in _RESYNC_VERBS, f"unhandled verb {request.verb}"
    _check_owner(record, request, is_swap=new_role is not role)
    value = with_winner(_resync_epoch(base, record, request, new_role, p_vol_written), base)
    return _with_new_wwid(value) if renews_wwid else value


def _check_preconditions(record: PairRecord, request: PairRequest, *, is_quorum: bool) -> None:
    """Raise PairRefused if ``request`` is invalid whatever the role and the state of the replica are."""
    committed = record.basis
    if request.expected_epoch and request.expected_epoch != committed.epoch:
        raise PairRefused(
            Refusal.EPOCH_CHANGED, f"expected epoch {request.expected_epoch}, current epoch {committed.epoch}"
        )
    if request.claim is not None and not is_quorum:
        raise PairRefused(Refusal.NOT_QUORUM)
    if record.is_restoring and not (request.force or request.verb is PairVerb.TAKEOVER):
        raise PairRefused(Refusal.RESTORING)


def _should_arm(record: PairRecord, request: PairRequest) -> bool:
    """Return ``should_arm`` for the epoch of a quorum disk that results from ``request``, which is not a takeover."""
    if request.should_arm or request.verb is PairVerb.RELEASE:
        return True
    if request.claim is not None:
        return False  # the late loser of this race would win too
    if record.committed.owner is not None:
        # After a resync, the owner can renew again.
        return record.committed.should_arm and request.verb in _ADJUSTING_VERBS
    return _is_in_service(record, request)


def _is_in_service(record: PairRecord, request: PairRequest) -> bool:
    """Return True if a quorum disk must be armed whenever it has no owner.

    A pair from ``cci paircreate`` follows only the operator's splits and resyncs until its first win. If the operator
    has armed it, it is also armed after the loss of a replica.
    """
    committed = record.basis
    has_lost_replica = request.verb is PairVerb.TAKEOVER or bool(record.quarantined)
    return committed.should_arm or committed.owner is not None or (record.state is PairState.PSUS and has_lost_replica)


def needs_new_wwid(record: PairRecord, source: Side, *, is_quorum: bool, is_split_brain: bool) -> bool:
    """Return True if a resync from ``source`` is known to discard writes that a P-VOL has acknowledged.

    Hosts must not continue on the older data unawares, and only a new WWID stops them on all their paths. The WWID
    stays if the source is merely assumed to be stale. A quorum disk also keeps its WWID, because its cluster must not
    lose the disk, unless a replica is quarantined (may lack any region). ``is_split_brain`` is True if the replica that
    a takeover has superseded has writes of its own.
    """
    committed = record.committed
    pending = record.pending_restore
    is_p_vol = source is Side.P_VOL

    def includes_source(serials: Iterable[str]) -> bool:
        return any((each == committed.p_serial) is is_p_vol for each in serials)

    if is_quorum and not record.quarantined:
        return False

    # The source is the target of an unfinished copy, is quarantined, or lacks the writes of a lost peer.
    is_complete = record.was_in_sync or committed.source is source
    if not is_complete or includes_source(record.quarantined) or committed.is_survivor_stale:
        return True

    # A resync from the P-VOL discards any writes of the peer. After a takeover, that needs a new WWID only if neither a
    # restore nor the takeover itself has already changed the WWID.
    if is_p_vol and committed.superseded:
        return is_split_brain and record.basis.wwid == committed.wwid and not committed.has_new_wwid
    if is_p_vol:
        return record.is_known_stale(committed.p_serial)

    # A resync from the S-VOL discards the P-VOL's writes. No host saw those of an aborted restore, so only the writes
    # before that restore count.
    if pending is not None and pending.is_aborted and committed.p_serial in record.quarantined:
        return pending.was_peer_stale
    return committed.p_serial in record.ahead or committed.has_new_wwid or includes_source(record.disk_failed)


def needs_new_wwid_without(record: PairRecord, serial: str) -> bool:
    """Return :func:`needs_new_wwid` for the resync that follows if the local array ``serial`` gives up its replica."""
    source = Side.S_VOL if record.committed.p_serial == serial else Side.P_VOL
    is_split_brain = record.committed.superseded == serial and serial in record.ahead
    return needs_new_wwid(with_quarantined(record, serial), source, is_quorum=False, is_split_brain=is_split_brain)


def _with_new_wwid(value: PairEpoch) -> PairEpoch:
    return replace(value, wwid=value.wwid and derive_wwid(value.wwid, value.epoch, value.p_serial))


def _check_owner(record: PairRecord, request: PairRequest, *, is_swap: bool) -> None:
    """Raise PairRefused if a resync would take a quorum volume from its owner.

    That is a swap without a claim, or a rival's claim while the pair is split only for a restore.
    """
    committed = record.committed
    if committed.owner is None or committed.is_owned_by(request.serial, request.claim):
        return

    is_unclaimed_swap = request.claim is None and is_swap
    is_claim_during_restore = request.claim is not None and record.pending_restore is not None
    if is_unclaimed_swap or is_claim_during_restore:
        raise PairRefused(Refusal.OWNED, committed.owner)


def is_swap_in_pair(record: PairRecord, request: PairRequest) -> bool:
    """Return True if ``request`` moves the P-VOL of an active/active pair to the requester without leaving PAIR.

    The replicas are equal, so no copy is needed. The epoch keeps the arbiter, so a fault during the swap ends in an
    ordinary tiebreak. Figure 4 does not apply, because it knows no active/active pairs.
    """
    is_swap = request.verb is PairVerb.SWAP_RESYNC and request.claim is None
    return is_swap and _is_ready_active_active(record) and record.committed.p_serial != request.serial


def _is_ready_active_active(record: PairRecord) -> bool:
    """Return True for a pair in PAIR that has an arbiter because of its mode, and not because of a setting."""
    has_arbiter = record.state is PairState.PAIR and bool(record.committed.arbiter)
    return has_arbiter and not _has_failover_setting(record.committed)


def _has_failover_setting(epoch: PairEpoch) -> bool:
    return epoch.settings is not None and epoch.settings.has_auto_failover


def _handover_epoch(base: PairEpoch, record: PairRecord, request: PairRequest, other_serial: str) -> PairEpoch:
    """Return the epoch that leaves the pair to the peer. A quorum disk keeps an owner there, and is otherwise armed."""
    if not record.can_hand_over(request.serial):
        raise PairRefused(Refusal.SUSPENDED_BY_ERROR, "the peer may lack acknowledged writes")

    value = replace(base, p_serial=other_serial, source=Side.P_VOL)
    if value.owner is not None and value.owner.serial != other_serial:
        return replace(value, owner=None, should_arm=True)
    return value


def _check_can_delete(record: PairRecord) -> None:
    if record.committed.owner is not None:
        raise PairRefused(Refusal.OWNED, record.committed.owner)  # any host could write the unpaired volume
    if _p_vol_lacks_data(record):
        # Hosts of the P-VOL would lose the regions that it has not fetched yet.
        copying = record.state is PairState.COPY
        raise PairRefused(Refusal.COPYING if copying else Refusal.SUSPENDED_BY_ERROR, "only the secondary is complete")


def make_delete_epoch(record: PairRecord, number: int, serials: Iterable[str]) -> PairEpoch:
    """Return the SMPL epoch ``number`` that deletes the pair of the arrays ``serials``.

    Only a current replica keeps the pair's WWID: the P-VOL, or else the S-VOL. If both may lack data, neither does.
    """
    committed = record.basis
    candidates = sorted(serials, key=lambda serial: serial != committed.p_serial) if committed.wwid else []
    holder = next((serial for serial in candidates if not record.may_lack_data(serial)), "")
    return PairEpoch(epoch=number, wwid=committed.wwid, wwid_holder=holder)


def _create_epoch(
    base: PairEpoch, committed: PairEpoch, request: PairRequest, other_serial: str, volume_ids: Mapping[str, str]
) -> PairEpoch:
    p_serial = other_serial if request.remote_p_vol else request.serial
    wwid = committed.wwid_at(p_serial, volume_ids.get(p_serial, ""))
    state = PairState.PAIR if request.no_copy else PairState.COPY
    fence = request.fence or FenceLevel.NEVER
    base = replace(base, size_bytes=request.size_bytes)
    return replace(
        base, p_serial=p_serial, state=state, source=Side.P_VOL, fence=fence, owner=None, wwid=wwid, wwid_holder=""
    )


def _adjusted_epoch(
    base: PairEpoch,
    committed: PairEpoch,
    request: PairRequest,
    settings: PairSettings | None,
    *,
    is_active_active: bool,
) -> PairEpoch:
    """Return ``base`` with a new arbiter, size or settings. The state and the roles stay. Raises PairRefused."""
    if request.verb is PairVerb.SELECT_ARBITER:
        if not (is_active_active or _has_failover_setting(committed)):
            # Without automatic failover, the P-VOL continues with no tiebreak, so the S-VOL must never win one.
            raise PairRefused(Refusal.NOT_CONFIGURED, "only a pair with automatic failover has an arbiter")
        # A pair that is joining a group becomes a member only at its second arbiter selection. If the first is in doubt
        # at a failover, the group may move without the pair.
        return replace(base, is_joining=committed.is_joining and not committed.arbiter)

    base = replace(base, arbiter=committed.arbiter)  # GROW and CONFIGURE keep the arbiter
    if request.verb is PairVerb.GROW:
        return replace(base, size_bytes=max(committed.size_bytes, request.size_bytes))
    assert settings is not None
    return _configure_epoch(base, settings, is_active_active=is_active_active)


def _configure_epoch(base: PairEpoch, settings: PairSettings, *, is_active_active: bool) -> PairEpoch:
    """Return ``base`` with new settings. A pair that changes its group leaves its arbiter to the old one."""
    old = base.settings or settings
    keeps_fence = settings.fence is old.fence and not settings.has_auto_failover
    value = replace(base, settings=settings, fence=base.fence if keeps_fence else settings.fence)

    if not (is_active_active or settings.has_auto_failover):
        return replace(value, arbiter="", is_joining=False)
    if settings.group != old.group:
        return replace(value, arbiter="", is_joining=True)
    return value


def _p_vol_lacks_data(record: PairRecord) -> bool:
    """Return True if the P-VOL is the target of an unfinished copy, so that some data is only on the S-VOL."""
    is_unsynced = record.state is PairState.COPY or (record.state is PairState.PSUE and not record.was_in_sync)
    return is_unsynced and record.committed.source is Side.S_VOL


def _split_epoch(base: PairEpoch, record: PairRecord, request: PairRequest) -> PairEpoch:
    if request.should_arm:
        return replace(base, state=record.state)
    if _p_vol_lacks_data(record):
        # After a split, the P-VOL could no longer fetch the regions that it lacks.
        raise PairRefused(Refusal.COPYING)
    return replace(base, s_vol_writable=request.s_vol_writable, s_vol_readable=request.s_vol_readable)


def changes_split_access(record: PairRecord, request: PairRequest) -> bool:
    """Return True if ``request`` only allows or forbids reads of an S-VOL that is already split."""
    committed = record.committed
    if request.verb is not PairVerb.SPLIT or not request.force or record.state is not PairState.PSUS:
        return False
    if committed.s_vol_writable or request.s_vol_writable or record.pending_restore is not None:
        return False
    return request.s_vol_readable != committed.s_vol_readable


def _release_epoch(base: PairEpoch, record: PairRecord, request: PairRequest) -> PairEpoch:
    committed = record.committed
    if request.lifts_fence:
        if record.has_active_owner:
            raise PairRefused(Refusal.OWNED, committed.sole_writer)  # its cluster is running, and needs the fence
        return replace(base, owner=None, winner=None if base.winner is None else "")

    if not committed.is_owned_by(request.serial, request.claim):
        raise PairRefused(Refusal.EPOCH_CHANGED, "the nexus is not the owner")
    return replace(base, owner=None, s_vol_writable=False)


def _resync_epoch(
    base: PairEpoch, record: PairRecord, request: PairRequest, new_role: PairRole, p_vol_written: bool
) -> PairEpoch:
    """Return ``base`` as the epoch that starts a resync, with the requester in ``new_role``. Raises PairRefused.

    The source is the side that the request names. Otherwise it is the old P-VOL, unless a swap promotes an S-VOL that
    has writes of its own.
    """
    committed = record.basis
    swapped = (new_role is PairRole.P_VOL) != (committed.role_at(request.serial) is PairRole.P_VOL)
    source = request.good_side or Side.P_VOL
    if swapped and request.good_side is Side.NONE and request.s_vol_written:
        if p_vol_written:
            raise PairRefused(Refusal.BOTH_WRITTEN)
        source = Side.S_VOL

    if request.claim is not None and new_role is not PairRole.P_VOL:
        raise PairRefused(Refusal.IS_S_VOL, "ownership can be claimed only at the primary site")

    # Force accepts a damaged source, but never the empty replica of a replaced array.
    if committed.empty_at and _side_at(committed, committed.empty_at) is source:
        raise PairRefused(Refusal.RECORD_LOST)
    if not request.force:
        _check_resync_source(record, request, source, p_vol_written)

    is_half_copied = _spreads_half_copy(record, request, source)
    is_source_quarantined = any(_side_at(committed, serial) is source for serial in record.quarantined)
    if swapped:
        source = Side.S_VOL if source is Side.P_VOL else Side.P_VOL  # convert from the old roles to the new ones

    return replace(
        base,
        p_serial=request.serial if new_role is PairRole.P_VOL else committed.p_serial,
        source=source,
        owner=committed.owner if request.claim is None else Owner(request.serial, request.claim),
        size_bytes=record.size_bytes,
        is_forced=request.force,
        rejects_rollback=request.force and not is_source_quarantined,
        is_repair=request.is_repair,
        is_half_copied=is_half_copied,
        # The resync ends the effects of a split, a takeover and the replacement of an array.
        s_vol_writable=False,
        s_vol_readable=False,
        superseded="",
        is_restored=False,
        has_new_wwid=False,
        empty_at="",
        should_rebuild=False,
        is_survivor_stale=False,
    )


def _side_at(epoch: PairEpoch, serial: str) -> Side:
    return Side.P_VOL if serial == epoch.p_serial else Side.S_VOL


def _spreads_half_copy(record: PairRecord, request: PairRequest, good: Side) -> bool:
    """Return True if the resync source ``good`` has half-copied data."""
    if request.force and not record.was_in_sync and good is not record.committed.source:
        return True
    return record.is_half_copied and not (record.committed.promotes_half_copy and good is Side.S_VOL)


def _is_unfinished_copy(record: PairRecord, serial: str) -> bool:
    """Return True if a copy to the replica at the array ``serial`` was interrupted, or has yet to fill a new store."""
    return is_partly_overwritten(record, serial) or (record.has_new_store and serial in record.quarantined)


def _check_resync_source(record: PairRecord, request: PairRequest, good: Side, p_vol_written: bool) -> None:
    """Raise PairRefused if the resync source ``good`` is quarantined, inconsistent or has lost writes."""
    committed = record.committed
    # A lost array had writes that the survivor lacks, and they may still be recoverable from its volumes.
    if committed.is_survivor_stale and request.claim is None:
        raise PairRefused(Refusal.STALE)

    # If both replicas are quarantined, neither is better, so it is enough that the operator names one.
    quarantined = {_side_at(committed, serial) for serial in record.quarantined}
    if good in quarantined and (len(quarantined) == 1 or request.good_side is Side.NONE):
        raise PairRefused(Refusal.ROLLED_BACK, f"the {good.label}")

    unfinished = not record.was_in_sync and (record.state is PairState.PSUE or p_vol_written)
    if unfinished and good is not committed.source:
        # The target of the interrupted copy still has old regions, so using it as the source requires force.
        raise PairRefused(Refusal.INCONSISTENT, f"only the {committed.source.label} is complete")

    failed = {_side_at(committed, serial) for serial in record.disk_failed}
    # A disk that failed during a split (PSUS) is accepted as the source. It has lost only writes of the hosts at its
    # own site, and those hosts got the error.
    if good in failed and record.state is PairState.PSUE:
        raise PairRefused(Refusal.STALE, f"the disk of the {good.label} has lost writes")


def make_takeover_epoch(
    record: PairRecord, request: PairRequest, *, other_serial: str, is_quorum: bool = False
) -> PairEpoch:
    """Return the epoch with which the array ``request.serial`` takes over without the peer's vote.

    The peer's replica becomes superseded: when the peer adopts the epoch, it has an S-VOL in PSUE until a resync names
    the source.

    A takeover with old data changes the WWID, because a host with paths to both arrays would otherwise continue on that
    data without an error. The cases for the local replica are:

    - It is up to date: the WWID stays.
    - Its resync image (the snapshot from before a resync) is in ``request.images``, to be restored: the WWID changes.
    - It is superseded, stale, inconsistent or quarantined, or has lost writes: only ``request.force`` accepts it. The
      WWID changes, except as in :func:`_hands_split_disk_to_rival`.

    Raises PairRefused if force is needed but not given, or if the replica is the empty one of a replaced array.
    """
    committed = record.basis

    if committed.empty_at == request.serial:
        raise PairRefused(Refusal.RECORD_LOST)

    # A replica that is only assumed to be stale counts as up to date, unless the operator uses force.
    known = replace(record, ahead=()) if record.is_peer_ahead_assumed and not request.force else record
    restores = record.image in request.images
    is_up_to_date = not (restores or known.may_lack_data(request.serial) or request.serial in record.disk_failed)
    if not (is_up_to_date or restores or request.force):
        raise PairRefused(Refusal.STALE)

    keeps_wwid = is_up_to_date or (not restores and _hands_split_disk_to_rival(record, request))

    # The host that owns a quorum disk stays the owner only if it has won the disk at this array.
    owner = committed.owner if committed.owner is not None and committed.owner.serial == request.serial else None
    promotes_half_copy = _is_unfinished_copy(record, request.serial) and not restores
    value = PairEpoch(
        epoch=next_unused_epoch(record),
        p_serial=request.serial,
        state=PairState.PSUE,
        source=Side.P_VOL,
        fence=committed.fence,
        owner=owner if request.claim is None else Owner(request.serial, request.claim),
        should_arm=is_quorum and owner is None and request.claim is None and _is_in_service(record, request),
        superseded=other_serial,
        wwid=committed.wwid,
        empty_at=committed.empty_at,
        should_rebuild=committed.should_rebuild,
        size_bytes=record.required_bytes,
        is_restored=restores or record.has_restored(request.serial),
        has_new_wwid=not keeps_wwid or committed.has_new_wwid,
        settings=committed.settings,
        write_cache=record.write_cache,
        is_half_copied=record.has_half_copy(request.serial) or promotes_half_copy,
    )
    value = with_winner(value, committed, is_quorum=is_quorum)
    return value if keeps_wwid else _with_new_wwid(value)


def _hands_split_disk_to_rival(record: PairRecord, request: PairRequest) -> bool:
    """Return True if a takeover replaces the owner of a split quorum disk, and loses only that owner's writes.

    The disk keeps its WWID, so that the new owner can use it without a rescan. The only host that could continue on
    old data is the former owner, whose writes now conflict.
    """
    former = record.committed.owner
    if former is None or request.claim is None or request.claim.initiator_name == former.nexus.initiator_name:
        return False
    is_intact = record.was_in_sync and not (record.quarantined or record.disk_failed)
    return record.state is PairState.PSUS and is_intact


SWAP_VERBS = (PairVerb.SWAP_RESYNC, PairVerb.SWAP_RECOVER)

type NextEpoch = Callable[[str, PairRecord, PairRequest], PairEpoch]
"""A function that returns the next epoch of the named pair or raises PairRefused, like :func:`next_epoch`."""


def proposed_epochs(
    group: str, records: RecordsByPair, addressed: str, request: PairRequest, next_epoch: NextEpoch
) -> dict[str, PairEpoch]:
    """Return the next epoch of each pair that ``request`` changes, by pair name.

    ``addressed`` is the pair to which the command was sent. It is never skipped, and the request's expected epoch and
    ownership claim apply only to it. If several pairs change, their epochs are tagged with the group name ``group``, so
    that they commit together. Raises PairRefused, naming the pair, if any pair refuses.
    """
    values = {}
    for name in lock_order(records):
        record = records[name]
        if request.verb in _RESYNC_VERBS:
            record = replace(record, state=record.visible_state)  # an armed quorum disk counts as split

        is_addressed = name == addressed
        if not is_addressed:
            if _is_skipped(record, request):
                continue
            if _is_win(request) and record.committed.s_vol_writable:  # the swap would keep the S-VOL's own writes
                raise PairRefused(Refusal.WRITABLE_SPLIT, f"pair {name}")

        # The transition table is for a single pair. It would refuse some valid steps, such as a group's swap from PAIR.
        pair_request = request if is_addressed else replace(request, claim=None, expected_epoch=0)
        is_group_step = request.group or not is_addressed or record.committed.is_joining
        fitted_record, fitted_request = _fit_to_transitions(record, pair_request, is_group_step=is_group_step)
        try:
            values[name] = next_epoch(name, fitted_record, fitted_request)
        except PairRefused as refused:
            if len(records) == 1:
                raise
            raise PairRefused(
                refused.refusal, f"pair {name} refused, so no pair of group {group} was changed"
            ) from None

        if records[name].state is PairState.PAIR and _keeps_mirroring(request):
            # A change of the quorum owner or a planned swap stays in PAIR, because the replicas are equal. In COPY, the
            # target would count as inconsistent if the source were lost. The arbiter stays too, so that both arrays use
            # the same witness register in a tiebreak, even if the peer misses this epoch.
            arbiter = record.committed.arbiter
            values[name] = replace(values[name], state=PairState.PAIR, source=Side.P_VOL, arbiter=arbiter)

    if len(values) > MAX_GROUP_PAIRS:
        raise PairRefused(Refusal.BUSY, f"{len(values)} pairs; at most {MAX_GROUP_PAIRS} can change together")
    return {name: replace(value, group=group) for name, value in values.items()} if len(values) > 1 else values


def _fit_to_transitions(
    record: PairRecord, request: PairRequest, *, is_group_step: bool
) -> tuple[PairRecord, PairRequest]:
    """Adjust the state or the request in the valid cases that the transition table of a single pair would refuse."""
    if _names_owner_of_armed_p_vol(record, request):
        return replace(record, state=PairState.PSUE), request  # the table refuses a takeover at a P-VOL in PSUS
    if not (is_group_step or _is_planned_swap(request)):
        return record, request

    needs_split = record.state is PairState.PAIR and not _is_ready_active_active(record)
    if request.verb in SWAP_VERBS and request.claim is None and needs_split:
        return replace(record, state=PairState.PSUS), request  # one epoch both splits and swaps
    if request.verb is PairVerb.RECOVER and not request.force and _is_copy_interrupted(record):
        # Only the source of the interrupted copy is complete, so this pair keeps its direction.
        is_repair = request.is_repair and request.good_side is record.committed.source
        return record, replace(request, good_side=record.committed.source, is_repair=is_repair)
    return record, request


def is_ownership_change(request: PairRequest) -> bool:
    """Return True for a shim's claim of a quorum disk, the owner's release, and the automatic arming."""
    is_arming = request.verb is PairVerb.SPLIT and request.should_arm
    return _is_win(request) or request.verb is PairVerb.RELEASE or is_arming


def make_ownership_epoch(record: PairRecord, request: PairRequest) -> PairEpoch:
    """Return the epoch of a claim, a release or the arming of a quorum disk whose array continues alone.

    The pair stays in PSUE, so ``should_arm`` takes the place of PSUS in Figure 4. Raises PairRefused.
    """
    _check_preconditions(record, request, is_quorum=True)
    committed = record.basis
    base = replace(committed, epoch=committed.epoch + 1, state=PairState.PSUE, group="", should_arm=True)
    base = with_winner(base, committed, is_quorum=True)

    if request.verb is PairVerb.RELEASE:
        return _release_epoch(base, record, request)
    if request.claim is None:
        return base

    if committed.should_arm or committed.is_owned_by(request.serial, request.claim):
        return with_winner(replace(base, owner=Owner(request.serial, request.claim), should_arm=False), base)
    if committed.owner is None:
        raise PairRefused(Refusal.SUSPENDED_BY_ERROR)
    raise PairRefused(Refusal.OWNED, committed.owner)


def _keeps_mirroring(request: PairRequest) -> bool:
    return is_ownership_change(request) or _is_planned_swap(request)


def _is_win(request: PairRequest) -> bool:
    """Return True for the command with which a shim claims a quorum disk (steps 114 and 115 of Figure 5)."""
    return request.claim is not None and request.verb in (PairVerb.RESYNC, PairVerb.SWAP_RESYNC)


def _is_planned_swap(request: PairRequest) -> bool:
    return request.verb is PairVerb.SWAP_RESYNC and request.no_copy


def _names_owner_of_armed_p_vol(record: PairRecord, request: PairRequest) -> bool:
    """Return True for the only takeover that a split P-VOL needs: it accepts writes, but no host can win it alone."""
    names_owner = request.verb is PairVerb.TAKEOVER and request.claim is not None
    return names_owner and record.state is PairState.PSUS and record.committed.p_serial == request.serial


def _is_copy_interrupted(record: PairRecord) -> bool:
    """Return True if a fault suspended the pair during a copy, so that only the source of that copy is complete."""
    return record.state is PairState.PSUE and not record.was_in_sync


def _is_skipped(record: PairRecord, request: PairRequest) -> bool:
    """Return True if a request to the whole group leaves this pair out, as unpaired or already in the wanted state."""
    role = record.committed.role_at(request.serial)
    state = record.state
    if request.verb is PairVerb.CREATE:
        return False
    if role is PairRole.SMPL:
        return True

    refusal = TRANSITIONS[(role, state), request.verb]
    match request.verb:
        case PairVerb.SPLIT:
            return refusal is Refusal.ALREADY_SUSPENDED and not changes_split_access(record, request)
        case PairVerb.RESYNC | PairVerb.RECOVER:
            return refusal in (Refusal.COPYING, Refusal.MIRRORING)
        case PairVerb.DELETE | PairVerb.SELECT_ARBITER | PairVerb.GROW | PairVerb.CONFIGURE:
            return False
        case PairVerb.HAND_OVER:  # P-VOLs move together or not at all
            return role is PairRole.S_VOL and state is not PairState.PAIR
        case PairVerb.TAKEOVER:  # a P-VOL that already accepts writes needs no takeover
            is_writable = role is PairRole.P_VOL and (state is PairState.PSUS or _accepts_writes_alone(record))
            return is_writable and record.image not in request.images
    return role is PairRole.P_VOL  # a swap has nothing to move


def _accepts_writes_alone(record: PairRecord) -> bool:
    """Return True if a suspended P-VOL is certain to accept writes. With an arbiter, it may be awaiting a tiebreak."""
    committed = record.committed
    has_arbiter = committed.arbiter or (record.prepared is not None and record.prepared.arbiter)
    is_blocked = has_arbiter or record.may_lack_data(committed.p_serial)
    is_blocked = is_blocked or record.awaits_handshake(committed.p_serial)
    return record.effective_fence is FenceLevel.NEVER and not is_blocked


def common_leader(records: RecordsByPair, serials: Iterable[str]) -> str:
    """Return the serial number of the array that leads all these pairs. Raises PairRefused if the leaders differ."""
    serials = tuple(serials)
    leaders = {leader_serial(record.committed, serials) for record in records.values()}
    if len(leaders) != 1:
        raise PairRefused(Refusal.GROUP_DIVIDED)
    return leaders.pop()
