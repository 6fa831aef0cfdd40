"""REPORT PAIR STATUS parameter data: the status of an array's replica, returned by PAIR CONTROL IN."""

from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, replace
from enum import IntEnum, IntFlag
from typing import Any, NamedTuple

import construct as c

from storage_model.nexus import ANY_ISID, ITNexus
from storage_model.pair.extents import Extents, check_extents
from storage_model.pair.protection import Protection
from storage_model.pair.states import Arbiter, FenceLevel, PairRole, PairState
from storage_model.site_names import SiteNames
from storage_model.volume import Buffer

ARMED = "armed"
"""The name of the state of an active/passive quorum disk that the next claim wins."""


class StatusFlag(IntFlag):
    """Bytes 8-9 of the pair status data."""

    NONE = 0
    QUORUM = 0x01
    """The volume is a quorum disk: a host's RESERVE succeeds only once the pair has committed it as the owner."""
    LINK_UP = 0x02
    S_VOL_WRITABLE = 0x04
    IN_DOUBT = 0x08
    """This array has voted for an epoch and does not know whether it was committed."""
    CONFIGURED = 0x10
    """A pair is configured for the volume (names and the peer are valid even in SMPL)."""
    SUPERSEDED = 0x20
    """The peer took over without this replica. It cannot become the P-VOL until a resync selects the source."""
    PEER_SUPERSEDED = 0x40
    """This array took over without the peer's replica, by a forced takeover or by winning the tiebreak."""
    SPLIT_BRAIN = 0x80
    """The replicas have diverged. Either the superseded replica has writes of its own (or may have, after a restart),
    or both replicas were changed by force."""
    QUARANTINED = 0x100
    """The replica rejects host I/O until a resync names the source. ``PairRecord.quarantined`` lists the causes."""
    PEER_QUARANTINED = 0x200
    P_VOL_INCONSISTENT = 0x400
    """A copy to the P-VOL was interrupted, so only the S-VOL has complete data."""
    S_VOL_INCONSISTENT = 0x800
    DISK_FAILED = 0x1000
    """This replica's disk lost acknowledged writes. The replica is invalid until it has been resynchronized."""
    PEER_DISK_FAILED = 0x2000
    """The peer's disk lost acknowledged writes."""
    STALE = 0x4000
    """Replication is suspended, and this replica is known to lack writes acknowledged since then."""
    PEER_STALE = 0x8000
    """The peer's replica is stale."""


class HostService(IntEnum):
    """The I/O that this array currently serves for the volume."""

    READ_WRITE = 0
    READ_ONLY = 1
    HELD = 2
    """Commands wait for the result of a tiebreak."""
    NONE = 3
    OFFLINE = 4
    """The volume could not be opened, or its configuration contradicts the stored pair."""


class VerifyState(IntEnum):
    """State of the running verify, or of the last one since the array started."""

    NONE = 0
    RUNNING = 1
    ENDED = 2
    ABORTED = 3
    """The verify ended early because the pair changed state, the link went down or a disk failed."""


class ImageState(IntEnum):
    """The state of the local replica's resync image."""

    KEPT = 1
    """No replica of the image is inconsistent, but some are not in PAIR yet. A takeover would not restore it."""
    RESTORABLE = 2
    """A forced takeover would restore the image."""
    DROPPED = 3
    RESTORING = 4
    RESTORE_FAILED = 5
    """The image is intact, and another forced takeover repeats its restore."""
    LOST = 6
    """The image was dropped during its restore."""

    @property
    def is_restore_due(self) -> bool:
        """True if a forced takeover starts a restore, or finds one running."""
        return self in (ImageState.RESTORABLE, ImageState.RESTORING, ImageState.RESTORE_FAILED)

    @property
    def has_restore_failed(self) -> bool:
        return self in (ImageState.RESTORE_FAILED, ImageState.LOST)


@dataclass(frozen=True, slots=True)
class ImageStatus:
    """The resync image of a replica. ``created_at`` is the Unix time at which the first resync began, or 0.

    ``restore_bytes`` is the amount that a restore must write, or 0 until that is known. ``problem`` says why the image
    was dropped, or why its restore has failed.
    """

    state: ImageState
    created_at: int = 0
    used_bytes: int = 0
    restored_bytes: int = 0
    restore_bytes: int = 0
    problem: str = ""


class WorkBytes(NamedTuple):
    """The progress of a copy or a verify. It counts neither regions that were already in sync, nor skipped holes."""

    done: int
    total: int

    @classmethod
    def add_up(cls, parts: Collection[WorkBytes]) -> WorkBytes:
        return cls(sum(each.done for each in parts), sum(each.total for each in parts))

    @property
    def left(self) -> int:
        return self.total - self.done

    @property
    def percent(self) -> int:
        return 100 * self.done // self.total if self.total else 100


_MAX_PROBLEM_CHARACTERS = 300
_MORE_FLAGS = {"has_write_fence": 0x01, "is_s_vol_open": 0x02}
"""The boolean fields that share one byte, and their bits."""
_IMAGE = c.Struct(
    "state" / c.Byte,
    "created_at" / c.Int64ub,
    "used_bytes" / c.Int64ub,
    "restored_bytes" / c.Int64ub,
    "restore_bytes" / c.Int64ub,
    "problem" / c.PascalString(c.Int16ub, "utf8"),
)
_EXTENTS = c.PrefixedArray(c.Byte, c.Array(2, c.Int64ub))
_STATUS = c.Struct(
    "length" / c.Int32ub,
    "version" / c.Const(1, c.Byte),
    "role" / c.Byte,
    "state" / c.Byte,
    "fence" / c.Byte,
    "flags" / c.Int16ub,
    "copy_percent" / c.Byte,
    "arbiter" / c.Byte,
    "epoch" / c.Int32ub,
    "ldev" / c.Int16ub,
    "peer_ldev" / c.Int16ub,
    "differing_bytes" / c.Int64ub,
    "size_bytes" / c.Int64ub,
    "owner_isid" / c.Bytes(6),
    "owner_target_port" / c.Int16ub,
    "serial" / c.PascalString(c.Byte, "ascii"),
    "peer_serial" / c.PascalString(c.Byte, "ascii"),
    "owner_serial" / c.PascalString(c.Byte, "ascii"),
    "owner_name" / c.PascalString(c.Byte, "utf8"),
    "pair_name" / c.PascalString(c.Byte, "utf8"),
    "group_name" / c.PascalString(c.Byte, "utf8"),
    "volume_name" / c.PascalString(c.Byte, "utf8"),
    "copy_rate" / c.Int64ub,
    "bytes_per_second" / c.Int64ub,
    "verify" / c.Byte,
    "is_isolated" / c.Flag,
    "is_armed_mirror" / c.Flag,
    "is_writing_through" / c.Flag,
    "more_flags" / c.Byte,
    "host_service" / c.Byte,
    "stale_lun_sessions" / c.Int16ub,
    "verified_bytes" / c.Int64ub,
    "verify_differing_bytes" / c.Int64ub,
    "verify_busy_bytes" / c.Int64ub,
    "suspended_at" / c.Int64ub,
    "is_active_active" / c.Flag,
    "is_progress_known" / c.Flag,
    "unreadable" / _EXTENTS,
    "mismatches" / _EXTENTS,
    "protection" / c.Byte,
    "sites" / c.Optional(c.Array(2, c.PascalString(c.Byte, "utf8"))),
    "image" / c.Optional(_IMAGE),
    "reported_work" / c.Optional(c.Array(2, c.Int64ub)),  # shorter than an image, so no version takes it for one
)


@dataclass(frozen=True, slots=True)
class PairStatus:
    """REPORT PAIR STATUS data: the status of the local replica.

    - ``owner``, ``owner_serial``: the I_T nexus that owns a quorum volume, and its array; None and "" without an owner.
    - ``copy_percent``: the share of the volume that is in sync, 0-100. ``differing_bytes``: the amount left to copy.
      Unless ``is_progress_known``, they assume that the whole volume differs.
    - ``unreadable``: the blocks that a copy has skipped. ``mismatches``: the regions that a verify found to differ.
    - ``copy_rate``: the limit on copies and verifies that this array drives, in bytes per second; 0 is unlimited.
    - ``bytes_per_second``: the speed of the running copy or verify, in bytes of the volume.
    - ``reported_work``: see :attr:`work`. None if there is no such work.
    - ``verify_busy_bytes``: the size of the regions that verify skipped because hosts kept writing to them.
    - ``suspended_at``: when a failure suspended replication, in Unix seconds; 0 if none did or the time is unknown.
    - ``is_isolated``: the array has dropped the link, because it cannot write to its state directory.
    - ``is_armed_mirror``: the quorum disk has armed itself, so ``state`` is PSUS although its writes are mirrored.
    - ``is_writing_through``: the array makes each write durable before it gets GOOD.
    - ``has_write_fence``: the volume is a quorum disk, and both arrays let only its latest winner write to its group.
    - ``stale_lun_sessions``: the number of sessions that still know the LUN by its previous WWID. Their commands are
      rejected until an operator reattaches their hosts.
    - ``winner``: the only host that may write to the volume, or "" if all may. It is not encoded.
    - ``is_name_shared``: the pair's name also selects other pairs. It is not encoded; see :func:`mark_shared_names`.
    """

    role: PairRole
    state: PairState
    fence: FenceLevel
    flags: StatusFlag
    copy_percent: int
    epoch: int
    ldev: int
    peer_ldev: int
    differing_bytes: int
    size_bytes: int
    serial: str
    peer_serial: str
    owner_serial: str
    owner: ITNexus | None
    pair_name: str
    group_name: str
    volume_name: str
    copy_rate: int = 0
    bytes_per_second: int = 0
    verify: VerifyState = VerifyState.NONE
    verified_bytes: int = 0
    verify_differing_bytes: int = 0
    verify_busy_bytes: int = 0
    suspended_at: int = 0
    stale_lun_sessions: int = 0
    arbiter: Arbiter = Arbiter.NONE
    is_active_active: bool = False
    is_isolated: bool = False
    is_armed_mirror: bool = False
    is_writing_through: bool = False
    has_write_fence: bool = False
    is_s_vol_open: bool = False
    host_service: HostService = HostService.READ_WRITE
    is_progress_known: bool = True
    unreadable: Extents = ()
    mismatches: Extents = ()
    protection: Protection = Protection.NONE
    site: str = ""
    peer_site: str = ""
    image: ImageStatus | None = None
    reported_work: WorkBytes | None = None
    winner: str = ""
    is_name_shared: bool = False

    @property
    def can_reject_split_reads(self) -> bool:
        """False if the S-VOL serves reads after any split: it is a quorum disk, or forwards them to the P-VOL."""
        return not (self.is_active_active or StatusFlag.QUORUM in self.flags)

    @property
    def work(self) -> WorkBytes:
        """The progress of the running copy, or else of the last verify. Without a report, the whole volume counts."""
        if self.reported_work is not None:
            return self.reported_work
        done_bytes = self.size_bytes - self.differing_bytes if self.state is PairState.COPY else self.verified_bytes
        return WorkBytes(done_bytes, self.size_bytes)

    @property
    def sites(self) -> SiteNames:
        """The configured names of both sites."""
        return SiteNames(self.serial, self.site, self.peer_serial, self.peer_site)

    @property
    def peer_name(self) -> str:
        """The name of the peer's site, or else ``array SERIAL``."""
        return self.sites.of(self.peer_serial)

    @property
    def owner_label(self) -> str:
        """The owner and its site, or "". The ISID is omitted until an owner that a takeover has named has a session."""
        if self.owner is None:
            return ""
        name = self.owner.initiator_name if self.owner.isid == ANY_ISID else self.owner.initiator_port_name
        return f"{name} at {self.sites.of(self.owner_serial)}"

    @property
    def summary(self) -> str:
        """The role, the state and any owner in the patent's terms, as in ``P-VOL PAIR, owner node1``."""
        text = f"{self.role.cci_label} {self.state.name}"
        if self.owner is not None:
            text += f", owner {self.owner.initiator_name.rpartition(':')[2]}"
        return text

    @property
    def own_side(self) -> str:
        """The local replica: ``p`` (P-VOL) or ``s`` (S-VOL)."""
        return "p" if self.role is PairRole.P_VOL else "s"

    def site_of(self, side: str) -> str:
        """Return the name of the site that has the P-VOL (``p``) or the S-VOL (``s``), or else ``array SERIAL``."""
        return self.sites.of(self.serial) if side == self.own_side else self.peer_name

    def argument_of(self, side: str) -> str:
        """Return the site of ``side`` as a command line takes it."""
        return (self.site or self.serial) if side == self.own_side else (self.peer_site or self.peer_serial)

    @property
    def selector(self) -> tuple[str, ...]:
        """The arguments of ``pairvol pair`` that select this pair, and not a group that is named after it."""
        return (self.pair_name, "--single") if self.is_name_shared else (self.pair_name,)

    @property
    def cci_selector(self) -> tuple[str, ...]:
        """Like :attr:`selector`, for ``pairvol cci``."""
        return ("-d", self.pair_name) if self.is_name_shared else (self.pair_name,)

    @property
    def has_auto_failover(self) -> bool:
        """True if the pair has an arbiter whenever it is in sync, in either mode."""
        return self.is_active_active or self.protection is not Protection.NONE

    @property
    def is_won_by_claim(self) -> bool:
        """True for an active/passive quorum disk, whose owner is the host for which a shim's claim has committed."""
        return StatusFlag.QUORUM in self.flags and not self.is_active_active

    @property
    def local_owner(self) -> str:
        """The initiator name of the quorum disk's owner if that is at the reporting array; otherwise ""."""
        return self.owner.initiator_name if self.owner is not None and self.owner_serial == self.serial else ""

    @property
    def is_armed(self) -> bool:
        """True for an active/passive quorum disk that the next claim wins: it has armed itself, or was split."""
        return self.state is PairState.PSUS and self.is_won_by_claim

    @property
    def replication_state(self) -> PairState:
        """The state that says whether writes are mirrored. It is ``state``, but PAIR for a disk that armed itself."""
        return PairState.PAIR if self.is_armed_mirror else self.state

    @property
    def is_settled(self) -> bool:
        """True in the state in which a resync ends: in sync or, for a quorum disk, armed."""
        return self.state is PairState.PAIR or self.is_armed

    @property
    def is_in_sync(self) -> bool:
        """True if the pair is settled and connected. A disconnected array may not know that its peer has taken over."""
        return self.is_settled and StatusFlag.LINK_UP in self.flags and not self.awaits_tiebreak

    @property
    def awaits_tiebreak(self) -> bool:
        """True after a fault, while the pair stays in PAIR until its tiebreak ends. The link may already be back."""
        return self.arbiter is not Arbiter.NONE and self.protection is Protection.DISCONNECTED

    @property
    def state_name(self) -> str:
        """The state of replication as commands, the web UI and the documentation name it, outside ``pairvol cci``."""
        if self.host_service is HostService.OFFLINE:
            return "offline"
        if StatusFlag.SPLIT_BRAIN in self.flags:
            return "split brain"
        if self.is_armed:
            return ARMED
        is_disconnected = StatusFlag.LINK_UP not in self.flags or self.awaits_tiebreak
        if self.state in (PairState.COPY, PairState.PAIR) and is_disconnected:
            return "disconnected"

        if self.state is PairState.COPY and self.is_progress_known:
            return f"{self.state.label}, {self.work.percent}%"
        if self.state is PairState.PAIR and self.protection is Protection.PROTECTED:
            return f"{self.state.label}, protected"
        if self.state is PairState.PAIR and self.is_active_active and self.protection is not Protection.NONE:
            return f"{self.state.label}, not protected"  # an active/passive pair may have no witness by choice
        return self.state.label

    def is_owned_here_by(self, initiator_name: str) -> bool:
        """Return True if that host owns the quorum disk at the reporting array. Ownership survives a new login."""
        return self.local_owner == initiator_name

    def encode(self) -> bytes:
        """Return the parameter data, including its leading length field."""
        owner = self.owner or ITNexus("", bytes(6), 0)
        fields = {name: getattr(self, name) for name in self.__slots__ if name != "owner"}
        fields.update(owner_isid=owner.isid, owner_target_port=owner.target_port, owner_name=owner.initiator_name)
        fields["more_flags"] = sum(bit for name, bit in _MORE_FLAGS.items() if fields[name])
        has_tail = self.site or self.peer_site or self.image or self.reported_work
        fields["sites"] = [self.site, self.peer_site] if has_tail else None
        if self.image is not None:
            fields["image"] = asdict(self.image) | {"problem": self.image.problem[:_MAX_PROBLEM_CHARACTERS]}
        data = bytes(_STATUS.build({"length": 0, **fields}))
        return (len(data) - 4).to_bytes(4, "big") + data[4:]

    @classmethod
    def decode(cls, data: Buffer) -> PairStatus:
        """Parse the parameter data. Raises ValueError if it is truncated or has an unsupported version."""
        try:
            length = 4 + int.from_bytes(data[:4])
            fields = _STATUS.parse(bytes(data[:length]))  # a caller's buffer may be padded

            owner = None
            if fields.owner_name:
                owner = ITNexus(fields.owner_name, bytes(fields.owner_isid), fields.owner_target_port)
            plain = {name: fields[name] for name in cls.__slots__ if name not in _CONVERTED_FIELDS}
            plain |= {name: bool(fields.more_flags & bit) for name, bit in _MORE_FLAGS.items()}
            site, peer_site = fields.sites or ("", "")

            return cls(
                role=PairRole(fields.role),
                state=PairState(fields.state),
                fence=FenceLevel(fields.fence),
                flags=StatusFlag(fields.flags),
                verify=VerifyState(fields.verify),
                arbiter=Arbiter(fields.arbiter),
                host_service=HostService(fields.host_service),
                protection=Protection(fields.protection),
                owner=owner,
                site=site,
                peer_site=peer_site,
                image=None if fields.image is None else _decode_image(fields.image),
                reported_work=None if fields.reported_work is None else WorkBytes(*fields.reported_work),
                unreadable=check_extents(fields.unreadable),
                mismatches=check_extents(fields.mismatches),
                **plain,
            )
        except c.ConstructError, UnicodeDecodeError:  # their messages may span several lines
            raise ValueError("pair status data is truncated or has an unsupported version") from None


def mark_shared_names(statuses: Collection[PairStatus]) -> list[PairStatus]:
    """Return the statuses of an array's pairs, with ``is_name_shared`` set for those that a group is named after."""
    shared = {each.group_name for each in statuses if each.group_name != each.pair_name}
    return [replace(each, is_name_shared=True) if each.pair_name in shared else each for each in statuses]


def _decode_image(fields: Mapping[str, Any]) -> ImageStatus:
    others = {name: fields[name] for name in ImageStatus.__slots__ if name != "state"}
    return ImageStatus(ImageState(fields["state"]), **others)


_CONVERTED_FIELDS = frozenset(
    "role state fence flags verify arbiter host_service protection owner unreadable mismatches".split()
) | {"site", "peer_site", "image", "reported_work", "winner", "is_name_shared", *_MORE_FLAGS}
