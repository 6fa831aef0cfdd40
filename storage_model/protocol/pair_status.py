"""REPORT PAIR STATUS data: what an array says of its half of a pair, in the answer to PAIR CONTROL IN."""

from dataclasses import dataclass
from enum import IntEnum, IntFlag

import construct as c

from storage_model.nexus import ITNexus
from storage_model.pair.states import FenceLevel, PairRole, PairState
from storage_model.volume import Buffer


class StatusFlag(IntFlag):
    """Bytes 8-9 of the pair status data."""

    NONE = 0
    QUORUM = 0x01
    """The volume is arbitrated: RESERVE on it is decided by an epoch."""
    LINK_UP = 0x02
    S_VOL_WRITABLE = 0x04
    IN_DOUBT = 0x08
    """An epoch was voted for here and is not known to be decided."""
    CONFIGURED = 0x10
    """A pair is configured for the volume (names and the peer are valid even in SMPL)."""
    SUPERSEDED = 0x20
    """The other array went on without this half: it is not promotable until a resync names a good side."""
    PEER_SUPERSEDED = 0x40
    """This array went on without the other half, by a forced takeover or by its arbiter's word."""
    SPLIT_BRAIN = 0x80
    """After a forced takeover, the half left behind has (or, after its restart, may have) data of its own; or both
    halves were changed by force, so that they do not agree any more."""
    ROLLED_BACK = 0x100
    """This half's array came back with an earlier state, from a backup or a snapshot: it serves nobody until a resync
    names the good side."""
    PEER_ROLLED_BACK = 0x200
    P_VOL_INCONSISTENT = 0x400
    """A copy broke off before the P-VOL had everything: only the S-VOL has."""
    S_VOL_INCONSISTENT = 0x800
    DISK_FAILED = 0x1000
    """The disk of this half could not keep acknowledged writes: not good until it has been copied to."""
    PEER_DISK_FAILED = 0x2000
    """That of the other half."""
    STALE = 0x4000
    """A fault has stopped the mirror, and this half is known to lack writes that were acknowledged since."""
    PEER_STALE = 0x8000
    """The other half does."""


class VerifyState(IntEnum):
    """How the comparison of both copies stands: the one under way, or the last since the array's start."""

    NONE = 0
    RUNNING = 1
    ENDED = 2
    ABORTED = 3
    """The pair changed, the link went down or a medium failed before the end."""


class Arbiter(IntEnum):
    """Who says which array goes on when those of a stretched pair cannot reach each other while it mirrors."""

    NONE = 0
    P_VOL = 1
    """The P-VOL's array does: the witness was lost before."""
    WITNESS = 2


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
    "reserved_tail" / c.Padding(5),
    "stale_lun_sessions" / c.Int16ub,
    "verified_bytes" / c.Int64ub,
    "verify_differing_bytes" / c.Int64ub,
    "verify_busy_bytes" / c.Int64ub,
    "suspended_at" / c.Int64ub,
)


@dataclass(frozen=True, slots=True)
class PairStatus:
    """REPORT PAIR STATUS data: the local half of the pair as its array knows it.

    ``owner`` is the nexus that owns a quorum volume, ``owner_serial`` the array at which it does; both are None and ""
    when nobody owns it. ``copy_percent`` is how much of the pair is equal, 0-100; ``differing_bytes`` what is left.
    ``copy_rate`` limits the copies and comparisons that this array drives (0: no limit), ``bytes_per_second`` is how
    fast the one under way goes, in bytes of the volume; ``verify_busy_bytes`` were being written whenever it looked.
    ``suspended_at``: when a fault stopped the mirror, in seconds since 1970 (0: it did not, or nobody knows).
    ``stale_lun_sessions``: so many take it for the disk that was there before, and are refused until they have looked.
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

    def encode(self) -> bytes:
        """The parameter data, its length field first."""
        owner = self.owner or ITNexus("", bytes(6), 0)
        fields = {name: getattr(self, name) for name in self.__slots__ if name != "owner"}
        fields.update(owner_isid=owner.isid, owner_target_port=owner.target_port, owner_name=owner.initiator_name)
        data = bytes(_STATUS.build({"length": 0, **fields}))
        return (len(data) - 4).to_bytes(4, "big") + data[4:]

    @classmethod
    def decode(cls, data: Buffer) -> "PairStatus":
        """From parameter data; raises ValueError when it is cut short or of another version."""
        try:
            fields = _STATUS.parse(bytes(data))
            owner = (
                ITNexus(fields.owner_name, bytes(fields.owner_isid), fields.owner_target_port)
                if fields.owner_name
                else None
            )
            plain = {name: fields[name] for name in cls.__slots__ if name not in _CONVERTED_FIELDS}
            return cls(
                role=PairRole(fields.role),
                state=PairState(fields.state),
                fence=FenceLevel(fields.fence),
                flags=StatusFlag(fields.flags),
                verify=VerifyState(fields.verify),
                arbiter=Arbiter(fields.arbiter),
                owner=owner,
                **plain,
            )
        except (c.ConstructError, UnicodeDecodeError):  # their text may have several lines
            raise ValueError("pair status data cannot be read: it is cut short, or of another version") from None


_CONVERTED_FIELDS = frozenset({"role", "state", "fence", "flags", "verify", "arbiter", "owner"})
