"""The requests of devices with their results, as the test saw them, for the report of a failed test. [IO]

An array's own history is not enough: a shim can refuse a RESERVE that the array has granted, a reply can be lost, and
another target keeps no history.
"""

import asyncio
import math
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from initiator_shim.initiator.command_executor import parse_sense
from initiator_shim.initiator.session_errors import CommandTimeout
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import IscsiSession
from storage_model.options.address import Address
from storage_model.requests import TASK_FUNCTIONS, RequestKind, RequestType, format_outcome, identify_command
from storage_model.standards.iscsi_codes import RESERVED_TAG
from storage_model.standards.scsi_sense import Sense, SenseKey
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction, TaskFunctionResponse
from storage_model.volume import Buffer

MAX_REQUESTS = 100_000
_PARAMETER_BYTES = 24
_ABORT_WAIT_SECONDS = 1.0
"""The time by which a timeout is delayed at most, so that its command is gone when the test continues."""


@dataclass(slots=True)
class SentRequest:
    """A SCSI command or a task management function that was sent to ``portal``. The times are Unix times."""

    time: float
    portal: Address
    initiator: str
    isid: bytes
    lun: int
    type: RequestType
    cdb: bytes
    parameters: bytes
    """The first bytes of the data that was sent, which have the keys or the range of a parameter list."""
    outcome: str = "in progress"
    end_time: float = math.inf

    @property
    def kind(self) -> RequestKind:
        return self.type.kind

    @property
    def full_name(self) -> str:
        return str(self.type)


JOURNAL: deque[SentRequest] = deque(maxlen=MAX_REQUESTS)
"""The latest requests of all devices of this process. A fixture may send some before the report of its test exists."""


class JournaledSession:
    """A command executor that adds the requests of a session to the journal. Raises SessionError.

    ``is_retrying`` means that the caller repeats a command after a unit attention, which the test then does not see.
    """

    def __init__(
        self, session: IscsiSession, portal: Address, initiator_name: str, isid: bytes, *, is_retrying: bool
    ) -> None:
        self._is_retrying = is_retrying
        self._session = session
        self._portal = portal
        self._initiator_name = initiator_name
        self._isid = isid
        self.latest_tag = RESERVED_TAG
        """The task tag of the latest command."""

    async def execute(
        self, lun: int, cdb: bytes, data_out: Buffer = b"", data_in_length: int = 0, timeout: float = 30.0
    ) -> ScsiOutcome:
        command = identify_command(cdb.ljust(2, b"\0"))  # a vendor-specific CDB can have one byte
        with self._record(lun, command, cdb, bytes(data_out[:_PARAMETER_BYTES])) as sent:
            self.latest_tag = self._session.start(lun, cdb, data_out, data_in_length, timeout)
            try:
                outcome = await self._session.finish(self.latest_tag)
            except CommandTimeout as error:
                await self._wait_for_abort(error)
                raise

            sense = Sense(outcome.sense) if parse_sense(outcome) else None
            sent.outcome = _describe(outcome.status, sense)
            if self._is_retrying and sense == SenseKey.UNIT_ATTENTION:
                sent.outcome += "; the device retries"
        return outcome

    async def _wait_for_abort(self, error: CommandTimeout) -> None:
        try:
            async with asyncio.timeout(_ABORT_WAIT_SECONDS):
                await self._session.wait_for_aborts()
        except TimeoutError:
            raise CommandTimeout(f"{error}, and its ABORT TASK is still unanswered") from None

    async def task_management(
        self, function: TaskFunction, lun: int, timeout: float, tag: int = RESERVED_TAG
    ) -> TaskFunctionResponse:
        with self._record(lun, TASK_FUNCTIONS[function]) as sent:
            response = TaskFunctionResponse(await self._session.task_management(function, lun, tag, timeout))
            sent.outcome = format_outcome(response, None)
        return response

    @contextmanager
    def _record(
        self, lun: int, request: RequestType, cdb: bytes = b"", parameters: bytes = b""
    ) -> Iterator[SentRequest]:
        sent = SentRequest(time.time(), self._portal, self._initiator_name, self._isid, lun, request, cdb, parameters)
        JOURNAL.append(sent)
        try:
            yield sent
        except Exception as error:
            sent.outcome = f"{type(error).__name__}: {error}"
            raise
        finally:
            sent.end_time = time.time()


def _describe(status: int, sense: Sense | None) -> str:
    if status not in ScsiStatus._value2member_map_:
        return f"status {status:02X}h"
    return format_outcome(ScsiStatus(status), sense)
