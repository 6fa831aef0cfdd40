"""Wire format of the management commands, such as ``pairvol volume add``.

They are addressed to a vendor-specific well-known logical unit, so they work on an array without volumes. The CDBs are
those of ``pair_cdb`` with service action 1Fh, and their data is one UTF-8 JSON object:

1. PAIR CONTROL OUT sends a :class:`ManagementRequest`, which starts a job. A session has one job at a time.
2. PAIR CONTROL IN returns a :class:`ManagementReply` as soon as the job has news, or after ``POLL_SECONDS``. The client
   repeats it until the reply has a result or an error.

A job continues if its session ends.
"""

from typing import Any, TypeAlias

from storage_model.errors import UserError
from storage_model.formats import Message, required
from storage_model.management.progress import Progress
from storage_model.protocol.pair_cdb import PAIR_CONTROL_IN, PAIR_CONTROL_OUT
from storage_model.standards.iscsi_codes import lun_from_bytes

JsonObject: TypeAlias = dict[str, Any]

MANAGEMENT_LUN = lun_from_bytes(bytes.fromhex("c1ff000000000000"))
"""Well-known logical unit FFh (SAM-5 4.7.7.5.1), which no standard assigns. REPORT LUNS does not list it."""
SERVICE_ACTION = 0x1F
MAX_REQUEST_BYTES = 64 << 10
MAX_REPLY_BYTES = 8 << 20
POLL_SECONDS = 1.0
FIND_ADMIN_SOCKET = "find admin socket"
"""The only command that needs no role. It returns the state directory to a session from the array's own machine.

On the admin socket it fails unless ``connection`` has the initiator's and the portal's address of an open session.
"""


def encode_submit(length_bytes: int) -> bytes:
    """Return the CDB that sends a request of ``length_bytes``."""
    return bytes((PAIR_CONTROL_OUT, SERVICE_ACTION, *bytes(8), *length_bytes.to_bytes(4), 0, 0))


def encode_poll() -> bytes:
    """Return the CDB that fetches the next reply."""
    return bytes((PAIR_CONTROL_IN, SERVICE_ACTION, *bytes(8), *MAX_REPLY_BYTES.to_bytes(4), 0, 0))


class ManagementRequest(Message, frozen=True):
    """A command, such as ``volume add``, and its arguments by name."""

    command: str
    arguments: JsonObject = required({})


class Failure(Message, frozen=True):
    """A UserError in a reply."""

    problem: str
    fix: str

    @classmethod
    def of(cls, error: UserError) -> "Failure":
        return cls(error.problem, error.fix)

    def to_error(self) -> UserError:
        return UserError(self.problem, fix=self.fix)


class ManagementReply(Message, frozen=True):
    """The progress of a job since the previous reply and, if it has ended, its ``result`` or its ``error``."""

    progress: tuple[Progress, ...] = required(())
    result: JsonObject | None = required(None)
    error: Failure | None = required(None)
