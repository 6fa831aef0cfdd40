"""What a request asks to be decided about one pair, or why it is refused (Figure 4, the rules of ownership). Pure."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Any

from storage_model.nexus import ITNexus, nexus_fields, nexus_from, uint32
from storage_model.pair import Owner, PairEpoch, PairRecord, PairRefused, another_disk
from storage_model.pair_record import after_all_known
from storage_model.pair_state import TRANSITIONS, FenceLevel, PairRole, PairState, PairVerb, Refusal, Side

_RESYNCS = (PairVerb.RESYNC, PairVerb.SWAP_RESYNC, PairVerb.RECOVER, PairVerb.SWAP_RECOVER)


@dataclass(frozen=True, slots=True)
class PairRequest:
    """A pair-control command on its way to the array that serialises the pair.

    ``serial`` is the array that received it; ``expected_epoch`` 0 makes it unconditional. ``claim`` is the nexus for
    whom a RESYNC or SWAP RESYNC claims ownership. ``s_vol_written``: the requesting S-VOL took writes of its own since
    the split. ``force``: the operator accepts that acknowledged writes are discarded. ``group``: it is about every pair
    of the pair's consistency group. ``arbiter`` is the one to APPOINT.
    """

    verb: PairVerb
    serial: str
    expected_epoch: int = 0
    claim: ITNexus | None = None
    fence: FenceLevel | None = None
    good_side: Side = Side.NONE
    s_vol_writable: bool = False
    remote_p_vol: bool = False
    no_copy: bool = False
    s_vol_written: bool = False
    force: bool = False
    group: bool = False
    arbiter: str = ""

    def encode(self) -> str:
        """One line of JSON for the link."""
        claim = None if self.claim is None else nexus_fields(self.claim)
        fields = {name: getattr(self, name) for name in self.__slots__ if name != "arbiter"}  # it is never forwarded
        fields.update(
            verb=self.verb.name, claim=claim, fence=self.fence and self.fence.name, good_side=self.good_side.name
        )
        return json.dumps(fields)

    @classmethod
    def decode(cls, text: str) -> "PairRequest":
        """From :meth:`encode`'s form; raises ValueError on anything else."""
        try:
            fields: dict[str, Any] = json.loads(text)
            if fields["claim"] is not None:
                fields["claim"] = nexus_from(*fields["claim"])
            fields["expected_epoch"] = uint32(fields["expected_epoch"])
            fields["serial"] = str(fields["serial"])
            fields["verb"] = PairVerb[fields["verb"]]
            fields["fence"] = FenceLevel[fields["fence"]] if fields["fence"] else None
            fields["good_side"] = Side[fields["good_side"]]
            return cls(**fields)
        except (KeyError, TypeError, ValueError, AttributeError, RecursionError) as error:
            raise ValueError(f"not a pair request: {text[:80]!r}: {error!r}") from None


def keeps_ownership(record: PairRecord, request: PairRequest, coming: PairEpoch | None) -> bool:
    """True if the claim's nexus owns the pair already, so that the owner's repeated RESERVE needs no transition.

    In COPY, PAIR and PSUE Figure 4 refuses everybody else, so the owner is told GOOD at once. In PSUS the pair is
    armed: another site's swap resync would be normal, so the owner has to win an epoch like everybody else (Figure
    12). While an epoch is ``coming`` that it owns, too, it is the owner either way.
    """
    claims = request.claim is not None and request.verb not in (PairVerb.RELEASE, PairVerb.TAKEOVER)
    expected = request.expected_epoch in (0, record.decided.epoch)
    if not claims or not expected or not record.decided.owned_by(request.serial, request.claim):
        return False
    if coming is not None:
        return coming.owned_by(request.serial, request.claim)
    return record.state is not PairState.PSUS


def next_epoch(
    record: PairRecord,
    request: PairRequest,
    *,
    other_serial: str,
    quorum: bool,
    p_vol_written: bool,
    media: Mapping[str, str] = MappingProxyType({}),
    stretched: bool = False,
    alone: bool = False,
) -> PairEpoch:
    """The value that ``request`` asks to be decided, from Figure 4 and the rules of ownership.

    ``other_serial`` is the array that ``request.serial`` is not; ``p_vol_written`` says that the P-VOL took writes
    since the split; ``media`` are the identities of both arrays' volumes, by serial number. ``alone``: the pair is
    stretched, and its P-VOL's array has gone on without the other one. Raises PairRefused.
    """
    decided = record.decided
    if request.expected_epoch and request.expected_epoch != decided.epoch:
        raise PairRefused(Refusal.EPOCH_MOVED, f"read {request.expected_epoch}, now {decided.epoch}")
    if request.claim is not None and not quorum:
        raise PairRefused(Refusal.NOT_QUORUM)
    if stretched and request.claim is not None and request.verb is not PairVerb.TAKEOVER:
        return _owned_while_mirroring(record, request, alone)
    role = decided.role_of(request.serial)
    outcome = TRANSITIONS[(role, record.state), request.verb]
    if isinstance(outcome, Refusal):
        raise PairRefused(outcome)
    new_role, new_state = outcome
    if request.verb is PairVerb.TAKEOVER:
        return forced_epoch(record, request, other_serial=other_serial)
    base = replace(
        decided,
        epoch=decided.epoch + 1,
        state=new_state,
        arm=False,
        group="",
        forced=False,
        arbiter=request.arbiter,  # that of the epoch before may have been asked
    )
    if request.verb is PairVerb.APPOINT:
        return base
    if request.verb is PairVerb.CREATE:
        return _created(base, decided, request, other_serial, media)
    if request.verb is PairVerb.DELETE:
        if decided.owner is not None and not request.force:
            raise PairRefused(Refusal.OWNED, str(decided.owner))  # without a pair, anybody may write the volume
        if _p_vol_lacks_data(record) and not request.force:
            # What the P-VOL has promised and not fetched yet it would not show any more.
            copying = record.state is PairState.COPY
            raise PairRefused(Refusal.COPYING if copying else Refusal.SUSPENDED_BY_ERROR, "only the S-VOL is complete")
        return deleted_epoch(decided, base.epoch)
    if request.verb is PairVerb.SPLIT:
        return _split(base, record, request)
    if request.verb is PairVerb.RELEASE:
        return _released(base, record, request)
    assert request.verb in _RESYNCS, f"nothing says what {request.verb} leads to"
    if new_role is not role and decided.owner is not None and request.claim is None and not stretched:
        raise PairRefused(Refusal.OWNED, str(decided.owner))
    return _resynced(base, record, request, new_role, p_vol_written)


def _owned_while_mirroring(record: PairRecord, request: PairRequest, alone: bool) -> PairEpoch:
    """A claim of a stretched pair, or its release: as RESERVE and RELEASE of one unit, whichever array has the host.

    The P-VOL follows its owner; nothing has to be copied for that. An owner at an array that was left behind is none.
    He is at the S-VOL's array where the disk of his own has failed.
    """
    decided, claim = record.decided, request.claim
    assert claim is not None
    kept = replace(decided, epoch=decided.epoch + 1, state=record.state, group="", forced=False)
    if request.verb is PairVerb.RELEASE:
        if not decided.owned_by(request.serial, claim):
            raise PairRefused(Refusal.EPOCH_MOVED, "the nexus is not the owner")
        return replace(kept, owner=None)
    owner = decided.owner
    if owner is not None and owner.serial != decided.outdated and not (alone and owner.serial != request.serial):
        raise PairRefused(Refusal.OWNED, str(decided.owner))
    role = decided.role_of(request.serial)
    if record.state is not PairState.PAIR and (role, record.state) != (PairRole.P_VOL, PairState.PSUE):
        refusal = TRANSITIONS[(role, record.state), PairVerb.APPOINT]
        raise PairRefused(refusal if isinstance(refusal, Refusal) else Refusal.BUSY)
    return replace(kept, p_serial=request.serial, owner=Owner(request.serial, claim))


def deleted_epoch(decided: PairEpoch, number: int) -> PairEpoch:
    """The pair is no more: the disk that hosts know is the P-VOL alone."""
    return PairEpoch(epoch=number, disk=decided.disk, disk_at=decided.p_serial if decided.disk else "")


def _created(
    base: PairEpoch, decided: PairEpoch, request: PairRequest, other_serial: str, media: Mapping[str, str]
) -> PairEpoch:
    p_serial = other_serial if request.remote_p_vol else request.serial
    disk = decided.disk_of(p_serial, media.get(p_serial, ""))
    state = PairState.PAIR if request.no_copy else PairState.COPY
    fence = request.fence or FenceLevel.NEVER
    return replace(
        base, p_serial=p_serial, state=state, source=Side.P_VOL, fence=fence, owner=None, disk=disk, disk_at=""
    )


def _p_vol_lacks_data(record: PairRecord) -> bool:
    """After a swap the P-VOL serves what it still has to fetch from the S-VOL, until both are equal."""
    unequal = record.state is PairState.COPY or (record.state is PairState.PSUE and not record.equal)
    return unequal and record.decided.source is Side.S_VOL


def _split(base: PairEpoch, record: PairRecord, request: PairRequest) -> PairEpoch:
    if _p_vol_lacks_data(record):
        # Split now, it would be left without what it has not fetched yet.
        raise PairRefused(Refusal.COPYING)
    return replace(base, s_vol_writable=request.s_vol_writable)


def _released(base: PairEpoch, record: PairRecord, request: PairRequest) -> PairEpoch:
    if not record.decided.owned_by(request.serial, request.claim):
        raise PairRefused(Refusal.EPOCH_MOVED, "the nexus is not the owner")
    if record.state is PairState.COPY and record.decided.source is Side.S_VOL:
        return replace(base, state=PairState.COPY, owner=None, arm=True)
    return replace(base, owner=None, s_vol_writable=False, arm=record.state is PairState.PSUE)


def _resynced(
    base: PairEpoch, record: PairRecord, request: PairRequest, new_role: PairRole, p_vol_written: bool
) -> PairEpoch:
    decided = record.decided
    swapped = (new_role is PairRole.P_VOL) != (decided.role_of(request.serial) is PairRole.P_VOL)
    good = request.good_side or Side.P_VOL
    if swapped and request.good_side is Side.NONE and request.s_vol_written:
        if p_vol_written:
            raise PairRefused(Refusal.BOTH_WRITTEN)
        good = Side.S_VOL
    if request.claim is not None and new_role is not PairRole.P_VOL:
        raise PairRefused(Refusal.IS_S_VOL, "an owner is at the P-VOL's array")
    if not request.force:
        _check_good(record, request, good, p_vol_written)
    if swapped:
        good = Side.S_VOL if good is Side.P_VOL else Side.P_VOL  # named by the old roles, recorded by the new ones
    owner = decided.owner if request.claim is None else Owner(request.serial, request.claim)
    p_serial = request.serial if new_role is PairRole.P_VOL else decided.p_serial
    arm = decided.arm and request.claim is None  # its owner has released, and a fault kept it from the split
    base = replace(base, p_serial=p_serial, source=good, owner=owner, forced=request.force, arm=arm)
    return replace(base, s_vol_writable=False, outdated="")


def _check_good(record: PairRecord, request: PairRequest, good: Side, p_vol_written: bool) -> None:
    """Raises PairRefused where data would be discarded for older or incomplete data that nobody insists on."""
    decided = record.decided
    doubted = {Side.P_VOL if serial == decided.p_serial else Side.S_VOL for serial in record.turned_back}
    if good in doubted and (len(doubted) == 1 or request.good_side is Side.NONE):
        raise PairRefused(Refusal.TURNED_BACK, f"the {good.name}")
    unfinished = not record.equal and (record.state is PairState.PSUE or p_vol_written)
    if unfinished and good is not decided.source:
        # The copy broke off: the other side has regions that were never brought up to date (never promoted by itself).
        raise PairRefused(Refusal.INCOMPLETE, f"only the {decided.source.name} is complete; force to discard it")
    lossy = {Side.P_VOL if serial == decided.p_serial else Side.S_VOL for serial in record.lost}
    if good in lossy and record.state is PairState.PSUE:  # in PSUS its hosts have heard of it, and nobody else
        raise PairRefused(Refusal.OUTDATED, f"the disk of the {good.name} has lost writes")


def forced_epoch(record: PairRecord, request: PairRequest, *, other_serial: str) -> PairEpoch:
    """The value that an operator's forced takeover makes at ``request.serial``, without the other array's vote.

    The half that is left behind is outdated from here on: whoever adopts this epoch there is the S-VOL of a pair in
    PSUE, and stays so until a resync names the good side. Raises PairRefused: a half that is outdated or behind, was
    never complete, or has lost writes is promoted only if ``request.force`` says that it is meant. Hosts then find
    another disk: who has paths to both arrays would go on, without an error, on data of the past.
    """
    decided = record.decided
    owner = decided.owner if decided.owner is not None and decided.owner.serial == request.serial else None
    own_side = Side.P_VOL if request.serial == decided.p_serial else Side.S_VOL
    whole = (record.equal or decided.source is own_side) and request.serial not in (*record.lost, *record.turned_back)
    behind = (own_side is Side.S_VOL or not decided.outdated) and record.is_behind(request.serial)
    current = whole and not behind and decided.outdated != request.serial
    if not current and not request.force:
        raise PairRefused(Refusal.OUTDATED)
    number = after_all_known(record)
    return PairEpoch(
        number,
        request.serial,
        PairState.PSUE,
        Side.P_VOL,
        decided.fence,
        owner=owner if request.claim is None else Owner(request.serial, request.claim),
        outdated=other_serial,
        disk=decided.disk if current or not decided.disk else another_disk(decided.disk, number),
    )
