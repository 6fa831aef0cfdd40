"""The management service: authorizes commands, runs them as jobs, and runs the steps of the peer's commands. [IO]"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from storage_model.errors import ErrorCode, NotConfirmed, PairvolError, UnknownName, UserError
from storage_model.event_marks import STEP, EventMarks
from storage_model.quoting import quote
from storage_model.volume import VolumeError
from target.api.command import DRY_RUN
from target.api.commands.events import make_printable
from target.api.commands.snapshot import SnapshotInfo, SnapshotListRequest
from target.api.progress import Progress
from target.api.protocol import JsonObject
from target.array.array import Array
from target.array.reload import Reloader
from target.events.command_log import describe_command, get_subject
from target.management.commands.monitoring import keep_peer_events
from target.management.execution.backups import Backups
from target.management.execution.context import LOCK, UNLOCK, Context, Handlers, Operation, require_trusted_link
from target.management.execution.jobs import Job, Jobs
from target.management.execution.space import SpaceLedger
from target.management.reconcile.intents import Intents, StoredIntent
from target.management.reconcile.shared_catalog import CATALOG, SharedCatalog
from target.replication.link.rpc import MAX_RUNNING_CALLS, RpcConnection
from target.runtime.background_tasks import RunningTasks
from target.runtime.shielding import shield

if TYPE_CHECKING:
    from target.management.execution.scheduler import Scheduler

log = logging.getLogger("pairvol.management")

MAX_TASKS = 1024  # commands, and the steps of the peer
MAX_PEER_LOCKS = MAX_RUNNING_CALLS // 2  # each waiting request is a running call, and the holder's steps need calls too
MAX_UNSENT_PROGRESS_LINES = 64


@dataclass(frozen=True, slots=True)
class Caller:
    """An authenticated client of the API. ``origin`` describes it in logs, and ``is_local`` means the admin socket."""

    origin: str
    is_local: bool = False
    is_read_only: bool = False
    check_validity: Callable[[], object] = lambda: None
    """Raises UserError if the client's token has been revoked since its authentication."""


@dataclass(slots=True)
class RunningCommand:
    """The output of a command: its progress, and at its end either ``result`` or ``error``."""

    job: Job
    caller: Caller
    is_read_only: bool
    result: JsonObject | None = None
    error: UserError | None = None
    _progress: list[Progress] = field(default_factory=list)
    _has_news: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def has_ended(self) -> bool:
        return self.result is not None or self.error is not None

    def report(self, progress: Progress) -> None:
        """Queue ``progress``. A full queue drops its oldest entry that is not a note."""
        if len(self._progress) >= MAX_UNSENT_PROGRESS_LINES:
            self._progress.remove(min(self._progress, key=lambda each: each.is_note))
        self._progress.append(progress)
        self._has_news.set()

    def end(self, task: asyncio.Task[JsonObject]) -> None:
        """Record the outcome of the command's task."""
        if not task.cancelled():
            try:
                self.result = task.result()
            except UserError as error:
                self.error = error
            except Exception as error:  # the client must not wait forever
                self.error = _describe_bug(error)
        elif (origin := self.job.cancelled_by) is not None:
            marks = EventMarks(job=self.job.id)
            log.info("%s by %s: cancelled by %s", self.job.command, self.job.origin, origin, extra=marks)
            fix = "repeat the command to complete it"
            self.error = UserError(f"cancelled by {origin}", fix=fix, code=ErrorCode.CANCELLED)
        else:
            fix = "repeat the command when it has restarted"
            self.error = UserError("the array is stopping", fix=fix, code=ErrorCode.CANCELLED)

        self._has_news.set()

    async def take_progress(self, timeout_seconds: float) -> list[Progress]:
        """Wait for progress, the end of the command or the timeout. Return the progress since the previous call.

        A read-only command ends if its token has been revoked. Any other does not, so that a client that replaces its
        own token gets the new one.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_seconds):
                await self._has_news.wait()
        self._has_news.clear()

        if self.is_read_only:
            try:
                self.caller.check_validity()
            except UserError as error:
                self.result = None
                self.error = error
                return []

        progress = list(self._progress)
        self._progress.clear()
        return progress


@dataclass(slots=True)
class _PeerLock:
    """The peer's request for this array's command lock, and the steps that run under it."""

    granted: asyncio.Future[None] = field(default_factory=asyncio.Future)
    is_released: asyncio.Event = field(default_factory=asyncio.Event)
    steps: list[asyncio.Task[JsonObject]] = field(default_factory=list)


class ManagementService:
    """The executor of commands and steps. Start the array with ``execute_call``; then call ``start``.

    The handlers and the backups are passed as functions, so that a scratch array imports neither.
    """

    def __init__(
        self,
        array: Array,
        reloader: Reloader,
        load_handlers: Callable[[], Handlers],
        create_backups: Callable[[SharedCatalog, Callable[[str], Context]], Backups],
    ) -> None:
        self._array = array
        self._reloader = reloader
        self.load_handlers = load_handlers
        self._jobs = Jobs()
        self._space = SpaceLedger()

        self._catalog: SharedCatalog | None = None
        self._intents: Intents | None = None
        self.scheduler: Scheduler | None = None
        """The schedules and the backups, which the owner starts."""
        if array.config.state_dir is not None:
            from target.management.execution import scheduler  # see import_deferred_modules

            self._catalog = SharedCatalog(array, reloader.files, lambda: require_trusted_link(array))
            self._intents = Intents(reloader)
            backups = create_backups(self._catalog, self.new_context)
            self.scheduler = scheduler.Scheduler(array, self._catalog, self._list_snapshots, backups)

        self._peer_locks: dict[str, _PeerLock] = {}
        self._tasks = RunningTasks()
        self._is_started = asyncio.Event()
        self._is_stopping = False

    def start(self) -> None:
        """Run the commands and steps that have arrived while the array was starting, and all later ones."""
        self._is_started.set()
        _ = self._spawn(keep_peer_events(self.new_context("the event history")))
        if self._catalog is not None:
            from target.management.reconcile.reconciler import Reconciler  # see import_deferred_modules

            _ = self._spawn(Reconciler(self._array, self._reloader, self._catalog).run())
        if self._intents is not None:
            _ = self._spawn(self._intents.resume_forever(self._resume))

    async def _resume(self, name: str, stored: StoredIntent) -> None:
        """Make one attempt to end the interrupted command ``name``, as a job. Raises only UserError."""
        job = Job(name, "the array, after an interruption")
        context = replace(self.new_context(job.origin, is_local=True), job=job)

        async def attempt() -> None:
            with self._jobs.listing(job):
                await self.load_handlers().intents[stored.command].resume(context, stored.arguments)

        try:
            await self._spawn(attempt())
        except asyncio.CancelledError:
            # An operator's cancellation ends the intent. After a shutdown, it stays stored for the next start.
            if job.cancelled_by is None or self._is_stopping:
                raise
            log.warning("%s: the interrupted command was cancelled by %s; see pairvol health", name, job.cancelled_by)
        except (PairvolError, VolumeError, OSError) as error:
            raise UserError.of(error) from None
        except Exception as error:  # a bug in one intent must not end the others
            log.debug("%s", name, exc_info=error)
            raise _describe_bug(error) from None

    async def stop(self) -> None:
        """Cancel all commands and steps. Their stored intents are resumed after the next start."""
        self._is_stopping = True
        await self._tasks.stop()
        if self.scheduler is not None:
            await self.scheduler.stop()

    async def _list_snapshots(self, name: str) -> Sequence[SnapshotInfo]:
        from target.management.commands.snapshots import list_snapshots  # see import_deferred_modules

        return (await list_snapshots.function(self.new_context("a schedule"), SnapshotListRequest(name))).snapshots

    def new_context(
        self, origin: str, *, is_local: bool = False, progress: Callable[[Progress], None] = lambda each: None
    ) -> Context:
        job = Job("a command", origin)
        return Context(
            self._array,
            self._reloader,
            origin,
            is_local,
            progress,
            job,
            self._jobs,
            self._space,
            self._catalog,
            self.scheduler,
            self._intents,
        )

    def _spawn[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        if self._is_stopping:
            task.cancel()
        return task

    @contextmanager
    def running(self, command: Operation, arguments: JsonObject, caller: Caller) -> Iterator[RunningCommand]:
        """Start a command. Raises UserError if ``caller`` may not run it, or if too many are running.

        A read-only command is cancelled at the end of the block. Any other is a job, and continues.
        """
        job = Job(describe_command(command.name, arguments), caller.origin)
        self._authorize(command, job, caller)
        if len(self._tasks) >= MAX_TASKS:
            raise UserError("the array is running too many commands", fix="try again later", code=ErrorCode.BUSY)

        running = RunningCommand(job, caller, command.is_read_only)
        context = self.new_context(job.origin, is_local=caller.is_local, progress=running.report)
        context = replace(
            context, job=job, is_administrator=not caller.is_read_only, check_caller=caller.check_validity
        )

        task = self._spawn(self._run_job(command, context, arguments))
        task.add_done_callback(running.end)
        try:
            yield running
        finally:
            if command.is_read_only:
                task.cancel()

    def _authorize(self, command: Operation, job: Job, caller: Caller) -> None:
        """Log the attempt and raise UserError unless ``caller`` may run ``command``."""
        if caller.is_read_only and not command.is_read_only:
            self._array.command_log.log_refusal(job.command, job.origin, "it needs an administrator")
            fix = "use a token that is not read-only, or run it on the array's machine"
            raise UserError(f"{command.name} needs an administrator", fix=fix, code=ErrorCode.FORBIDDEN)

    async def _run_job(self, command: Operation, context: Context, arguments: JsonObject) -> JsonObject:
        if _may_change(command, arguments):
            marks = EventMarks(job=context.job.id, is_step=True)
            log.info("%s by %s: started", context.job.command, context.origin, extra=marks)
        with nullcontext() if command.is_read_only else self._jobs.listing(context.job):
            return await self._run(command.name, command, context, arguments)

    async def _run(self, name: str, command: Operation, context: Context, arguments: JsonObject) -> JsonObject:
        """Run a command or a step, and log its outcome if it may change something. Raises only UserError."""
        await self._is_started.wait()

        level = logging.INFO if _may_change(command, arguments) else logging.DEBUG
        label = describe_command(name, arguments)
        commands = self.load_handlers().commands
        marks = EventMarks(job=context.job.id)
        if name not in commands:
            label = f"step {label} of a command"

        try:
            result = await command.execute(context, arguments)
        except (PairvolError, VolumeError, OSError) as error:
            outcome = "refused" if isinstance(error, NotConfirmed) else "failed"
            log.log(level, "%s by %s: %s: %s", label, context.origin, outcome, make_printable(str(error)), extra=marks)
            if isinstance(error, UnknownName) and name in commands:
                from target.management.commands.other_site import find_at_peer  # see import_deferred_modules

                # The error is more useful if it says that the name is a group, or exists at the other site.
                if error.snapshot is None:
                    context.array.volumes.groups.check_not_a_group(error.name)
                raise await find_at_peer(context, error.name, error.snapshot, command=name) or error from None
            raise UserError.of(error) from None
        except Exception as error:  # a bug in a command must not stop the array
            failure = _describe_bug(error)
            log.error("%s by %s: %s", label, context.origin, failure.problem, extra=marks)
            log.debug("%s", label, exc_info=error)
            raise failure from None

        # The peer logs the command of a step. A failure is never marked as a step, because the peer may be lost.
        if name not in commands:
            marks = STEP
        log.log(level, "%s by %s: completed", label, context.origin, extra=marks | {"subject": get_subject(arguments)})
        return result

    async def execute_call(self, connection: RpcConnection, method: str, message: JsonObject) -> JsonObject:
        """Execute a call of the peer: exchange the catalog, take or release the command lock, or run a step.

        Raises UserError.
        """
        if method == CATALOG:
            return await self.new_context(self._array.sites.peer).catalog.answer(connection, message)

        lock_id = str(message.get("lock"))
        lock = self._peer_locks.get(lock_id)
        origin = make_printable(str(message.get("origin")))
        site = self._array.config.site_name

        if method == LOCK:
            require_trusted_link(self._array)
            if len(self._tasks) >= MAX_TASKS or len(self._peer_locks) >= MAX_PEER_LOCKS:
                raise UserError(f"too many commands are waiting at {site}", fix="try again later", code=ErrorCode.BUSY)
            lock = self._peer_locks[lock_id] = _PeerLock()
            job = Job(make_printable(str(message.get("command"))), origin)
            _ = self._spawn(self._hold_lock(connection, lock_id, lock, job))
            await shield(lock.granted)
            return {}

        if method == UNLOCK:
            if lock is not None:
                lock.is_released.set()
            return {}

        # Any other call is a step.
        name = str(message.get("step"))
        arguments = message.get("arguments")
        step = self.load_handlers().steps.get(name)
        if step is None or not isinstance(arguments, dict):
            raise UserError(f"{site} cannot run step {quote(name)}", fix="upgrade both arrays to the same version")
        if not step.is_read_only:
            require_trusted_link(self._array)
            if step.needs_lock and (lock is None or lock.is_released.is_set()):
                raise UserError(
                    f"the command was cancelled at {site}", fix="repeat it to complete it", code=ErrorCode.CANCELLED
                )

        # The lock is held until its steps have ended, even if the peer disconnects.
        task = self._spawn(self._run(name, step, self.new_context(origin), arguments))
        if lock is not None:
            lock.steps.append(task)
        try:
            return await task
        except UserError as error:
            raise error.within(f"at {site}") from None

    async def _hold_lock(self, connection: RpcConnection, lock_id: str, lock: _PeerLock, job: Job) -> None:
        """Hold the command lock for the peer until it releases it or disconnects, or until ``job`` is cancelled.

        Steps that have started are completed first.
        """
        ends = [asyncio.create_task(event.wait()) for event in (lock.is_released, connection.closed)]
        refusal = UserError("the command was cancelled", fix="repeat it", code=ErrorCode.CANCELLED)

        try:
            with self._jobs.listing(job):
                async with self._jobs.locked(job):
                    lock.granted.set_result(None)
                    try:
                        with job.waiting_for_peer():
                            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
                    finally:
                        lock.is_released.set()
                        await asyncio.gather(*lock.steps, return_exceptions=True)
        except UserError as error:
            refusal = error
        finally:
            # The peer's call waits for ``granted``, and needs an answer if the lock was never taken.
            if not lock.granted.done():
                lock.granted.set_exception(refusal.within(f"at {self._array.config.site_name}"))
            self._peer_locks.pop(lock_id, None)
            for end in ends:
                end.cancel()


def _may_change(command: Operation, arguments: JsonObject) -> bool:
    """Return False for a read-only command and for a dry run, which do not belong in the event history."""
    return not command.is_read_only and arguments.get(DRY_RUN) is not True


def _describe_bug(error: Exception) -> UserError:
    return UserError(f"internal error: {type(error).__name__}: {error}", fix="report this bug", code=ErrorCode.INTERNAL)
