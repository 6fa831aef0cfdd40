"""The reply to a command that a test has sent with ``Device.send()``."""

from dataclasses import dataclass
from typing import Self

from initiator_shim.initiator.task import ScsiOutcome
from storage_model.errors import UserError
from storage_model.standards.scsi_sense import Sense
from storage_model.standards.scsi_task import ScsiStatus


@dataclass(frozen=True, slots=True)
class Reply:
    """The result of a SCSI command, which is true if its status is GOOD.

    ``residual`` is in bytes: positive for an underflow, negative for an overflow. The comparison with a status, a sense
    code or data raises UserError.
    """

    status: ScsiStatus
    sense: Sense | None
    data: bytes
    residual: int

    @classmethod
    def from_outcome(cls, outcome: ScsiOutcome) -> Self:
        sense = Sense(outcome.sense) if outcome.sense else None
        return cls(ScsiStatus(outcome.status), sense, outcome.data_in, outcome.residual)

    @property
    def is_good(self) -> bool:
        """True if the status is GOOD."""
        return self.status is ScsiStatus.GOOD

    def __bool__(self) -> bool:
        return self.is_good

    def __eq__(self, other: object) -> bool:
        if isinstance(other, str | int | bytes | bytearray | tuple):
            raise UserError("a reply never equals a status, a sense code or data", fix="use .status, .sense or .data")
        if not isinstance(other, Reply):
            return NotImplemented
        return all(getattr(self, name) == getattr(other, name) for name in self.__dataclass_fields__)

    def __hash__(self) -> int:
        return hash((self.status, self.data))

    def __repr__(self) -> str:
        sense = f", {self.sense.description}" if self.sense else ""
        residual = f", residual {self.residual}" if self.residual else ""
        return f"<Reply {self.status.name.replace('_', ' ')}{sense}, {len(self.data)} bytes{residual}>"
