"""One pair as both arrays agree on it, and what one array durably knows of it. Pure.

Every change of a pair that both arrays must see alike (creation, split, resync, swap, deletion, a new owner) is a
numbered *epoch* with one value, :class:`PairEpoch`. How the arrays agree on a value is in ``agreement``; which one a
request asks for, in ``pair_request``. The state may move on inside an epoch: COPY becomes PAIR when everything is
copied, and COPY or PAIR becomes PSUE on a fault.

What becomes of an array's record of a pair: inside an epoch, and when the next one is decided. Pure.
"""

import json
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Any

from storage_model.nexus import ITNexus, check_uint32, nexus_from_json, nexus_to_json
from storage_model.pair.states import FenceLevel, PairRole, PairState, Refusal, Side
from storage_model.standards.scsi_target_port_groups import AccessState


class PairRefused(Exception):
    """A pair-control request ends abnormally; ``refusal`` says why, ``detail`` adds words for the log."""

    def __init__(self, refusal: Refusal, detail: str = "") -> None:
        super().__init__(refusal.text + (f" ({detail})" if detail else ""))
        self.refusal = refusal


@dataclass(frozen=True, slots=True)
class Owner:
    """Who owns a quorum volume: a host, named by the I_T nexus that won, at the array with this serial number.

    The host comes back as other nexuses; for which of them this one stands its array knows.
    """

    serial: str
    nexus: ITNexus

    def __str__(self) -> str:
        return f"{self.nexus.initiator_name} at array {self.serial}"


@dataclass(frozen=True, slots=True)
class PairEpoch:
    """The value of one epoch.

    ``p_serial`` is the array that holds the P-VOL ("" without a pair). ``state`` is the state the epoch begins in.
    ``source`` is the side whose data is good where the halves differ; it matters in COPY. ``arm`` asks the P-VOL's
    array to split the pair as soon as it is equal again (its owner released in COPY or PSUE). ``superseded`` is the array
    whose half a forced takeover left behind ("" when there was none): not promotable until somebody names a good side.
    ``group`` is the consistency group whose pairs were decided together by this value ("": the pair alone): while it is
    a vote, it can only be resolved for all of them. ``forced``: an operator insists on ``source``, whatever it lacks.
    ``disk`` is the identity by which hosts know the volume: the one that the P-VOL had when the pair was created. Once
    the pair is deleted it goes on at ``wwid_holder``, the array that had the P-VOL. ``arbiter`` says who goes on when the
    arrays of a stretched pair cannot reach each other while it mirrors (``storage_model.pair.tiebreak``).
    """

    epoch: int = 0
    p_serial: str = ""
    state: PairState = PairState.SMPL
    source: Side = Side.P_VOL
    fence: FenceLevel = FenceLevel.NEVER
    s_vol_writable: bool = False
    owner: Owner | None = None
    should_arm: bool = False
    superseded: str = ""
    group: str = ""
    is_forced: bool = False
    wwid: str = ""
    wwid_holder: str = ""
    arbiter: str = ""

    @property
    def effective_fence(self) -> FenceLevel:
        """A forced takeover opens what the fence level holds back, until the pair is mirrored again."""
        return FenceLevel.NEVER if self.superseded else self.fence

    def role_at(self, serial: str) -> PairRole:
        """Which half the array with this serial number holds."""
        if self.state is PairState.SMPL:
            return PairRole.SMPL
        return PairRole.P_VOL if serial == self.p_serial else PairRole.S_VOL

    def wwid_at(self, serial: str, medium: str) -> str:
        """The identity by which hosts know the half at this array; ``medium`` is its volume's own.

        Both halves of a pair are one disk. Two volumes without a pair never are, whatever they were before.
        """
        if self.wwid and (self.state is not PairState.SMPL or self.wwid_holder == serial):
            return self.wwid
        if not self.wwid or self.wwid != medium:
            return medium
        return derive_wwid(medium, self.epoch)

    def is_owned_by(self, serial: str, nexus: ITNexus | None) -> bool:
        """True if the owner is named by exactly this nexus at this array."""
        return self.owner is not None and self.owner.serial == serial and self.owner.nexus == nexus

    def encode(self) -> str:
        """One line of JSON: the form in the metadata store and on the link."""
        owner = None if self.owner is None else [self.owner.serial, *nexus_to_json(self.owner.nexus)]
        return json.dumps(
            {
                "epoch": self.epoch,
                "p": self.p_serial,
                "state": self.state.name,
                "source": self.source.name,
                "fence": self.fence.name,
                "s_vol_writable": self.s_vol_writable,
                "owner": owner,
                "arm": self.should_arm,
                **({"outdated": self.superseded} if self.superseded else {}),
                **({"group": self.group} if self.group else {}),
                **({"forced": True} if self.is_forced else {}),
                **({"disk": self.wwid} if self.wwid else {}),
                **({"disk_at": self.wwid_holder} if self.wwid_holder else {}),
                **({"arbiter": self.arbiter} if self.arbiter else {}),
            }
        )

    @classmethod
    def decode(cls, text: str) -> "PairEpoch":
        """From :meth:`encode`'s form; raises ValueError on anything else."""
        try:
            fields: dict[str, Any] = json.loads(text)
            owner = None
            if fields["owner"] is not None:
                serial, *nexus = fields["owner"]
                owner = Owner(str(serial), nexus_from_json(*nexus))
            return cls(
                check_uint32(fields["epoch"]),
                str(fields["p"]),
                PairState[fields["state"]],
                Side[fields["source"]],
                FenceLevel[fields["fence"]],
                bool(fields["s_vol_writable"]),
                owner,
                bool(fields["arm"]),
                str(fields.get("outdated", "")),
                str(fields.get("group", "")),
                bool(fields.get("forced")),
                str(fields.get("disk", "")),
                str(fields.get("disk_at", "")),
                str(fields.get("arbiter", "")),
            )
        except (KeyError, TypeError, ValueError, AttributeError, RecursionError) as error:
            raise ValueError(f"not a pair epoch: {text[:80]!r}: {error!r}") from None


def derive_wwid(disk: str, number: int) -> str:
    """The identity of a volume that hosts must not take for ``disk`` any more, from this epoch on."""
    return sha256(f"{disk} {number}".encode()).hexdigest()[:32]


@dataclass(frozen=True, slots=True)
class PairRecord:
    """What one array durably knows of a pair: what was decided, the state since then, and its own undecided vote.

    ``equal``: the halves have been equal since the epoch began. In PSUE it tells a mirror that broke, whose P-VOL has
    everything, from a copy that broke off, where only the epoch's ``source`` does; in PSUS, a pair that was split when
    it was equal, whose S-VOL is a whole image of that moment. ``withdrawn``: nexuses of this array, the oldest first,
    that were refused or have released since they claimed: a claim of theirs that is yet decided must not own the pair.
    ``swap_in_doubt``: an S-VOL that a split had opened for writes has asked for a swap out of this epoch, and told
    whether it had writes of its own; until it is known what becomes of that it takes none. ``turned_back``: the arrays
    that came back with an earlier state (``state_counts``); what their halves lack nobody knows. ``lost``: the arrays
    whose disk could not keep acknowledged writes. Such a half is not good until it has been copied to, or hosts have
    written all of that anew, or an operator insists. ``ahead``: the arrays whose half is known to have acknowledged
    writes since a fault stopped the mirror, which the other one lacks. ``since`` is when it stopped, in seconds since
    1970 by this array's clock; 0: it did not, or nobody knows.
    """

    committed: PairEpoch = PairEpoch()
    state: PairState = PairState.SMPL
    prepared: PairEpoch | None = None
    was_in_sync: bool = False
    withdrawn: tuple[ITNexus, ...] = ()
    swap_in_doubt: bool = False
    rolled_back: tuple[str, ...] = ()
    disk_failed: tuple[str, ...] = ()
    ahead: tuple[str, ...] = ()
    suspended_at: int = 0

    def is_stale(self, serial: str) -> bool:
        """True if the half at this array is known to lack acknowledged writes."""
        return any(other != serial for other in self.ahead)

    def encode(self) -> str:
        """One line of JSON: the form in the metadata store. What is not there has its default value."""
        fields = {
            "decided": self.committed.encode(),
            "state": self.state.name,
            "accepted": self.prepared and self.prepared.encode(),
            "equal": self.was_in_sync,
            "withdrawn": [nexus_to_json(nexus) for nexus in self.withdrawn],
            "swap_in_doubt": self.swap_in_doubt,
            "turned_back": self.rolled_back,
            "lost": self.disk_failed,
            "ahead": self.ahead,
            "since": self.suspended_at,
        }
        return json.dumps({name: value for name, value in fields.items() if value})

    @classmethod
    def decode(cls, text: str) -> "PairRecord":
        """From :meth:`encode`'s form; raises ValueError on anything else, a field that is not known here included."""
        try:
            fields: dict[str, Any] = json.loads(text)
            return cls(**{_RECORD_FIELDS[key][0]: _RECORD_FIELDS[key][1](value) for key, value in fields.items()})
        except (KeyError, TypeError, ValueError, AttributeError, RecursionError) as error:
            raise ValueError(f"not a pair record: {text[:80]!r}: {error!r}") from None

    @property
    def inconsistent_side(self) -> Side:
        """The side that never had everything, as a copy broke off; of two complete ones none."""
        if self.was_in_sync or self.state is not PairState.PSUE:
            return Side.NONE
        return Side.S_VOL if self.committed.source is Side.P_VOL else Side.P_VOL

    @property
    def is_owner_in_doubt(self) -> bool:
        """True if the in-doubt epoch changes the owner or the roles.

        Writes are blocked until it is resolved, except on a writable S-VOL that is not a quorum volume.
        """
        prepared, committed = self.prepared, self.committed
        return prepared is not None and (prepared.owner, prepared.p_serial) != (committed.owner, committed.p_serial)

    @property
    def is_source_in_doubt(self) -> bool:
        """True if the in-doubt epoch resyncs from the S-VOL. The P-VOL blocks writes, which would be overwritten."""
        prepared = self.prepared
        return prepared is not None and prepared.state is PairState.COPY and prepared.source is Side.S_VOL

    @property
    def is_role_in_doubt(self) -> bool:
        """True if the in-doubt epoch moves the P-VOL. The old P-VOL blocks reads, because its data may be stale."""
        return self.prepared is not None and self.prepared.p_serial not in ("", self.committed.p_serial)

    @property
    def is_s_vol_writable(self) -> bool:
        """True if the pair was split read-write and no swap, which would ignore later S-VOL writes, is in doubt."""
        return self.state is PairState.PSUS and self.committed.s_vol_writable and not self.swap_in_doubt

    def alua_state_at(self, serial: str) -> AccessState:
        """The best state in which ports of the array ``serial`` lead to the volume (SPC-4 5.15.2.4).

        Never standby, also where an S-VOL cannot be read for the moment: Linux (scsi_dh_alua) sends nothing to such a
        port any more, and so would not hear that it can be read again.
        """
        s_vol = self.committed.role_at(serial) is PairRole.S_VOL
        return AccessState.ACTIVE_NON_OPTIMIZED if s_vol else AccessState.ACTIVE_OPTIMIZED


def encode_nexuses(nexuses: tuple[ITNexus, ...]) -> str:
    """One line of JSON: the form in the metadata store."""
    return json.dumps([nexus_to_json(nexus) for nexus in nexuses])


def decode_nexuses(text: str) -> tuple[ITNexus, ...]:
    """From :func:`encode_nexuses`'s form; raises ValueError on anything else."""
    try:
        return tuple(nexus_from_json(*fields) for fields in json.loads(text))
    except (TypeError, ValueError, RecursionError) as error:
        raise ValueError(f"not a list of nexuses: {text[:80]!r}: {error!r}") from None


def _decode_strings(values: list[object]) -> tuple[str, ...]:
    return tuple(map(str, values))


_RECORD_FIELDS: dict[str, tuple[str, Callable[[Any], Any]]] = {
    "decided": ("committed", PairEpoch.decode),
    "state": ("state", PairState.__getitem__),
    "accepted": ("prepared", PairEpoch.decode),
    "equal": ("was_in_sync", bool),
    "withdrawn": ("withdrawn", lambda nexuses: tuple(nexus_from_json(*fields) for fields in nexuses)),
    "swap_in_doubt": ("swap_in_doubt", bool),
    "turned_back": ("rolled_back", _decode_strings),
    "lost": ("disk_failed", _decode_strings),
    "ahead": ("ahead", _decode_strings),
    "since": ("suspended_at", int),
}
"""For each key of the stored JSON object: the field of ``PairRecord``, and the function that decodes its value."""


MIRRORED_STATES = (PairState.COPY, PairState.PAIR)
"""The states in which a P-VOL's writes go to both halves."""


def transition_in_epoch(record: PairRecord, epoch: int, states: tuple[PairState, ...], to: PairState) -> PairRecord:
    """The state that the pair is in now, if it is in one of ``states`` of this epoch; else the record as it is."""
    if record.committed.epoch != epoch or record.state not in states:
        return record
    if to is PairState.PAIR:
        return replace(record, state=to, was_in_sync=True, disk_failed=())
    return replace(record, state=to)


def suspend_record(record: PairRecord, now: int) -> PairRecord:
    """A fault has stopped the mirror, at this time (see :attr:`PairRecord.since`)."""
    return replace(record, state=PairState.PSUE, suspended_at=now)


def with_disk_failed(record: PairRecord, serials: Collection[str]) -> PairRecord:
    """The disks of these arrays could not keep acknowledged writes."""
    if record.state is PairState.SMPL:
        return record
    return replace(record, disk_failed=tuple(sorted({*record.disk_failed, *serials})))


def without_disk_failed(record: PairRecord, serial: str) -> PairRecord:
    """The disk of this array has all that was acknowledged."""
    return replace(record, disk_failed=tuple(each for each in record.disk_failed if each != serial))


def with_swap_in_doubt(record: PairRecord) -> PairRecord:
    """A swap is asked of the other array: from now on an S-VOL that a split has opened takes no writes."""
    opened = record.state is PairState.PSUS and record.committed.s_vol_writable
    return replace(record, swap_in_doubt=True) if opened else record


def commit_epoch(record: PairRecord, value: PairEpoch) -> PairRecord:
    """What is known once ``value`` is decided; no vote is out any more.

    A half that was turned back is not believed before an operator has named the good one, or taken over. What was
    agreed on while a pair mirrored does not make it mirror again.
    """
    if value.state is PairState.PAIR and record.state is PairState.PSUE:
        return replace(record, committed=value, prepared=None)
    undecided = value.state in (PairState.PSUS, PairState.PSUE) and not value.superseded
    back = record.rolled_back if undecided else ()
    # What only the half that a takeover leaves behind has is given up; that it has something is not forgotten.
    broken = value.state is PairState.PSUE
    ahead = (each for each in record.ahead if broken and value.superseded in ("", each))
    return PairRecord(
        value,
        value.state,
        was_in_sync=_starts_in_sync(record, value),
        rolled_back=back,
        disk_failed=_remaining_disk_failures(record, value),
        ahead=tuple(ahead),
        suspended_at=record.suspended_at if broken else 0,
    )


def _remaining_disk_failures(record: PairRecord, value: PairEpoch) -> tuple[str, ...]:
    """A copy makes good what its target has lost: until it has, only the source is complete. What that has lost is read
    from the page cache, maybe, and has to be written anew. A takeover names its own half good.
    """
    if value.state in (PairState.SMPL, PairState.PAIR):
        return ()
    if value.state is PairState.COPY:
        return tuple(each for each in record.disk_failed if (each == value.p_serial) is (value.source is Side.P_VOL))
    return tuple(each for each in record.disk_failed if not value.superseded or each != value.p_serial)


def _starts_in_sync(record: PairRecord, value: PairEpoch) -> bool:
    """An epoch that begins suspended (a split, a RELEASE, a forced takeover) leaves what was equal before."""
    suspended = value.state in (PairState.PSUS, PairState.PSUE)
    return value.state is PairState.PAIR or (suspended and record.was_in_sync)


def next_unused_epoch(record: PairRecord) -> int:
    """The number of an epoch that this array makes alone: above what it voted for, which may be decided elsewhere."""
    return max(record.committed.epoch, record.prepared.epoch if record.prepared else 0) + 1
