"""The start-up check of whether this interpreter can run the event-loop handoff of ``loop_handoff``. [IO]"""

import asyncio
import contextvars
import signal
import sys
import threading
from contextlib import closing
from queue import Empty, SimpleQueue
from typing import Any, Final

from target.runtime.loop_handoff import BlockingCall, HandoffLoop

TESTED_VERSIONS: Final = ((3, 11), (3, 12), (3, 13), (3, 14), (3, 15))
"""Add a version of CPython when tests/unit/{runtime,iscsi,link} pass on it, and list it in pyproject.toml."""
_SELF_CHECK_TIMEOUT_SECONDS = 20.0
"""The self-check takes about a millisecond and waits for events only. This limit ends one that deadlocks."""


def find_handoff_obstacle() -> str:
    """Return why the handoff cannot be used, or an empty string if it can."""
    major, minor = sys.version_info[:2]
    if sys.implementation.name != "cpython" or (major, minor) not in TESTED_VERSIONS:
        return f"it has not been tested with {sys.implementation.name} {major}.{minor}"
    if "t" in sys.abiflags:
        return "it does not support free-threaded Python"
    with closing(asyncio.SelectorEventLoop()) as loop:
        if loop.get_debug():
            return "it does not support asyncio's debug mode"
        if missing := _find_missing_names(loop):
            return f"asyncio has no {', '.join(missing)}"
    # The threads of the check inherit this mask, so that none of them can receive the array's signals.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        failure = _SelfCheckLoop().check()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    return failure and f"its self-check failed ({failure})"


def _find_missing_names(loop: asyncio.AbstractEventLoop) -> list[str]:
    private_names = (
        (loop, "_ready"),
        (loop, "_run_once"),
        (loop, "_stopping"),
        (asyncio.Handle, "_context"),
        (asyncio.events, "_set_running_loop"),
        (asyncio.tasks, "_enter_task"),
        (asyncio.tasks, "_leave_task"),
    )
    return [name for owner, name in private_names if not hasattr(owner, name)]


class _SelfCheckLoop(HandoffLoop):
    """A loop for one handoff: a task blocks, a second task with the same context runs, the first resumes.

    The calling thread takes the place of the thread that watches blocking calls, so nothing depends on timing.
    """

    def __init__(self) -> None:
        super().__init__()
        self._context = contextvars.Context()
        self._call: BlockingCall = self, 0.0
        self._second_task_ran = threading.Event()
        self._failures: SimpleQueue[str] = SimpleQueue()  # an empty string for each stage that has passed

    def check(self) -> str:
        """Return the first failure, or an empty string. After a failure, daemon threads may be left blocked."""
        threading.Thread(target=self._run_loop, name="handoff-check", daemon=True).start()
        try:
            if failure := self._failures.get(timeout=_SELF_CHECK_TIMEOUT_SECONDS):
                return failure
            self.handoff.hand_off(self._call)
            return self._failures.get(timeout=_SELF_CHECK_TIMEOUT_SECONDS)
        except Empty:
            return "timeout"
        except Exception as error:
            return repr(error)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Report the error. An ordinary handler would be run in the failed callback's context, and fail as well."""
        self._fail(context.get("exception") or context["message"])

    def _fail(self, cause: object) -> None:
        self._failures.put(repr(cause))

    def _run_loop(self) -> None:
        try:
            with closing(self):
                self.run_until_complete(self.create_task(self._block(), context=self._context))
        except Exception as error:
            self._fail(error)
        else:
            self._failures.put("")

    async def _block(self) -> None:
        task = asyncio.current_task()
        second = self.create_task(self._release(), context=self._context)
        self.handoff.blocking_calls.append(self._call)
        self._failures.put("")
        self._second_task_ran.wait()
        self.handoff.reacquire_loop(self._call)
        if asyncio.current_task() is not task or second.result() is not second:
            self._fail("wrong current task")

    async def _release(self) -> object:
        self.stop()  # so that this thread ends when it hands the loop back
        self._second_task_ran.set()
        return asyncio.current_task()
