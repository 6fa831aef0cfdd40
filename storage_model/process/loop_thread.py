"""An event loop in a background thread, for synchronous callers. [IO]"""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any

from storage_model.errors import UserError


class LoopThread:
    """A daemon thread called ``name`` that runs an event loop from construction until :meth:`stop`."""

    def __init__(self, name: str, new_event_loop: Callable[[], asyncio.AbstractEventLoop] = asyncio.new_event_loop):
        self._loop = new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name=name, daemon=True)
        self._blocker: Future[None] | None = None
        self._after_thaw: SimpleQueue[Coroutine[Any, Any, None] | None] = SimpleQueue()
        self._thread.start()

    @property
    def is_current(self) -> bool:
        """Whether the caller runs in this thread, in which a blocking method would never return."""
        return threading.current_thread() is self._thread

    @property
    def is_frozen(self) -> bool:
        """True from :meth:`freeze` until :meth:`thaw`."""
        return self._blocker is not None

    def freeze(self) -> None:
        """Block the loop between two callbacks, so that it handles no socket and no timer."""
        if self.is_frozen:
            return
        is_blocked = threading.Event()

        async def block() -> None:
            is_blocked.set()
            if (first := self._after_thaw.get()) is not None:
                await first

        self._blocker = self.submit(block())
        is_blocked.wait()

    def thaw(self, first: Coroutine[Any, Any, None] | None = None) -> None:
        """Let a frozen loop continue. It starts ``first`` before any other work, and the call waits for its end."""
        blocker, self._blocker = self._blocker, None
        if blocker is not None:
            self._after_thaw.put(first)
            blocker.result()

    def run[ResultT](self, coroutine: Coroutine[Any, Any, ResultT]) -> ResultT:
        """Run a coroutine on the loop, and block until it returns or raises."""
        return self.submit(coroutine).result()

    def submit[ResultT](self, coroutine: Coroutine[Any, Any, ResultT]) -> Future[ResultT]:
        """Start a coroutine on the loop. Cancelling the returned future cancels the coroutine.

        Raises UserError after :meth:`stop`, and while the loop is frozen.
        """
        if self._loop.is_closed():
            coroutine.close()
            raise UserError(
                f"the {self._thread.name} is closed", fix="use it before close() or the end of its with block"
            )
        if self.is_frozen:
            coroutine.close()
            raise UserError(f"the {self._thread.name} is frozen", fix="call thaw() first")
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    def call[ResultT](self, function: Callable[[], ResultT]) -> ResultT:
        """Call a function in the loop's thread, and block until it returns or raises."""

        async def called() -> ResultT:
            return function()

        return self.run(called())

    def stop(self) -> None:
        """Stop and close the loop. Unfinished tasks are abandoned."""
        self.run(self._loop.shutdown_default_executor())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
