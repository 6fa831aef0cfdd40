"""The start-up check of whether this interpreter can run ``lean_loop`` and its handoff (``loop_handoff``). [IO]"""

import asyncio
import contextvars
import signal
import sys
import threading
from contextlib import closing
from queue import Empty, SimpleQueue
from typing import Any, Final

from target.runtime.loop_handoff import BlockingCall, HandoffLoop

TESTED_VERSIONS: Final = ((3, 14), (3, 15))
"""Add a version of CPython when tests/unit/{runtime,iscsi,link} pass on it, and list it in pyproject.toml."""
_SELF_CHECK_TIMEOUT_SECONDS = 20.0
"""The time limit that ends a deadlocked self-check of the event-loop handoff. A healthy one takes about 1 ms."""


def find_handoff_obstacle() -> str:
    """Return why this interpreter cannot move a blocked event loop to another thread, or "" if it can."""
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
        *((loop, name) for name in ("_ready", "_run_once", "_stopping", "_closed", "_scheduled")),
        (loop, "_timer_cancelled_count"),
        *((getattr(loop, "_selector", None), name) for name in ("_selector", "_fd_to_key")),
        *((asyncio.Handle, name) for name in ("_context", "_cancelled", "_callback", "_args")),
        *((asyncio.TimerHandle, name) for name in ("_when", "_scheduled")),
        (asyncio.events, "_set_running_loop"),
    )
    return [name for owner, name in private_names if not hasattr(owner, name)]


class _SelfCheckLoop(HandoffLoop):
    """An event loop that tests whether a blocked loop can be handed to another thread on this interpreter.

    In the test, one task blocks, a second task with the same ``contextvars`` context runs, and the first task resumes.
    The calling thread triggers the handoff instead of the monitor thread, so the result does not depend on timing.
    """

    def __init__(self) -> None:
        super().__init__()
        self._context = contextvars.Context()
        self._call: BlockingCall = self, 0.0
        self._second_task_ran = threading.Event()
        self._failures: SimpleQueue[str] = SimpleQueue()  # an empty string for each stage that has passed

    def check(self) -> str:
        """Run one test handoff of the event loop. Return a description of the first failure, or "" on success.

        After a failure, daemon threads may be left blocked.
        """
        threading.Thread(target=self._run_loop, name="handoff-check", daemon=True).start()
        try:
            # The loop reports twice: when its first task blocks, and when that task has ended.
            if failure := self._failures.get(timeout=_SELF_CHECK_TIMEOUT_SECONDS):
                return failure
            self.handoff.hand_off(self._call)
            return self._failures.get(timeout=_SELF_CHECK_TIMEOUT_SECONDS)
        except Empty:
            return "timeout"
        except Exception as error:
            return repr(error)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Record an exception from a loop callback as a failure of the self-check.

        An ordinary exception handler would run in the failed callback's ``contextvars`` context, and fail as well.
        """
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
        self.handoff.reacquire_loop()
        if asyncio.current_task() is not task or second.result() is not second:
            self._fail("wrong current task")

    async def _release(self) -> object:
        self.stop()  # so that this thread ends when it hands the loop back
        self._second_task_ran.set()
        return asyncio.current_task()
