"""What one row of the command table says, and the two ways to write one. [C]"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

from storage_model.standards.scsi_cdb import BlockDecoder, block_decoder, cdb_length
from target.scsi.unit.task import TaskOutcome


class DataDirection(Enum):
    NONE = "none"
    IN = "in"
    OUT = "out"


class MediumAccess(Enum):
    """Whether the command needs the medium, and whether it changes it: what a pair and write protection look at."""

    NONE = "none"
    READ = "read"
    WRITE = "write"


class ReservationRule(Enum):
    """Who may use a command while the unit is reserved for others.

    "Others" are nexuses that do not hold the unit: by RESERVE (SPC-2 table 10, SBC-3 table 4), or by a persistent
    reservation that does not take them in (SPC-4 tables 65 and 66, SBC-3 table 13). The two differ for commands that
    only ask for the state, so that each member says both.
    """

    ALLOWED = "allowed under both"
    MODE_PAGES = "allowed under both, but all pages at once conflict with RESERVE"
    STATUS = "conflicts with RESERVE, allowed under every persistent reservation"
    READ = "conflicts with RESERVE and with Exclusive Access, allowed under Write Exclusive"
    WRITE = "conflicts with all"
    START = "as WRITE, but allowed when START is 1 and POWER CONDITION is 0"
    ALLOW_REMOVAL = "as WRITE, but allowed when PREVENT is 0"


_CONTROL = 0xFF
"""The last byte of a CDB: NACA, LINK and the vendor's bits (SAM-5 5.2)."""
SCSI_2_LUN = 0xE0
"""The LUN field of SCSI-2 (7.2.2), in byte 1 of every CDB."""


@dataclass(frozen=True, slots=True)
class CommandRow:
    """One command of the table in ``command_table``.

    ``usage`` is the CDB usage data of SPC-4 6.34.3: a bit that is 1 is looked at, byte 0 is the operation code, byte 1
    has the service action. A bit that is 0 there is reserved, or of a field that we do not have.

    Nobody has to check reserved bits (SPC-4 3.5), and initiators set some. A command that changes nothing may have any,
    but for CONTROL and those in ``refused``, which ask for what we do not do. In any other command they must be 0, as
    they could ask for another change than the one we would make, unless they are in ``ignored_bits``: fields that older
    standards had. Bits 7:5 of byte 1 may also be the LUN: see :meth:`find_invalid_bit`.

    ``reports_unit_attention`` false: neither reports nor clears unit attentions.
    """

    operation_code: int
    service_action: int | None
    name: str
    handler: Callable[[Any], Awaitable[TaskOutcome] | TaskOutcome]
    """Takes a ``CommandContext``. That class depends on this one, so ``row_builders`` checks the argument type."""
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
    """``forbidden_bits`` as it lies in the first 16 bytes: two words are tested in a quarter of the time of a slice."""
    decode_blocks: BlockDecoder = field(init=False)
    """For the commands on blocks, whose fields lie where the length of the CDB puts them."""
    writes: bool = field(init=False)
    touches_medium: bool = field(init=False)

    def __post_init__(self) -> None:
        derive = object.__setattr__  # once, so that the data path compares numbers
        length = cdb_length(self.operation_code)
        assert len(self.usage) == len(self.ignored_bits) == len(self.rejected_bits) == length, self.name
        known = int.from_bytes(self.usage, "big") | int.from_bytes(self.ignored_bits, "big") | 0xFF << 8 * (length - 1)
        if self.service_action is not None:
            known |= 0x1F << 8 * (length - 2)
        derive(self, "length", length)
        changes = self.direction is DataDirection.OUT or self.medium is MediumAccess.WRITE
        checked = (1 << 8 * length) - 1 if changes else int.from_bytes(self.rejected_bits, "big") | _CONTROL
        forbidden = ~known & checked
        derive(self, "forbidden_bits", forbidden)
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
        wrong = int.from_bytes(cdb[: self.length], "big") & self.forbidden_bits
        if cdb[1] & SCSI_2_LUN == lun << 5 & SCSI_2_LUN and not self.usage[1] & SCSI_2_LUN:
            wrong &= ~(SCSI_2_LUN << 8 * (self.length - 2))
        if not wrong:
            return None
        from_the_end = wrong.bit_length() - 1
        return self.length - 1 - from_the_end // 8, from_the_end % 8
