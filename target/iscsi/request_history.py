"""The record of the requests that an array has received, for ``--trace cdb`` and for assertions in tests."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum

from storage_model import requests
from storage_model.requests import ReceivedRequest, RequestKind, shorten_host
from storage_model.standards.scsi_sense import Sense
from target.scsi.unit.task import ScsiTask

MAX_RECORDS = 100_000
ABORTED = "aborted"
"""The cause of a command that task management or PREEMPT AND ABORT has ended in the device server."""


@dataclass(slots=True)
class RequestRecord:
    """One received request.

    - ``name``, ``action``: such as ``"READ(10)"`` and ``""``, or ``"PERSISTENT RESERVE OUT"`` and ``"PREEMPT"``.
    - ``initiator``, ``port``, ``lun``: the sender's iSCSI name, the target port, and the LUN if the request has one.
    - ``cdb``, ``lba``, ``blocks``: the CDB of a SCSI command, and the first range of a block command.
    - ``time``: the Unix time of arrival. For a write, that is before its data.
    - ``duration``: the seconds until the request ended, or None while it is in progress.
    - ``status``: a ``ScsiStatus``, ``TaskFunctionResponse``, ``LoginStatus``, ``LogoutResponse``, ``RejectReason`` or
      ``ImplicitStatus``. It is None for a request that is in progress or has ended without a response.
    - ``cause``: why the iSCSI layer holds back a command or has ended it, or why it got no status. Otherwise ``""``.
    - ``faults``: the text of each fault that hit the request.
    - ``isid``: the 6 bytes that tell the sessions of one initiator apart.
    """

    kind: RequestKind
    name: str
    action: str
    initiator: str
    port: int
    lun: int | None
    time: float
    cdb: bytes = b""
    lba: int | None = None
    blocks: int | None = None
    duration: float | None = None
    status: IntEnum | None = None
    sense: Sense | None = None
    faults: tuple[str, ...] = ()
    isid: bytes = b""
    cause: str = ""

    @property
    def host(self) -> str:
        """The part of ``initiator`` after its last colon."""
        return shorten_host(self.initiator)

    @property
    def full_name(self) -> str:
        """The name with the service action, as the ``on`` option of a fault accepts it."""
        return f"{self.name}/{self.action}" if self.action else self.name

    @property
    def outcome(self) -> str:
        """The status in words, followed by the sense code if there is one."""
        if self.status is None:
            return "in progress" if self.duration is None else "ended without status"
        return requests.format_outcome(self.status, self.sense)

    def __repr__(self) -> str:
        blocks = "" if self.lba is None else f" LBA {self.lba}+{self.blocks}"
        lun = "" if self.lun is None else f" LUN {self.lun}"
        cause = f"; {self.cause}" if self.cause else ""
        return f"<{self.full_name}{blocks} from {self.host} to port {self.port}{lun}: {self.outcome}{cause}>"


class RequestHistory:
    """The latest ``limit`` requests, in order of arrival. ``clock`` returns the Unix time."""

    def __init__(self, clock: Callable[[], float], limit: int = MAX_RECORDS) -> None:
        self._clock = clock
        self.records: deque[RequestRecord] = deque(maxlen=limit)
        self.all_records: deque[RequestRecord] = deque(maxlen=limit)
        """The same for the report of a failure, which also needs the records that a test has cleared."""

    def begin(self, request: ReceivedRequest, cdb: bytes = b"") -> RequestRecord:
        """Add a record for a request that has just arrived."""
        kind, name, action, _, _ = request.type
        lba, blocks = next(iter(request.ranges), (None, None))
        record = RequestRecord(
            kind, name, action, request.initiator_name, request.port, request.lun, self._clock(), cdb, lba, blocks
        )
        record.isid = request.isid
        self.records.append(record)
        self.all_records.append(record)
        return record

    def end(self, record: RequestRecord, status: IntEnum | None, sense: bytes = b"") -> None:
        """Complete a record. ``status`` is None if no response is sent."""
        record.sense = Sense(sense) if sense else None
        record.status = status
        record.duration = self._clock() - record.time


def describe_command(task: ScsiTask) -> ReceivedRequest:
    cdb = task.cdb.ljust(16, b"\0")
    ranges = requests.list_block_ranges(cdb, task.data_out)
    nexus = task.nexus
    page = requests.decode_page(cdb)
    return ReceivedRequest(
        requests.identify_command(cdb), nexus.initiator_name, nexus.target_port, task.lun, ranges, page, nexus.isid
    )
