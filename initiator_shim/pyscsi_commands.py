"""SCSICommand classes that pyscsi 2.1 lacks: RESERVE, RELEASE, persistent reservations and pair control.

They follow pyscsi's conventions: the constructor takes an OpCode and then the CDB fields, and ``unmarshall()`` fills
``result``. The module also defines the OpCodes that pyscsi's tables lack for disks. The pair commands take no OpCode.

pyscsi's metaclass creates every class twice, which breaks ``super()`` without arguments, so base classes are named.
"""

from typing import Any

from pyscsi.pyscsi.scsi_command import SCSICommand
from pyscsi.pyscsi.scsi_opcode import OpCode
from pyscsi.utils.converter import decode_bits, encode_dict, scsi_ba_to_int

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
from storage_model.standards.scsi_cdb import cdb_length
from storage_model.volume import Buffer

RESERVE_6 = OpCode("RESERVE_6", 0x16, {})
RELEASE_6 = OpCode("RELEASE_6", 0x17, {})
RESERVE_10 = OpCode("RESERVE_10", 0x56, {})
RELEASE_10 = OpCode("RELEASE_10", 0x57, {})
PERSISTENT_RESERVE_IN = OpCode(
    "PERSISTENT_RESERVE_IN",
    0x5E,
    {"READ_KEYS": 0x00, "READ_RESERVATION": 0x01, "REPORT_CAPABILITIES": 0x02, "READ_FULL_STATUS": 0x03},
)
PERSISTENT_RESERVE_OUT = OpCode(
    "PERSISTENT_RESERVE_OUT",
    0x5F,
    {
        "REGISTER": 0x00,
        "RESERVE": 0x01,
        "RELEASE": 0x02,
        "CLEAR": 0x03,
        "PREEMPT": 0x04,
        "PREEMPT_AND_ABORT": 0x05,
        "REGISTER_AND_IGNORE_EXISTING_KEY": 0x06,
        "REGISTER_AND_MOVE": 0x07,
    },
)
_PAIR_IN = OpCode("PAIR_CONTROL_IN", PAIR_CONTROL_IN, {"REPORT_STATUS": 0x00})
_PAIR_OUT = OpCode("PAIR_CONTROL_OUT", PAIR_CONTROL_OUT, {verb.name: int(verb) for verb in PairOut})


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
        """Encode a CDB from a dictionary of its fields."""
        encoded = bytearray(cdb_length(cdb["opcode"]))
        encode_dict(cdb, cls._cdb_bits, encoded)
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

    ``alloclen`` is the allocation length in bytes.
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
        """Decode READ KEYS or READ RESERVATION data. Other service actions return their raw bytes under ``data``."""
        if service_action == PERSISTENT_RESERVE_IN.serviceaction.REPORT_CAPABILITIES:
            return {"data": bytes(data[: scsi_ba_to_int(data[:2])])}

        result: dict[str, Any] = {"pr_generation": scsi_ba_to_int(data[:4])}
        body = bytes(data[8 : 8 + scsi_ba_to_int(data[4:8])])

        if service_action == PERSISTENT_RESERVE_IN.serviceaction.READ_KEYS:
            result["reservation_keys"] = [scsi_ba_to_int(body[at : at + 8]) for at in range(0, len(body) - 7, 8)]
        elif service_action == PERSISTENT_RESERVE_IN.serviceaction.READ_RESERVATION:
            if len(body) >= 16:
                result["reservation_key"] = scsi_ba_to_int(body[:8])
                result["scope"] = body[13] >> 4
                result["pr_type"] = body[13] & 0xF
        else:
            result["data"] = body
        return result


class PersistentReserveOut(_Command):
    """PERSISTENT RESERVE OUT with the basic parameter list (SPC-4 6.16).

    The keys are unsigned 64-bit numbers, and others raise OverflowError. ``aptpl`` and ``all_tg_pt`` are 0 or 1.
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
    ) -> None:
        parameter_list = bytearray(reservation_key.to_bytes(8) + service_action_reservation_key.to_bytes(8) + bytes(8))
        parameter_list[20] = all_tg_pt << 2 | aptpl

        cdb = self.build_cdb(
            opcode=opcode.value,
            service_action=service_action,
            scope=scope,
            pr_type=pr_type,
            parameter_list_length=len(parameter_list),
        )
        _Command.__init__(self, opcode, cdb, parameter_list)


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
