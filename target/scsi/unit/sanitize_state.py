"""The persistent record of a SANITIZE or FORMAT UNIT operation and its progress (SBC-3 4.11, 5.3).

The record survives restarts, because a sanitize operation must resume and a failed one must stay failed (SBC-3 4.11.3).
"""

from dataclasses import replace
from enum import Enum

from storage_model.formats import Stored, Unsigned, required
from storage_model.standards.scsi_sense import AscAscq

PROGRESS_DENOMINATOR = 0x10000
"""The denominator of a progress indication (SPC-4 4.5.2.4.4)."""


class EraseMethod(Enum):
    OVERWRITE = "overwrite"
    BLOCK_ERASE = "block_erase"
    CRYPTOGRAPHIC_ERASE = "cryptographic_erase"
    FORMAT = "format"

    @property
    def label(self) -> str:
        """The name of the operation in the log."""
        return {
            EraseMethod.OVERWRITE: "sanitize by overwriting",
            EraseMethod.BLOCK_ERASE: "sanitize by block erase",
            EraseMethod.CRYPTOGRAPHIC_ERASE: "sanitize by cryptographic erase",
            EraseMethod.FORMAT: "format",
        }[self]


class MediumOperation(Stored, frozen=True):
    """The parameters and progress of one SANITIZE or FORMAT UNIT operation.

    ``pattern`` is repeated to fill each block. If it is empty, the blocks are unmapped (or the key is replaced) instead
    of written. ``allows_unrestricted_exit`` is the AUSE bit: EXIT FAILURE MODE may clear a failure. ``done_bytes`` is
    the flushed progress, summed over all passes.
    """

    method: EraseMethod
    size_bytes: Unsigned
    pattern: bytes = required(b"")
    passes: Unsigned = required(1)
    invert: bool = required(False)
    allows_unrestricted_exit: bool = required(False)
    done_bytes: Unsigned = required(0)
    has_failed: bool = required(False)

    @property
    def is_sanitize(self) -> bool:
        return self.method is not EraseMethod.FORMAT

    @property
    def total_bytes(self) -> int:
        return self.size_bytes * self.passes

    @property
    def in_progress_asc(self) -> AscAscq:
        """The additional sense code that accompanies NOT READY while the operation runs."""
        if self.is_sanitize:
            return AscAscq.LOGICAL_UNIT_NOT_READY_SANITIZE_IN_PROGRESS
        return AscAscq.LOGICAL_UNIT_NOT_READY_FORMAT_IN_PROGRESS

    @property
    def corrupted_asc(self) -> AscAscq:
        """The additional sense code that accompanies MEDIUM ERROR for later commands after a failure."""
        return AscAscq.SANITIZE_COMMAND_FAILED if self.is_sanitize else AscAscq.MEDIUM_FORMAT_CORRUPTED

    @property
    def failure_asc(self) -> AscAscq:
        """The additional sense code that accompanies MEDIUM ERROR for the failed SANITIZE or FORMAT UNIT itself."""
        return AscAscq.SANITIZE_COMMAND_FAILED if self.is_sanitize else AscAscq.FORMAT_COMMAND_FAILED

    def progress(self, done_bytes: int) -> int:
        """Return the progress indication (0 to 65535) for ``done_bytes``, summed over all passes."""
        return min(done_bytes * PROGRESS_DENOMINATOR // self.total_bytes, PROGRESS_DENOMINATOR - 1)

    def pattern_block(self, pass_index: int, block_length: int) -> bytes:
        """Return the block to write in a pass, counted from 0. The last pass is never inverted (SBC-3 5.24.2.2)."""
        data = (self.pattern * -(-block_length // len(self.pattern)))[:block_length]
        if self.invert and (self.passes - pass_index) % 2 == 0:
            return bytes(byte ^ 0xFF for byte in data)
        return data

    def with_progress(self, done_bytes: int) -> MediumOperation:
        return replace(self, done_bytes=done_bytes)

    def as_failed(self) -> MediumOperation:
        return replace(self, has_failed=True)
