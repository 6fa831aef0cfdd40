"""One row of the command table: the handler, CDB masks and access rules of a SCSI command. [C]"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

from storage_model.standards.scsi_cdb import BlockDecoder, block_decoder, cdb_length
from target.scsi.unit.task import TaskOutcome

type Handler = Callable[[Any], Awaitable[TaskOutcome] | TaskOutcome]
"""A function that executes a command, given its ``CommandContext``."""


class DataDirection(Enum):
    NONE = "none"
    IN = "in"
    OUT = "out"


class MediumAccess(Enum):
    """Whether a command reads or writes the medium. Readiness, write protection and pair checks depend on this."""

    NONE = "none"
    READ = "read"
    WRITE = "write"


class ReservationRule(Enum):
    """The conflict rule of a command when another I_T nexus has reserved the logical unit.

    The reservation is either a SCSI-2 RESERVE (SPC-2 table 10, SBC-3 table 4) or a persistent reservation that does not
    grant access to the sender (SPC-4 tables 65 and 66, SBC-3 table 13). The two kinds differ for commands that only
    query status, so each member covers both.
    """

    ALLOWED = "allowed under both"
    MODE_PAGES = "allowed under both, but all pages at once conflict with RESERVE"
    STATUS = "conflicts with RESERVE, allowed under every persistent reservation"
    READ = "conflicts with RESERVE and with Exclusive Access, allowed under Write Exclusive"
    WRITE = "conflicts with all"
    START = "as WRITE, but allowed when START is 1 and POWER CONDITION is 0"
    ALLOW_REMOVAL = "as WRITE, but allowed when PREVENT is 0"


_CONTROL = 0xFF
"""Mask of the CONTROL byte, the last byte of a CDB: NACA, LINK and vendor-specific bits (SAM-5 5.2)."""
SCSI_2_LUN = 0xE0
"""The LUN field of SCSI-2 (7.2.2), in byte 1 of every CDB."""


@dataclass(frozen=True, slots=True)
class CommandRow:
    """The description of one command in ``target.scsi.commands.table``.

    ``usage`` is the CDB usage data of SPC-4 6.34.3: byte 0 is the operation code, byte 1 includes the service action,
    and each other 1 bit is evaluated. A 0 bit is reserved or belongs to an unsupported field.

    Checking reserved bits is optional (SPC-4 3.5), and some initiators set them. A command that has no Data-Out and
    does not write is rejected only for unused bits in CONTROL or in ``rejected_bits``, which request unsupported
    features. Other commands are rejected for any unused bit, because it might request a different change than the one
    implemented. The exceptions are ``ignored_bits`` (obsolete or harmless fields) and the SCSI-2 LUN in bits 7:5 of
    byte 1; see :meth:`find_invalid_bit`.

    If ``reports_unit_attention`` is False, the command neither reports nor clears unit attentions.
    """

    operation_code: int
    service_action: int | None
    name: str
    handler: Handler
    """The function that executes the command. It takes a ``CommandContext``.

    That type cannot be named here without a circular import, so the ``Handler`` of the table checks it.
    """
    usage: bytes
    ignored_bits: bytes
    rejected_bits: bytes
    direction: DataDirection
    medium: MediumAccess
    reservation_rule: ReservationRule
    timeout_seconds: int
    reports_unit_attention: bool
    length: int = field(init=False)
    forbidden_bits: int = field(init=False)
    forbidden_words: tuple[int, int] = field(init=False)
    """``forbidden_bits`` as two 64-bit words of a 16-byte CDB. Testing them is four times as fast as slicing."""
    decode_blocks: BlockDecoder = field(init=False)
    """Decoder for the flags, LBA and transfer length of a block command with this CDB length."""
    writes: bool = field(init=False)
    touches_medium: bool = field(init=False)

    def __post_init__(self) -> None:
        derive = object.__setattr__  # precomputed, so that the data path only compares integers
        length = cdb_length(self.operation_code)
        assert len(self.usage) == len(self.ignored_bits) == len(self.rejected_bits) == length, self.name

        # Each mask is the whole CDB as one big-endian integer.
        known = int.from_bytes(self.usage, "big") | int.from_bytes(self.ignored_bits, "big")
        known |= 0xFF << 8 * (length - 1)  # the operation code
        if self.service_action is not None:
            known |= 0x1F << 8 * (length - 2)

        # A command that changes anything rejects all unknown bits, because they might request a different change. Other
        # commands reject only those in ``rejected_bits`` and in the CONTROL byte.
        changes = self.direction is DataDirection.OUT or self.medium is MediumAccess.WRITE
        all_bits = (1 << 8 * length) - 1
        checked = all_bits if changes else int.from_bytes(self.rejected_bits, "big") | _CONTROL
        forbidden = ~known & checked

        derive(self, "length", length)
        derive(self, "forbidden_bits", forbidden)
        # The same mask for a CDB that is padded to 16 bytes, as two 64-bit words.
        derive(self, "forbidden_words", divmod(forbidden << 8 * (16 - length), 1 << 64))
        derive(self, "decode_blocks", block_decoder(self.operation_code))
        derive(self, "writes", self.medium is MediumAccess.WRITE)
        derive(self, "touches_medium", self.medium is not MediumAccess.NONE)

    def find_invalid_bit(self, cdb: bytes, lun: int) -> tuple[int, int] | None:
        """Return the field pointer and bit pointer of the leftmost forbidden bit, or None if the CDB is acceptable.

        Bits 7:5 of byte 1 are accepted as the SCSI-2 LUN field if they equal ``lun`` and the command has no supported
        field there. Linux sends that field in the INQUIRY of a single-LUN scan, and ReactOS in every command. Pass 0
        for an initiator that is known not to send it.
        """
        invalid = int.from_bytes(cdb[: self.length], "big") & self.forbidden_bits
        if cdb[1] & SCSI_2_LUN == lun << 5 & SCSI_2_LUN and not self.usage[1] & SCSI_2_LUN:
            invalid &= ~(SCSI_2_LUN << 8 * (self.length - 2))
        if not invalid:
            return None

        from_the_end = invalid.bit_length() - 1
        return self.length - 1 - from_the_end // 8, from_the_end % 8
