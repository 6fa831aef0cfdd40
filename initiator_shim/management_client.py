"""Client for the management commands of ``storage_model.protocol.management``. [C]"""

from collections.abc import Callable

from initiator_shim.initiator.command_executor import CommandExecutor
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.task import ScsiOutcome
from storage_model.errors import UserError
from storage_model.formats import from_json_value
from storage_model.management.command import CommandSpec, RequestT, ResultT
from storage_model.management.progress import Progress
from storage_model.protocol.management import (
    MANAGEMENT_LUN,
    MAX_REPLY_BYTES,
    MAX_REQUEST_BYTES,
    POLL_SECONDS,
    JsonObject,
    ManagementReply,
    ManagementRequest,
    encode_poll,
    encode_submit,
)
from storage_model.standards.scsi_task import ScsiStatus


async def run_command(
    executor: CommandExecutor,
    request: ManagementRequest,
    timeout: float = 10.0,
    on_progress: Callable[[Progress], None] = lambda progress: None,
) -> JsonObject:
    """Run a command in the array, however long it takes, and return its result.

    ``timeout`` limits each exchange, in seconds. Raises UserError if the array refuses the command, or SessionError.
    """
    data = request.encode()
    if len(data) > MAX_REQUEST_BYTES:
        raise UserError(
            f"{request.command}: the arguments exceed {MAX_REQUEST_BYTES} bytes", fix="give fewer or shorter arguments"
        )
    _check(await executor.execute(MANAGEMENT_LUN, encode_submit(len(data)), data, 0, timeout))
    while True:
        try:
            outcome = await executor.execute(
                MANAGEMENT_LUN, encode_poll(), b"", MAX_REPLY_BYTES, timeout + POLL_SECONDS
            )
            _check(outcome)
            reply = ManagementReply.decode(outcome.data_in)
        except (SessionError, ValueError) as error:
            raise SessionError(f"{error}; the command may be incomplete, so repeat it") from None
        for progress in reply.progress:
            on_progress(progress)
        if reply.error is not None:
            raise reply.error.to_error()
        if reply.result is not None:
            return reply.result


async def call_array(
    executor: CommandExecutor, spec: CommandSpec[RequestT, ResultT], request: RequestT, timeout: float
) -> ResultT:
    """Run a command in the array, without --force, and return its result. Raises UserError or SessionError."""
    reply = await run_command(executor, ManagementRequest(spec.name, request.as_json()), timeout)
    return decode_result(spec.result, reply)


def decode_result(kind: type[ResultT], reply: JsonObject) -> ResultT:
    """Convert the array's reply to the type ``kind``. Raises UserError."""
    try:
        return from_json_value(kind, reply)
    except ValueError as error:
        raise UserError(f"the array's reply is malformed: {error}", fix="use the pairvol of its version") from None


def _check(outcome: ScsiOutcome) -> None:
    if outcome.status == ScsiStatus.BUSY:
        raise UserError("the array is running too many commands", fix="try again later")
    if outcome.status != ScsiStatus.GOOD:
        raise UserError(
            "this target has no management commands",
            fix="give -a the address or the state directory of a pairvol array",
        )
