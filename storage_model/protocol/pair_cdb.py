"""CDBs and parameter lists of the vendor-specific pair-control commands.

Two 16-byte CDBs from the vendor-specific range (SPC-4 4.2.5.1, operation codes C0h-FFh), shaped like PERSISTENT RESERVE
IN and OUT: the service action is in byte 1, bits 4-0, big-endian fields, the control byte last.

PAIR CONTROL IN (C0h)                           PAIR CONTROL OUT (C1h)
  byte 1     service action                       byte 1     service action
  2-9        reserved                             2          options, see :class:`PairOption`
  10-13      ALLOCATION LENGTH                    3          fence level of a CREATE; 0: as configured
  14         reserved                             4-7        EXPECTED EPOCH; 0: unconditional
  15         CONTROL                              8-9        reserved
                                                  10-13      PARAMETER LIST LENGTH (claim, rate, faults, or 0)
                                                  14, 15     reserved, CONTROL

EXPECTED EPOCH makes the command a compare-and-set: it fails with EPOCH_CHANGED if the pair has changed since the caller
read its status. The parameter list of RESYNC, SWAP RESYNC, TAKEOVER and WITHDRAW is a claim: the I_T nexus that
requests or gives up ownership of the quorum volume. SET COPY RATE takes the rate, and SET FAULTS lines of UTF-8 text.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum, IntFlag
from hashlib import sha256

import construct as c

from storage_model.errors import CheckCondition
from storage_model.formats import decode_json, encode_json
from storage_model.nexus import MAX_NAME_BYTES, ITNexus, is_valid_name_length, normalise_name
from storage_model.options.sizes import MAX_SIZE_BYTES, MINIMUM_COPY_RATE
from storage_model.pair.states import FenceLevel, Side
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.volume import Buffer

PAIR_CONTROL_IN = 0xC0
PAIR_CONTROL_OUT = 0xC1
MAX_REPORT_BYTES = 8 << 20
"""Size limit of the data of REPORT ARRAY and REPORT PAIR NAMES; enough for 4096 volumes and 4096 sessions."""
ADMIN_INITIATOR_NAME = "iqn.2026-11.org.pairvol:admin"
"""The initiator name of the CLI."""
SHIM_INITIATOR_NAME = "iqn.2026-11.org.pairvol:{}.pairvol-shim"
"""The initiator name of a shim's control session, as a format string for the shim's name."""
SHIM_LOGIN_KEY = "X-org.pairvol.Shim"
"""The declarative login key (RFC 7143 §13.22) with which a host's shim adds its own name to each relayed login."""
SHARED_SHIM = "shared"
"""The value of ``SHIM_LOGIN_KEY`` from a shim without a token, which belongs to no particular host."""
QUORUM_ONLY_LOGIN_KEY = "X-org.pairvol.QuorumOnly"
"""The declarative login key with which a shim limits a relayed session to the quorum disks."""
USER_LOGIN_KEY = "X-org.pairvol.User"
"""The declarative login key of a shim without a token for a client other than root and the shim's own user.

Its value is the ID of the local user, or ``unknown``. An array without access rules would otherwise see only the shim.
"""


class PairIn(IntEnum):
    """Service actions of PAIR CONTROL IN."""

    REPORT_STATUS = 0x00
    REPORT_ARRAY = 0x01
    """Report the array, its volumes and its sessions (``array_report``). May be sent to any logical unit."""
    REPORT_PAIR_NAMES = 0x02
    """Report the LUN, name and group of each pair of the host (:func:`encode_pair_names`). May be sent to any unit."""


class PairOut(IntEnum):
    """Service actions of PAIR CONTROL OUT."""

    CREATE = 0x00
    SPLIT = 0x01
    RESYNC = 0x02
    SWAP_RESYNC = 0x03
    """At the S-VOL of a failover-ready pair, this swaps the roles of the pair's whole group without leaving PAIR."""
    DELETE = 0x04
    WITHDRAW = 0x05
    """Undo a host's attempt to reserve a quorum volume. The parameter list names the host's I_T nexus.

    Releases that nexus's SCSI-2 reservation and withdraws its ownership claim, whether in doubt or committed.
    """
    TAKEOVER = 0x06
    """Forced takeover: make this replica the P-VOL without the peer's vote, and supersede the peer's replica.

    Accepted only while the peer is unreachable."""
    VERIFY = 0x07
    """Compare both replicas in the background (P-VOL in PAIR only). The next resync copies the regions that differ."""
    SET_COPY_RATE = 0x08
    """Throttle this array's copies and verifies of the pair, until it exits or its configured rate changes."""
    SET_FAULTS = 0x09
    """Replace the injected faults of the logical unit (``pairvol fault``). The unit need not have a pair."""
    ACTIVATE = 0x0A
    """Make this array the active gateway of a Ceph volume. Unlike SET TARGET PORT GROUPS, it ignores reservations."""


class PairOption(IntFlag):
    """Byte 2 of PAIR CONTROL OUT."""

    NONE = 0
    S_VOL_WRITABLE = 0x01
    """SPLIT: open the S-VOL for writes (pairsplit -rw)."""
    REMOTE_P_VOL = 0x02
    """CREATE: the peer's volume becomes the P-VOL (paircreate -vr)."""
    S_VOL_UNREADABLE = 0x02
    """SPLIT: the S-VOL rejects reads, unless it is a quorum disk. Without this option, it is readable as in CCI."""
    GOOD_P_VOL = 0x04
    """RESYNC, SWAP RESYNC: the P-VOL is the resync source; writes that only the S-VOL has are discarded."""
    GOOD_S_VOL = 0x08
    """RESYNC, SWAP RESYNC: the S-VOL is the resync source; writes that only the P-VOL has are discarded."""
    NO_COPY = 0x10
    """CREATE: skip the initial copy, because the caller knows that both volumes are identical (paircreate -nocopy).

    SWAP RESYNC: also accept a pair in PAIR, and keep it there. Its replicas are equal, so it needs no split or copy.
    """
    FORCE = 0x20
    """Override a safety check. DELETE: delete the pair on this array only, if the peer is unreachable.

    RESYNC, SWAP RESYNC, TAKEOVER: allow a superseded or inconsistent replica to be the resync source or to become the
    P-VOL.

    SPLIT: also accept a pair in PSUS if the command changes whether its read-only S-VOL is readable.
    """
    GROUP = 0x40
    """SPLIT, RESYNC, SWAP RESYNC, TAKEOVER: apply the command atomically to every pair of the consistency group.

    The expected epoch and the claim apply to the addressed pair. Pairs that are already in the target state are
    skipped. With this option, SWAP RESYNC also accepts pairs in PAIR."""
    OVERWRITE = 0x80
    """CREATE: copy even if the future S-VOL has data, or hosts are using it.

    RESYNC, SWAP RESYNC: repair mismatches even if the target cannot keep its data in a snapshot."""


_OUT_CDB = c.Struct(
    "operation_code" / c.Const(PAIR_CONTROL_OUT, c.Byte),
    "service_action" / c.Byte,
    "options" / c.Byte,
    "fence" / c.Byte,
    "expected_epoch" / c.Int32ub,
    "reserved" / c.Padding(2),
    "parameter_list_length" / c.Int32ub,
    "reserved_14" / c.Padding(1),
    "control" / c.Const(0, c.Byte),
)

_IN_CDB = c.Struct(
    "operation_code" / c.Const(PAIR_CONTROL_IN, c.Byte),
    "service_action" / c.Byte,
    "reserved" / c.Padding(8),
    "allocation_length" / c.Int32ub,
    "reserved_14" / c.Padding(1),
    "control" / c.Const(0, c.Byte),
)


@dataclass(frozen=True, slots=True)
class PairControlOut:
    """PAIR CONTROL OUT, decoded."""

    service_action: PairOut
    options: PairOption = PairOption.NONE
    fence: FenceLevel | None = None
    expected_epoch: int = 0
    parameter_list_length: int = 0

    def encode(self) -> bytes:
        """Return the 16-byte CDB."""
        return bytes(
            _OUT_CDB.build(
                {
                    "service_action": self.service_action,
                    "options": self.options,
                    "fence": self.fence or 0,
                    "expected_epoch": self.expected_epoch,
                    "parameter_list_length": self.parameter_list_length,
                }
            )
        )

    @classmethod
    def decode(cls, cdb: bytes) -> PairControlOut:
        """Parse a 16-byte CDB. Raises CheckCondition (INVALID FIELD IN CDB) with a field pointer."""
        service_action = cdb[1] & 0x1F
        if service_action not in PairOut._value2member_map_:
            raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.INVALID_FIELD_IN_CDB, field_pointer=1)
        both_sources = PairOption.GOOD_P_VOL | PairOption.GOOD_S_VOL
        if cdb[2] & both_sources == both_sources:
            raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.INVALID_FIELD_IN_CDB, field_pointer=2)
        if cdb[3] > FenceLevel.STATUS:
            raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.INVALID_FIELD_IN_CDB, field_pointer=3)

        return cls(
            service_action=PairOut(service_action),
            options=PairOption(cdb[2]),
            fence=FenceLevel(cdb[3]) if cdb[3] else None,
            expected_epoch=int.from_bytes(cdb[4:8], "big"),
            parameter_list_length=int.from_bytes(cdb[10:14], "big"),
        )

    @property
    def good_side(self) -> Side:
        """The resync source that the options select; ``Side.NONE`` if they select none."""
        if self.options & PairOption.GOOD_P_VOL:
            return Side.P_VOL
        return Side.S_VOL if self.options & PairOption.GOOD_S_VOL else Side.NONE


def encode_report_status(allocation_length: int = 4096) -> bytes:
    """Return the CDB of PAIR CONTROL IN, REPORT PAIR STATUS."""
    return encode_pair_control_in(PairIn.REPORT_STATUS, allocation_length)


def encode_pair_control_in(service_action: PairIn, allocation_length: int) -> bytes:
    """Return the 16-byte PAIR CONTROL IN CDB."""
    return bytes(_IN_CDB.build({"service_action": service_action, "allocation_length": allocation_length}))


def decode_pair_control_in(cdb: bytes) -> tuple[PairIn, int]:
    """Return the CDB's service action and allocation length. Raises CheckCondition (INVALID FIELD IN CDB)."""
    service_action = cdb[1] & 0x1F
    if service_action not in PairIn._value2member_map_:
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.INVALID_FIELD_IN_CDB, field_pointer=1)
    return PairIn(service_action), int.from_bytes(cdb[10:14], "big")


type PairName = tuple[int, str, str]
"""The LUN of a pair, its name, and the name of its consistency group."""


def encode_pair_names(names: Sequence[PairName]) -> bytes:
    """Return the data of REPORT PAIR NAMES."""
    return encode_json(names)


def decode_pair_names(data: Buffer) -> list[PairName]:
    """Parse the data of REPORT PAIR NAMES. Raises ValueError."""
    return decode_json(list[PairName], data)


CLAIM_FORMAT = 0x01
_CLAIM = c.Struct(
    "format" / c.Byte,
    "reserved" / c.Padding(1),
    "target_port" / c.Int16ub,
    "isid" / c.Bytes(6),
    "name_length" / c.Int16ub,
    "name" / c.Bytes(c.this.name_length),
)
_CLAIM_HEADER_LENGTH = 12


def encode_claim(nexus: ITNexus) -> bytes:
    """Encode a claim: the parameter list that names ``nexus`` as the would-be owner of a quorum volume."""
    name = nexus.initiator_name.encode()
    return bytes(
        _CLAIM.build(
            {
                "format": CLAIM_FORMAT,
                "target_port": nexus.target_port,
                "isid": nexus.isid,
                "name_length": len(name),
                "name": name,
            }
        )
    )


def decode_claim(parameter_list: Buffer) -> ITNexus:
    """Return the I_T nexus in a claim parameter list.

    Raises CheckCondition (PARAMETER LIST LENGTH ERROR or INVALID FIELD IN PARAMETER LIST).
    """
    data = bytes(parameter_list)
    if len(data) < _CLAIM_HEADER_LENGTH:
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.PARAMETER_LIST_LENGTH_ERROR)
    name_length = int.from_bytes(data[10:12], "big")
    if data[0] != CLAIM_FORMAT:
        raise _bad_parameter(field_pointer=0)
    if not 0 < name_length <= MAX_NAME_BYTES or len(data) < _CLAIM_HEADER_LENGTH + name_length:
        raise _bad_parameter(field_pointer=10)

    fields = _CLAIM.parse(data)
    try:
        name = fields.name.decode()
    except UnicodeDecodeError:
        raise _bad_parameter(field_pointer=_CLAIM_HEADER_LENGTH) from None
    if not is_valid_name_length(name) or not name.isprintable():
        raise _bad_parameter(field_pointer=_CLAIM_HEADER_LENGTH)
    return ITNexus(name, bytes(fields.isid), fields.target_port)


RATE_LENGTH = 8


def encode_copy_rate(bytes_per_second: int) -> bytes:
    """Return the parameter list of SET COPY RATE. A rate of 0 means unlimited."""
    return bytes_per_second.to_bytes(RATE_LENGTH, "big")


def decode_copy_rate(parameter_list: Buffer) -> int:
    """Return the rate in a SET COPY RATE parameter list, in bytes per second (0: unlimited).

    Raises CheckCondition (PARAMETER LIST LENGTH ERROR or INVALID FIELD IN PARAMETER LIST).
    """
    data = bytes(parameter_list)
    if len(data) != RATE_LENGTH:
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.PARAMETER_LIST_LENGTH_ERROR)
    rate = int.from_bytes(data, "big")
    if rate and not MINIMUM_COPY_RATE <= rate <= MAX_SIZE_BYTES:
        raise _bad_parameter(field_pointer=0)
    return rate


def _bad_parameter(field_pointer: int) -> CheckCondition:
    return CheckCondition(
        SenseKey.ILLEGAL_REQUEST,
        AscAscq.INVALID_FIELD_IN_PARAMETER_LIST,
        field_pointer=field_pointer,
        in_parameter_list=True,
    )


def name_shim(host: str) -> str:
    """Return the initiator name of the shim that belongs to the initiator ``host``.

    It has the end of the host's name for readers, and a digest of the whole name, which may be too long to include.
    """
    name = normalise_name(host)
    label = name.rpartition(":")[2][-32:]
    digest = sha256(name.encode()).hexdigest()[:12]
    return SHIM_INITIATOR_NAME.format(f"{label}.{digest}")


def is_shim_name(initiator_name: str) -> bool:
    """Return True if ``initiator_name`` is that of a shim's control session, which does no I/O."""
    prefix, suffix = SHIM_INITIATOR_NAME.split("{}")
    return initiator_name.startswith(prefix) and initiator_name.endswith(suffix)


def is_host_name(initiator_name: str) -> bool:
    """Return True unless ``initiator_name`` is that of the CLI or of a shim's control session."""
    return initiator_name != ADMIN_INITIATOR_NAME and not is_shim_name(initiator_name)
