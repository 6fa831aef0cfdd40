"""An event loop with a virtual clock, which jumps to the next timer whenever no callback is ready.

Every callback belongs to a :class:`Process` through its context. A process can thus be paused (SIGSTOP) or killed
(SIGKILL) by holding or dropping its callbacks. Each process has its own clock, which stops while its whole machine is
paused.
"""

import asyncio
import contextlib
import heapq
from asyncio.sslproto import SSLProtocol
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextvars import Context, ContextVar
from math import inf
from ssl import SSLContext
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tests.campaigns.simulation.network import ConnectedSocket, Machine


PROCESS: ContextVar[Process | None] = ContextVar("PROCESS", default=None)
_CLOSING_TRIES = 8
_PRUNED_EVERY = 128
_HANDLES_MAX = 400_000
"""Maximum number of callbacks in one run. Exceeding it is treated as a livelock."""


class Stuck(Exception):
    """The run has deadlocked or livelocked."""


class Process:
    """A simulated process. All of its tasks and callbacks run in ``context``."""

    def __init__(self, name: str, machine: Machine, loop: VirtualLoop) -> None:
        self.name = name
        self.machine = machine
        self.alive = True
        self.paused = False
        self.lag = 0.0
        """Total seconds for which the process's clock has been stopped."""
        self._held: deque[asyncio.Handle] = deque()
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._taskless: list[Any] = []
        self._loop = loop
        self.context = Context()
        self.context.run(PROCESS.set, self)
        machine.processes.append(self)

    def start[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task in this process."""
        return self._loop.create_task(coroutine, context=self.context)

    def keep(self, task: asyncio.Task[Any]) -> None:
        """Register a new task, so that :meth:`kill` can close it."""
        self._tasks[task] = None
        if len(self._tasks) % _PRUNED_EVERY == 0:
            self._tasks = {task: None for task in self._tasks if not task.done()}

    def keep_taskless(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        """Register a coroutine of ``eager.run``, so that :meth:`kill` can close it."""
        self._taskless.append(coroutine)
        if len(self._taskless) % _PRUNED_EVERY == 0:
            self._taskless = [each for each in self._taskless if each.cr_frame is not None]

    def hold(self, handle: asyncio.Handle) -> None:
        """Defer a callback while the process is paused, or drop it if the process is dead."""
        if self.alive:
            self._held.append(handle)

    def pause(self) -> None:
        self.paused = True

    def resume(self, *, reads_first: bool = False) -> None:
        """Resume the process and schedule the callbacks that were held.

        With ``reads_first``, network events precede the timers that have expired, as after a real ``select``.
        """
        self.paused = False
        if reads_first:
            self._held = deque(sorted(self._held, key=_is_own_timer))
        self._loop.add_ready(self._held)
        self._held.clear()

    def kill(self) -> None:
        """Kill the process. Its coroutines are closed here, in order, rather than by the garbage collector."""
        self.alive = False
        self._held.clear()
        while self._taskless:
            self.context.copy().run(_close, self._taskless.pop(0))
        while self._tasks:  # a ``finally`` block may start another task
            task = next(iter(self._tasks))
            del self._tasks[task]
            if not task.done():
                task._log_destroy_pending = False  # type: ignore[attr-defined]
                self.context.copy().run(_close, task.get_coro())
        self.machine.processes.remove(self)


def _is_own_timer(handle: asyncio.Handle) -> bool:
    return isinstance(handle, asyncio.TimerHandle) and handle.when() != -inf


def _lag() -> float:
    process = PROCESS.get()
    return 0.0 if process is None else process.lag


def _when(timer: asyncio.TimerHandle, lag: float) -> float:
    """Return the timer's deadline in global time, padded so that rounding never makes it fire early."""
    return timer.when() + (lag and lag + 1e-9)


def _close(coroutine: Any) -> None:
    for _ in range(_CLOSING_TRIES):  # a coroutine that awaits in ``finally`` survives the first close()
        with contextlib.suppress(BaseException):
            coroutine.close()
            return


class VirtualLoop(asyncio.BaseEventLoop):
    """An event loop that runs callbacks in order of their due time, without threads, I/O or wall clock."""

    def __init__(self, connect: Callable[..., Any], listen: Callable[..., Any]) -> None:
        super().__init__()
        self._now = 0.0
        self._queue: deque[asyncio.Handle] = deque()
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._numbers = 0
        self._connect = connect
        self._listen = listen
        self.max_callbacks = _HANDLES_MAX
        self.handled = 0
        """Number of callbacks run so far."""

    def now(self) -> float:
        """Return the global virtual time in seconds."""
        return self._now

    def time(self) -> float:
        """Return the time on the calling process's clock."""
        return self._now - _lag()

    def happen_at(self, when: float, callback: Callable[[], object], context: Context) -> None:
        """Schedule an external event at global time ``when``, regardless of the process's own clock."""
        self._set(when, asyncio.TimerHandle(-inf, callback, (), self, context))

    def _set(self, when: float, timer: asyncio.TimerHandle) -> None:
        self._numbers += 1
        heapq.heappush(self._timers, (when, self._numbers, timer))

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> asyncio.Handle:  # type: ignore[override]
        handle = asyncio.Handle(callback, args, self, context)
        self._queue.append(handle)
        return handle

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        return self.call_soon(callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        self._set(_when(timer, _lag()), timer)
        return timer

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing: a cancelled timer stays in the heap until it is due."""

    def create_task[T](
        self,
        coro: Coroutine[Any, Any, T] | Generator[Any, None, T],
        *,
        name: Any = None,
        context: Context | None = None,
    ) -> asyncio.Task[T]:
        task: asyncio.Task[T] = asyncio.Task(coro, loop=self, name="simulated", context=context)
        process = PROCESS.get() if context is None else context.get(PROCESS)
        if process is not None:
            process.keep(task)
        return task

    @contextlib.contextmanager
    def as_running(self) -> Iterator[None]:
        """Make this the running loop during cleanup, so that no coroutine creates and leaks a real loop."""
        asyncio._set_running_loop(self)
        try:
            yield
        finally:
            asyncio._set_running_loop(None)

    def add_ready(self, handles: deque[asyncio.Handle]) -> None:
        self._queue.extend(handles)

    def _run_once(self) -> None:
        queue = self._queue
        timers = self._timers
        if not queue:
            while timers and timers[0][2].cancelled():
                heapq.heappop(timers)
            if not timers:
                raise Stuck("deadlock: no callback or timer is pending")
            self._now = max(self._now, timers[0][0])
            while timers and timers[0][0] <= self._now:
                queue.append(heapq.heappop(timers)[2])
        for _ in range(len(queue)):
            handle = queue.popleft()
            if handle.cancelled():
                continue
            process: Process | None = handle._context.get(PROCESS)  # type: ignore[attr-defined]
            if process is not None:
                if process.paused or not process.alive:
                    process.hold(handle)
                    continue
                if process.lag and isinstance(handle, asyncio.TimerHandle) and handle.when() > self._now - process.lag:
                    self._set(_when(handle, process.lag), handle)
                    continue
            self.handled += 1
            handle._run()
        if self.handled > self.max_callbacks:
            raise Stuck(f"more than {self.max_callbacks} callbacks")

    async def create_connection(
        self, protocol_factory: Callable[[], asyncio.BaseProtocol], *address: Any, sock: Any = None, **options: Any
    ) -> Any:
        """Connect to ``address``, or to the address that stands for ``sock``, or start TLS on a simulated socket."""
        if "ssl" in options:
            return await self._start_tls(protocol_factory(), sock, options["ssl"])
        return await self._connect(protocol_factory, *(sock or address))

    async def connect_accepted_socket(  # type: ignore[override]  # it takes a simulated socket
        self, protocol_factory: Callable[[], asyncio.BaseProtocol], sock: ConnectedSocket
    ) -> Any:
        protocol = protocol_factory()
        return sock.attach(protocol), protocol

    async def _start_tls(self, protocol: asyncio.BaseProtocol, sock: ConnectedSocket, context: SSLContext) -> Any:
        """Run asyncio's own TLS client on ``sock``. Return the transport and ``protocol`` after the handshake."""
        handshake = self.create_future()
        layer = SSLProtocol(self, protocol, context, handshake)
        transport = layer._app_transport
        try:
            sock.attach(layer)
            await handshake
        except BaseException:
            transport.close()
            raise
        return transport, protocol

    async def create_server(  # type: ignore[override]
        self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int, start_serving: bool = True, **_: Any
    ) -> Any:
        server = self._listen(factory, host, port)
        if start_serving:
            await server.start_serving()
        return server

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:  # type: ignore[override]
        """Call ``func`` at once, because a simulated process has no threads."""
        future = self.create_future()
        future.set_result(func(*args))
        return future
