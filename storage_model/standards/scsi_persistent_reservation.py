"""Parameter data of PERSISTENT RESERVE IN and OUT, and the iSCSI TransportID (SPC-4 6.15, 6.16, 7.6.4.6).

Length fields in a parameter list are validated before use. A malformed list raises ``CheckCondition``.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import construct as c

from storage_model.errors import CheckCondition
from storage_model.nexus import is_valid_name_length
from storage_model.standards.scsi_sense import AscAscq, SenseKey

BASIC_LENGTH = 24
MAXIMUM_LIST_LENGTH = 64 << 10
"""Maximum parameter list length in bytes (SPC-4 6.16.1). Enough for over 250 of the longest TransportIDs."""

TRANSPORT_ID_MINIMUM_LENGTH = 24
_HEADER_LENGTH = 4
_PROTOCOL_ISCSI = 0x5
# FORMAT CODE (SPC-4 table 504)
_DEVICE_NAME = 0
_INITIATOR_PORT = 1
_SEPARATOR = ",i,0x"
_ISCSI_NAME = re.compile(r"(?:iqn|eui|naa)\.[^ ,]+")
_ISID = re.compile(r"[0-9A-Fa-f]{1,12}")

BASIC_PARAMETER_LIST = c.Struct(
    "key" / c.Int64ub,
    "action_key" / c.Int64ub,
    "obsolete" / c.Bytes(4),
    "flags" / c.BitStruct(c.Padding(4), "spec_i_pt" / c.Flag, "all_tg_pt" / c.Flag, c.Padding(1), "aptpl" / c.Flag),
    "reserved" / c.Bytes(3),
)
"""The basic PERSISTENT RESERVE OUT parameter list, without the optional TransportIDs (SPC-4 table 214)."""

MOVE_PARAMETER_LIST = c.Struct(
    "key" / c.Int64ub,
    "action_key" / c.Int64ub,
    "reserved" / c.Bytes(1),
    "flags" / c.BitStruct(c.Padding(6), "unregister" / c.Flag, "aptpl" / c.Flag),
    "relative_target_port" / c.Int16ub,
    "transport_id_length" / c.Int32ub,
)
"""The REGISTER AND MOVE parameter list, without the TransportID (SPC-4 table 217)."""

_FULL_STATUS = c.Struct(
    "key" / c.Int64ub,
    c.Padding(4),
    "flags" / c.BitStruct(c.Padding(6), "all_tg_pt" / c.Flag, "holder" / c.Flag),
    "scope_and_type" / c.Int8ub,
    c.Padding(4),
    "relative_target_port" / c.Int16ub,
    "transport_id" / c.Prefixed(c.Int32ub, c.GreedyBytes),
)
_RESERVATION = c.Struct("key" / c.Int64ub, c.Padding(5), "scope_and_type" / c.Int8ub, c.Padding(2))
_REPORT = c.Struct("generation" / c.Int32ub, "descriptors" / c.Prefixed(c.Int32ub, c.GreedyBytes))

_CAPABILITIES = c.Struct(
    "length" / c.Const(8, c.Int16ub),
    "capable"
    / c.BitStruct(
        "replace_lost_reservation" / c.Flag,
        c.Padding(2),
        "compatible_reservation_handling" / c.Flag,
        "specify_initiator_ports" / c.Flag,
        "all_target_ports" / c.Flag,
        c.Padding(1),
        "persist_through_power_loss" / c.Flag,
    ),
    "more"
    / c.BitStruct("type_mask_valid" / c.Flag, "allow_commands" / c.BitsInteger(3), c.Padding(3), "activated" / c.Flag),
    "type_mask" / c.Int16ub,
    c.Padding(2),
)

ALL_TYPES = 0xEA01
"""The PERSISTENT RESERVATION TYPE MASK that reports all six reservation types as supported (SPC-4 table 209)."""

ALLOW_COMMANDS = 0b100
"""The ALLOW COMMANDS field of REPORT CAPABILITIES: the commands that pass a reservation (SPC-4 table 208).

TEST UNIT READY and RECEIVE COPY RESULTS pass both Write Exclusive and Exclusive Access. MODE SENSE, READ BUFFER, READ
DEFECT DATA, REPORT SUPPORTED OPERATION CODES and REPORT SUPPORTED TASK MANAGEMENT FUNCTIONS pass Write Exclusive.
"""


@dataclass(frozen=True, slots=True)
class TransportId:
    """An iSCSI TransportID. It names one initiator port or, if ``isid`` is None, all known ports of an initiator."""

    initiator_name: str
    isid: bytes | None

    def encode(self) -> bytes:
        """Encode the TransportID: NUL-terminated, a multiple of 4 and at least 24 bytes (SPC-4 tables 505, 506)."""
        text = self.initiator_name if self.isid is None else f"{self.initiator_name}{_SEPARATOR}{self.isid.hex()}"
        name = text.encode() + b"\0"
        length = max(-(-len(name) // 4) * 4, TRANSPORT_ID_MINIMUM_LENGTH - _HEADER_LENGTH)
        format_code = _DEVICE_NAME if self.isid is None else _INITIATOR_PORT
        return bytes((format_code << 6 | _PROTOCOL_ISCSI, 0)) + length.to_bytes(2, "big") + name.ljust(length, b"\0")


def _invalid_parameter(byte: int) -> CheckCondition:
    """Build INVALID FIELD IN PARAMETER LIST. The 16-bit field pointer covers every accepted list length."""
    return CheckCondition(
        SenseKey.ILLEGAL_REQUEST,
        AscAscq.INVALID_FIELD_IN_PARAMETER_LIST,
        field_pointer=byte,
        in_parameter_list=True,
    )


def _length_error() -> CheckCondition:
    return CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.PARAMETER_LIST_LENGTH_ERROR)


def _check_list_length(length: int, least: int) -> None:
    if not least <= length <= MAXIMUM_LIST_LENGTH:
        raise _length_error()


def decode_transport_ids(data: bytes, offset: int) -> list[TransportId]:
    """Decode a list of TransportIDs. ``offset`` is its position in the parameter list, for field pointers.

    Raises ``CheckCondition`` if an entry is truncated, unterminated, not for iSCSI or not a valid iSCSI name.
    """
    found = []
    at = 0
    while at < len(data):
        length = _transport_id_length(data[at : at + _HEADER_LENGTH], offset + at)
        if at + length > len(data):
            raise _invalid_parameter(offset + at + 2)
        found.append(_decode_transport_id(data[at : at + length], offset + at))
        at += length
    return found


def _transport_id_length(header: bytes, offset: int) -> int:
    """Return the length of a TransportID in bytes, including its header (SPC-4 7.6.4.1, 7.6.4.6)."""
    if len(header) < _HEADER_LENGTH or header[0] & 0x0F != _PROTOCOL_ISCSI:
        raise _invalid_parameter(offset)
    length = _HEADER_LENGTH + int.from_bytes(header[2:4], "big")
    if length < TRANSPORT_ID_MINIMUM_LENGTH or length % 4:
        raise _invalid_parameter(offset + 2)
    return length


def _decode_transport_id(data: bytes, offset: int) -> TransportId:
    """Decode one TransportID. The NUL terminator is required, and bytes after it are ignored (SPC-4 7.6.4.6)."""
    raw, terminator, _ = data[_HEADER_LENGTH:].partition(b"\0")
    format_code = data[0] >> 6
    if not terminator or format_code not in (_DEVICE_NAME, _INITIATOR_PORT):
        raise _invalid_parameter(offset)
    try:
        text = raw.decode()
    except UnicodeDecodeError:
        raise _invalid_parameter(offset + _HEADER_LENGTH) from None

    isid = None
    if format_code == _INITIATOR_PORT:
        text, separator, digits = text.rpartition(_SEPARATOR)
        if not separator or not _ISID.fullmatch(digits):
            raise _invalid_parameter(offset + _HEADER_LENGTH)
        isid = int(digits, 16).to_bytes(6, "big")

    if not is_valid_name_length(text) or not text.isprintable() or not _ISCSI_NAME.fullmatch(text):
        raise _invalid_parameter(offset + _HEADER_LENGTH)
    return TransportId(text, isid)


@dataclass(frozen=True, slots=True)
class BasicParameters:
    """The parameter list of every service action except REGISTER AND MOVE. ``transport_ids`` is not yet decoded."""

    key: int
    action_key: int = 0
    spec_i_pt: bool = False
    all_tg_pt: bool = False
    aptpl: bool = False
    transport_ids: bytes = b""

    @classmethod
    def decode(cls, data: bytes) -> BasicParameters:
        """Decode the parameter list. Raises ``CheckCondition`` for an invalid length (SPC-4 6.16.1, 6.16.3)."""
        _check_list_length(len(data), BASIC_LENGTH)
        fields = BASIC_PARAMETER_LIST.parse(data)
        flags = fields.flags
        more = b""
        if flags.spec_i_pt and len(data) > BASIC_LENGTH:
            announced = int.from_bytes(data[BASIC_LENGTH : BASIC_LENGTH + 4], "big")
            _check_list_length(len(data), BASIC_LENGTH + 4 + announced)
            more = data[BASIC_LENGTH + 4 : BASIC_LENGTH + 4 + announced]
        elif len(data) != BASIC_LENGTH:
            raise _length_error()
        return cls(fields.key, fields.action_key, flags.spec_i_pt, flags.all_tg_pt, flags.aptpl, more)

    def encode(self) -> bytes:
        flags = {"spec_i_pt": self.spec_i_pt, "all_tg_pt": self.all_tg_pt, "aptpl": self.aptpl}
        fields = {"key": self.key, "action_key": self.action_key, "flags": flags}
        basic = bytes(BASIC_PARAMETER_LIST.build({**fields, "obsolete": bytes(4), "reserved": bytes(3)}))
        return basic + (len(self.transport_ids).to_bytes(4, "big") + self.transport_ids if self.spec_i_pt else b"")


@dataclass(frozen=True, slots=True)
class MoveParameters:
    """The parameter list of REGISTER AND MOVE. ``transport_id`` is not yet decoded."""

    key: int
    action_key: int
    relative_target_port: int
    transport_id: bytes
    unregister: bool = False
    aptpl: bool = False

    @classmethod
    def decode(cls, data: bytes) -> MoveParameters:
        """Decode the parameter list. Raises ``CheckCondition`` for an invalid length (SPC-4 6.16.4)."""
        _check_list_length(len(data), BASIC_LENGTH)
        fields = MOVE_PARAMETER_LIST.parse(data)
        _check_list_length(len(data), BASIC_LENGTH + fields.transport_id_length)
        transport_id = data[BASIC_LENGTH : BASIC_LENGTH + fields.transport_id_length]
        return cls(
            fields.key,
            fields.action_key,
            fields.relative_target_port,
            transport_id,
            fields.flags.unregister,
            fields.flags.aptpl,
        )

    def encode(self) -> bytes:
        fields = {
            "key": self.key,
            "action_key": self.action_key,
            "reserved": b"\0",
            "flags": {"unregister": self.unregister, "aptpl": self.aptpl},
            "relative_target_port": self.relative_target_port,
            "transport_id_length": len(self.transport_id),
        }
        return bytes(MOVE_PARAMETER_LIST.build(fields)) + self.transport_id


def decode_move_destination(data: bytes) -> TransportId:
    """Decode the single TransportID (at least 24 bytes) of REGISTER AND MOVE.

    Raises ``CheckCondition`` (SPC-4 6.16.4).
    """
    if len(data) < TRANSPORT_ID_MINIMUM_LENGTH or len(data) % 4:
        raise _invalid_parameter(20)
    found = decode_transport_ids(data, BASIC_LENGTH)
    if len(found) != 1:
        raise _invalid_parameter(20)
    return found[0]


@dataclass(frozen=True, slots=True)
class FullStatus:
    """One full status descriptor (SPC-4 table 211). ``type_code`` is 0 unless the nexus is a reservation holder."""

    key: int
    transport_id: TransportId
    relative_target_port: int
    holder: bool = False
    type_code: int = 0
    all_target_ports: bool = False

    def encode(self) -> bytes:
        return bytes(
            _FULL_STATUS.build(
                {
                    "key": self.key,
                    "flags": {"all_tg_pt": self.all_target_ports, "holder": self.holder},
                    "scope_and_type": self.type_code,
                    "relative_target_port": self.relative_target_port,
                    "transport_id": self.transport_id.encode(),
                }
            )
        )


def encode_keys(generation: int, keys: Iterable[int]) -> bytes:
    """Encode READ KEYS data with one key per registered nexus, including duplicates (SPC-4 table 202)."""
    return _report(generation, b"".join(key.to_bytes(8, "big") for key in keys))


def encode_reservation(generation: int, held: tuple[int, int] | None) -> bytes:
    """Encode READ RESERVATION data. ``held`` is (key, type), or None if unreserved (SPC-4 tables 203, 204)."""
    if held is None:
        return _report(generation, b"")
    key, type_code = held
    return _report(generation, bytes(_RESERVATION.build({"key": key, "scope_and_type": type_code})))


def encode_full_status(generation: int, descriptors: Sequence[FullStatus]) -> bytes:
    return _report(generation, b"".join(descriptor.encode() for descriptor in descriptors))


def decode_full_status(descriptors: bytes) -> list[FullStatus]:
    """Decode the descriptors that follow the header of READ FULL STATUS data. A truncated last one is ignored."""
    return [
        FullStatus(
            fields.key,
            _decode_registrant(fields.transport_id),
            fields.relative_target_port,
            fields.flags.holder,
            fields.scope_and_type,
            fields.flags.all_tg_pt,
        )
        for fields in c.GreedyRange(_FULL_STATUS).parse(descriptors)
    ]


def _decode_registrant(transport_id: bytes) -> TransportId:
    """Decode the TransportID of a registrant. One that is not for iSCSI gets its bytes in hexadecimal as its name."""
    try:
        return decode_transport_ids(transport_id, 0)[0]
    except CheckCondition, IndexError:
        return TransportId(transport_id.hex(), None)


def _report(generation: int, descriptors: bytes) -> bytes:
    return bytes(_REPORT.build({"generation": generation, "descriptors": descriptors}))


def encode_capabilities(*, power_loss: bool, activated: bool) -> bytes:
    """Encode REPORT CAPABILITIES data (SPC-4 table 207). ``power_loss`` is PTPL_C and ``activated`` is PTPL_A.

    CRH is 1, as in the Linux target: SCSI-2 RESERVE and RELEASE from a nexus to which the persistent reservation grants
    access succeed without effect (SPC-4 5.13.3).
    """
    return bytes(
        _CAPABILITIES.build(
            {
                "capable": {
                    "replace_lost_reservation": False,
                    "compatible_reservation_handling": True,
                    "specify_initiator_ports": True,
                    "all_target_ports": True,
                    "persist_through_power_loss": power_loss,
                },
                "more": {"type_mask_valid": True, "allow_commands": ALLOW_COMMANDS, "activated": activated},
                "type_mask": ALL_TYPES,
            }
        )
    )


@dataclass(frozen=True, slots=True)
class Capabilities:
    """REPORT CAPABILITIES data (SPC-4 table 207), with the standard's names of its bits.

    ``types`` has the supported reservation types, and is empty unless TMV is set.
    """

    crh: bool
    sip_c: bool
    atp_c: bool
    ptpl_c: bool
    ptpl_a: bool
    types: frozenset[int]


def decode_capabilities(data: bytes) -> Capabilities:
    """Decode REPORT CAPABILITIES data. Raises ``ConstructError`` if it is malformed."""
    fields = _CAPABILITIES.parse(data)
    # The mask has bit N for type N, but its low byte comes first.
    mask = int.from_bytes(fields.type_mask.to_bytes(2), "little") if fields.more.type_mask_valid else 0
    return Capabilities(
        crh=fields.capable.compatible_reservation_handling,
        sip_c=fields.capable.specify_initiator_ports,
        atp_c=fields.capable.all_target_ports,
        ptpl_c=fields.capable.persist_through_power_loss,
        ptpl_a=fields.more.activated,
        types=frozenset(code for code in range(16) if mask >> code & 1),
    )
