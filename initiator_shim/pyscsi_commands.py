"""SCSICommand classes that pyscsi 2.1 lacks: RESERVE, RELEASE, persistent reservations and pair control.

They follow pyscsi's conventions: the constructor takes an OpCode and then the CDB fields, and ``unmarshall()`` fills
``result``. The module also defines the OpCodes that pyscsi's tables lack for disks. The pair commands take no OpCode.

pyscsi's metaclass creates every class twice, which breaks ``super()`` without arguments, so base classes are named.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from construct import ConstructError
from pyscsi.pyscsi.scsi_command import SCSICommand
from pyscsi.pyscsi.scsi_opcode import OpCode
from pyscsi.utils.converter import decode_bits, encode_dict, scsi_ba_to_int

from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.pair.states import FenceLevel
from storage_model.protocol.pair_cdb import (
    PAIR_CONTROL_IN,
    PAIR_CONTROL_OUT,
    PairControlOut,
    PairOption,
    PairOut,
    encode_claim,
    encode_report_status,
)
from storage_model.protocol.pair_status import PairStatus
from storage_model.standards.scsi_cdb import PrInAction, PrOutAction, cdb_length
from storage_model.standards.scsi_persistent_reservation import (
    BasicParameters,
    MoveParameters,
    TransportId,
    decode_capabilities,
    decode_full_status,
)
from storage_model.volume import Buffer

type Layout = Mapping[str, Sequence[int]]
"""The fields of a CDB in pyscsi's notation: the bit mask and the offset of the first byte, by name."""

RESERVE_6 = OpCode("RESERVE_6", 0x16, {})
RELEASE_6 = OpCode("RELEASE_6", 0x17, {})
RESERVE_10 = OpCode("RESERVE_10", 0x56, {})
RELEASE_10 = OpCode("RELEASE_10", 0x57, {})
PERSISTENT_RESERVE_IN = OpCode("PERSISTENT_RESERVE_IN", 0x5E, {each.name: int(each) for each in PrInAction})
PERSISTENT_RESERVE_OUT = OpCode("PERSISTENT_RESERVE_OUT", 0x5F, {each.name: int(each) for each in PrOutAction})
_PAIR_IN = OpCode("PAIR_CONTROL_IN", PAIR_CONTROL_IN, {"REPORT_STATUS": 0x00})
_PAIR_OUT = OpCode("PAIR_CONTROL_OUT", PAIR_CONTROL_OUT, {verb.name: int(verb) for verb in PairOut})


class FieldOverflow(UserError, OverflowError):
    """A value that does not fit its field."""


def check_field(name: str, value: object, bits: int) -> int:
    """Return ``value`` if it is an unsigned number of at most ``bits`` bits. Raises FieldOverflow."""
    if not isinstance(value, int) or not 0 <= value < 1 << bits:
        raise FieldOverflow(f"{name}={value!r} must be a number from 0 to {(1 << bits) - 1}")
    return value


def encode_fields(layout: Layout, fields: Mapping[str, object], encoded: bytearray) -> None:
    """Add ``fields`` to ``encoded``. Raises FieldOverflow, where pyscsi would alter another field."""
    for name, (mask, _offset) in layout.items():
        check_field(name, fields.get(name, 0), mask.bit_count())
    encode_dict(fields, layout, encoded)


class _Command(SCSICommand):
    """A command that any thread can build.

    pyscsi's constructor stores the CDB layout in one variable for all commands, and rejects vendor opcodes (C0h-FFh).
    This class replaces that constructor, and the methods that read the variable.
    """

    _cdb_bits = {"opcode": [0xFF, 0]}  # noqa: RUF012 (pyscsi convention)

    def __init__(self, opcode: Any, cdb: Buffer, dataout: Buffer = b"", datain_length: int = 0) -> None:
        self.opcode = opcode
        self.cdb = bytearray(cdb)
        self.dataout = bytearray(dataout)
        self.datain = bytearray(datain_length)
        self.result: dict[str, Any] = {}
        self.page_code = None

    def build_cdb(self, **fields: int) -> bytearray:
        """Encode a CDB from its fields, which must include ``opcode``."""
        return self.marshall_cdb(fields)

    @classmethod
    def marshall_cdb(cls, cdb: dict[str, int]) -> bytearray:
        """Encode a CDB from a dictionary of its fields. Raises UserError if a value does not fit."""
        encoded = bytearray(cdb_length(cdb["opcode"]))
        encode_fields(cls._cdb_bits, cdb, encoded)
        return encoded

    @classmethod
    def unmarshall_cdb(cls, cdb: Buffer) -> dict[str, int]:
        """Return the fields of a CDB by name."""
        fields: dict[str, int] = {}
        decode_bits(cdb, cls._cdb_bits, fields)
        return fields


class Reserve6(_Command):
    """RESERVE(6) of the whole logical unit (SPC-2 7.21)."""

    def __init__(self, opcode: Any = RESERVE_6) -> None:
        _Command.__init__(self, opcode, self.build_cdb(opcode=opcode.value))


class Release6(_Command):
    """RELEASE(6) (SPC-2 7.23)."""

    def __init__(self, opcode: Any = RELEASE_6) -> None:
        _Command.__init__(self, opcode, self.build_cdb(opcode=opcode.value))


class Reserve10(_Command):
    """RESERVE(10) of the whole logical unit (SPC-2 7.22)."""

    def __init__(self, opcode: Any = RESERVE_10) -> None:
        _Command.__init__(self, opcode, self.build_cdb(opcode=opcode.value))


class Release10(_Command):
    """RELEASE(10) (SPC-2 7.24)."""

    def __init__(self, opcode: Any = RELEASE_10) -> None:
        _Command.__init__(self, opcode, self.build_cdb(opcode=opcode.value))


class PersistentReserveIn(_Command):
    """PERSISTENT RESERVE IN (SPC-4 6.15). ``result`` holds ``pr_generation`` and the service action's fields.

    Those are ``reservation_keys``; or ``reservation_key``, ``scope`` and ``pr_type`` if there is a reservation; or
    ``full_status``, a list of :class:`FullStatus`. REPORT CAPABILITIES has only ``capabilities``. The last two also
    have their bytes in ``data``. ``alloclen`` is the allocation length in bytes.
    """

    _cdb_bits = {  # noqa: RUF012 (pyscsi convention)
        "opcode": [0xFF, 0],
        "service_action": [0x1F, 1],
        "alloc_len": [0xFFFF, 7],
    }

    def __init__(self, opcode: Any = PERSISTENT_RESERVE_IN, service_action: int = 0, alloclen: int = 4096) -> None:
        cdb = self.build_cdb(opcode=opcode.value, service_action=service_action, alloc_len=alloclen)
        _Command.__init__(self, opcode, cdb, b"", alloclen)

    def unmarshall(self, **_: Any) -> None:
        """Decode ``datain`` into ``result``, after the command has been executed."""
        self.result = self.unmarshall_datain(self.datain, self.cdb[1] & 0x1F)

    @staticmethod
    def unmarshall_datain(data: Any, service_action: int = 0) -> dict[str, Any]:
        """Return the fields of the data by name. Of truncated data, only the complete descriptors are decoded."""
        if service_action == PrInAction.REPORT_CAPABILITIES:
            result: dict[str, Any] = {"data": bytes(data[: scsi_ba_to_int(data[:2])])}
            with suppress(ConstructError):  # a short allocation length
                result["capabilities"] = decode_capabilities(result["data"])
            return result

        result = {"pr_generation": scsi_ba_to_int(data[:4])}
        body = bytes(data[8 : 8 + scsi_ba_to_int(data[4:8])])

        if service_action == PrInAction.READ_KEYS:
            result["reservation_keys"] = [scsi_ba_to_int(body[at : at + 8]) for at in range(0, len(body) - 7, 8)]
        elif service_action == PrInAction.READ_RESERVATION:
            if len(body) >= 16:
                result["reservation_key"] = scsi_ba_to_int(body[:8])
                result["scope"] = body[13] >> 4
                result["pr_type"] = body[13] & 0xF
        else:
            result["data"] = body
            result["full_status"] = decode_full_status(body)
        return result


class PersistentReserveOut(_Command):
    """PERSISTENT RESERVE OUT (SPC-4 6.16). Raises UserError if a value does not fit its field or the service action.

    The keys are unsigned 64-bit numbers. ``aptpl``, ``all_tg_pt`` and ``unreg`` are 0 or 1. REGISTER AND MOVE takes its
    destination as ``to``, and only it has ``unreg``. ``spec_i_pt`` has further I_T nexuses that a REGISTER registers.
    """

    _cdb_bits = {  # noqa: RUF012 (pyscsi convention)
        "opcode": [0xFF, 0],
        "service_action": [0x1F, 1],
        "scope": [0xF0, 2],
        "pr_type": [0x0F, 2],
        "parameter_list_length": [0xFFFFFFFF, 5],
    }

    def __init__(
        self,
        opcode: Any = PERSISTENT_RESERVE_OUT,
        service_action: int = 0,
        scope: int = 0,
        pr_type: int = 0,
        reservation_key: int = 0,
        service_action_reservation_key: int = 0,
        aptpl: int = 0,
        all_tg_pt: int = 0,
        *,
        spec_i_pt: Sequence[ITNexus] = (),
        to: ITNexus | None = None,
        unreg: int = 0,
    ) -> None:
        key = check_field("reservation_key", reservation_key, 64)
        action_key = check_field("service_action_reservation_key", service_action_reservation_key, 64)
        aptpl = bool(check_field("aptpl", aptpl, 1))
        all_tg_pt = bool(check_field("all_tg_pt", all_tg_pt, 1))
        unreg = bool(check_field("unreg", unreg, 1))

        if to is None and not unreg:
            nexuses = spec_i_pt if isinstance(spec_i_pt, Sequence) else [spec_i_pt]
            others = b"".join(_encode_transport_id("spec_i_pt", each) for each in nexuses)
            parameter_list = BasicParameters(key, action_key, bool(others), all_tg_pt, aptpl, others).encode()
        elif service_action != PrOutAction.REGISTER_AND_MOVE or all_tg_pt or spec_i_pt:
            raise UserError(
                "to= and unreg= are fields of REGISTER AND MOVE, which has neither all_tg_pt nor spec_i_pt",
                fix="omit the fields that the service action lacks",
            )
        else:
            destination = _encode_transport_id("to", to)
            assert to is not None
            parameter_list = MoveParameters(key, action_key, to.target_port, destination, unreg, aptpl).encode()

        cdb = self.build_cdb(
            opcode=opcode.value,
            service_action=service_action,
            scope=scope,
            pr_type=pr_type,
            parameter_list_length=len(parameter_list),
        )
        _Command.__init__(self, opcode, cdb, parameter_list)


def _encode_transport_id(field: str, nexus: object) -> bytes:
    if not isinstance(nexus, ITNexus):
        raise UserError(f"{field}={nexus!r} is not an I_T nexus", fix="give the result of a device's read_nexus()")
    return TransportId(nexus.initiator_name, nexus.isid).encode()


class PairControlInCommand(_Command):
    """PAIR CONTROL IN, REPORT PAIR STATUS. ``alloclen`` is the allocation length in bytes."""

    def __init__(self, *, alloclen: int = 4096) -> None:
        _Command.__init__(self, _PAIR_IN, encode_report_status(alloclen), b"", alloclen)

    @property
    def pair_status(self) -> PairStatus:
        """The reply. Raises ValueError before the command has been executed."""
        return PairStatus.decode(self.datain)

    @staticmethod
    def unmarshall_datain(data: Any) -> dict[str, Any]:
        """Return the fields of ``PairStatus`` by name, for ``result``. Raises ValueError for malformed data."""
        status = PairStatus.decode(data)
        return {name: getattr(status, name) for name in PairStatus.__slots__}


class PairControlOutCommand(_Command):
    """PAIR CONTROL OUT. Raises ValueError for an unknown ``service_action`` or ``fence``.

    ``claim`` is the I_T nexus that requests or gives up ownership of the quorum volume. Unless ``expected_epoch`` is 0,
    the array refuses the command in any other epoch.
    """

    def __init__(
        self,
        service_action: PairOut,
        *,
        options: PairOption = PairOption.NONE,
        fence: FenceLevel | None = None,
        expected_epoch: int = 0,
        claim: ITNexus | None = None,
    ) -> None:
        parameter_list = b"" if claim is None else encode_claim(claim)
        fence = None if fence is None else FenceLevel(fence)
        command = PairControlOut(PairOut(service_action), options, fence, expected_epoch, len(parameter_list))
        _Command.__init__(self, _PAIR_OUT, command.encode(), parameter_list)
