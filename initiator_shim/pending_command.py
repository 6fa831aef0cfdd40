"""The future of a command that a test has started with ``Device.submit()``, and the abort of that command. [IO]"""

from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress

from initiator_shim.command_journal import JournaledSession
from initiator_shim.initiator.session_errors import CommandAborted, SessionError
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.reply import Reply
from storage_model.errors import UserError
from storage_model.process.loop_thread import LoopThread
from storage_model.standards.scsi_task import TaskFunction, TaskFunctionResponse


class PendingCommand(Future[Reply]):
    """A command in flight. The future is cancelled only once the target has confirmed that the command is gone.

    ``execute`` sends the command through ``session``, which no other command uses. ``timeout`` is the limit for an
    abort, in seconds.
    """

    def __init__(
        self,
        thread: LoopThread,
        session: JournaledSession,
        execute: Callable[[JournaledSession], Awaitable[ScsiOutcome]],
        lun: int,
        timeout: float,
    ) -> None:
        super().__init__()
        self._thread = thread
        self._session = session
        self._lun = lun
        self._timeout = timeout
        self._pending_aborts = 0
        thread.submit(self._run(execute))

    def __bool__(self) -> bool:
        raise UserError("a submitted command is neither true nor false", fix="test its result()")

    def __eq__(self, other: object) -> bool:
        if isinstance(other, str | int | bytes | bytearray | tuple | Reply):
            raise UserError("a submitted command never equals a reply or a part of one", fix="use result().status")
        return self is other

    __hash__ = Future.__hash__

    def abort(self) -> TaskFunctionResponse:
        """Send ABORT TASK, even if the command has ended, and return the response. Raises SessionError.

        If the command has ended without a status, the future is then cancelled.
        """
        return self._thread.run(self._abort())

    def cancel(self) -> bool:
        """Abort the command, and wait for the response. After True, the command has no further effect.

        Returns False if the command has completed first, or if the abort has failed. The callback of another command
        cannot wait, so there it also returns False.
        """
        if self.done():
            return self.cancelled()

        if self._thread.is_current:  # another future's callback, which must not block the loop
            self._thread.submit(self._abort())
        else:
            with suppress(SessionError):
                self.abort()
        return self.cancelled()

    async def _run(self, execute: Callable[[JournaledSession], Awaitable[ScsiOutcome]]) -> None:
        try:
            self.set_result(Reply.from_outcome(await execute(self._session)))
        except Exception as error:
            if isinstance(error, CommandAborted) and self._pending_aborts:
                super().cancel()
                self.set_running_or_notify_cancel()  # wakes concurrent.futures.wait()
            else:
                self.set_exception(error)

    async def _abort(self) -> TaskFunctionResponse:
        self._pending_aborts += 1
        try:
            while True:
                tag = self._session.latest_tag
                response = await self._session.task_management(TaskFunction.ABORT_TASK, self._lun, self._timeout, tag)
                if self._session.latest_tag == tag:  # otherwise the device has repeated it after a unit attention
                    return response
        finally:
            self._pending_aborts -= 1
