"""The management service: authorizes commands, runs them as jobs, and runs the steps of the peer's commands. [IO]"""

import asyncio
import logging
import os
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import WeakKeyDictionary

from storage_model.errors import CheckCondition, NotConfirmed, PairvolError, UnknownName, UserError
from storage_model.management.events import make_printable
from storage_model.management.progress import Progress
from storage_model.management.snapshot import SnapshotInfo, SnapshotListRequest
from storage_model.protocol.management import (
    FIND_ADMIN_SOCKET,
    MAX_REQUEST_BYTES,
    POLL_SECONDS,
    SERVICE_ACTION,
    Failure,
    JsonObject,
    ManagementReply,
    ManagementRequest,
)
from storage_model.protocol.pair_cdb import PAIR_CONTROL_IN, PAIR_CONTROL_OUT
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import VolumeError
from target.array.array import Array, ManagementHandlers
from target.array.reload import Reloader
from target.events.command_log import describe_command
from target.iscsi.session import SessionKey
from target.iscsi.transport import PortalConnection
from target.management.commands.monitoring import keep_peer_events, record_health_changes
from target.management.execution.context import LOCK, UNLOCK, Context, Operation, Step, require_trusted_link
from target.management.execution.jobs import Job, Jobs
from target.management.execution.space import SpaceLedger
from target.management.reconcile.intents import Intents, StoredIntent
from target.management.reconcile.shared_catalog import CATALOG, SharedCatalog
from target.replication.link.rpc import MAX_RUNNING_CALLS, RpcConnection
from target.runtime.background_tasks import RunningTasks
from target.runtime.machine_identity import is_this_machine
from target.scsi.check_condition import build_check_condition
from target.scsi.unit.lun_mask import Privilege
from target.scsi.unit.task import ScsiTask, TaskOutcome

if TYPE_CHECKING:
    from target.management.backup.scheduler import Scheduler

log = logging.getLogger("pairvol.management")

MAX_TASKS = 1024  # jobs, their polls, and the steps of the peer
MAX_PEER_LOCKS = MAX_RUNNING_CALLS // 2  # each waiting request is a running call, and the holder's steps need calls too
MAX_UNSENT_PROGRESS_LINES = 64

T = TypeVar("T")


@dataclass(slots=True)
class _Outbox:
    """The output of a session's job. ``has_news`` is set while there is progress or an outcome to fetch."""

    job: Job
    progress: list[Progress] = field(default_factory=list)
    result: JsonObject | None = None
    error: UserError | None = None
    has_news: asyncio.Event = field(default_factory=asyncio.Event)

    def report(self, progress: Progress) -> None:
        """Queue ``progress``. A full queue drops its oldest entry that is not a note."""
        if len(self.progress) >= MAX_UNSENT_PROGRESS_LINES:
            self.progress.remove(min(self.progress, key=lambda each: each.is_note))
        self.progress.append(progress)
        self.has_news.set()


@dataclass(slots=True)
class _PeerLock:
    """The peer's request for this array's command lock, and the steps that run under it."""

    granted: asyncio.Future[None] = field(default_factory=asyncio.Future)
    is_released: asyncio.Event = field(default_factory=asyncio.Event)
    steps: list[asyncio.Task[JsonObject]] = field(default_factory=list)


class ManagementService:
    """The server of ``storage_model.protocol.management``. Start the array with ``handlers``; then call ``start``."""

    def __init__(self, array: Array, reloader: Reloader) -> None:
        self._array = array
        self._reloader = reloader
        self._jobs = Jobs()
        self._space = SpaceLedger()
        self._catalog: SharedCatalog | None = None
        self._intents: Intents | None = None
        self.scheduler: Scheduler | None = None
        """The schedules and the vault, which the owner starts."""
        if array.config.state_dir is not None:
            from target.management.backup import scheduler  # see import_deferred_modules

            self._catalog = SharedCatalog(array, reloader.drop_ins, lambda: require_trusted_link(array))
            self._intents = Intents(reloader.drop_ins)
            self.scheduler = scheduler.Scheduler(array, reloader, self._catalog, self._list_snapshots)
        self._peer_locks: dict[str, _PeerLock] = {}
        self._outboxes: WeakKeyDictionary[PortalConnection, _Outbox] = WeakKeyDictionary()
        self._tasks = RunningTasks()
        self._is_started = asyncio.Event()
        self._is_stopping = False
        self.handlers = ManagementHandlers(self._execute_task, self._execute_call)

    def start(self) -> None:
        """Run the commands and steps that have arrived while the array was starting, and all later ones."""
        self._is_started.set()
        _ = self._spawn(record_health_changes(self._array))
        _ = self._spawn(keep_peer_events(self.new_context("the event history")))
        if self._catalog is not None:
            from target.management.reconcile.reconciler import Reconciler  # see import_deferred_modules

            _ = self._spawn(Reconciler(self._array, self._reloader, self._catalog).run())
        if self._intents is not None:
            _ = self._spawn(self._intents.resume_forever(self._resume))

    async def _resume(self, name: str, stored: StoredIntent) -> None:
        """Make one attempt to end the interrupted command ``name``, as a job. Raises only UserError."""
        from target.management.commands.table import INTENTS  # see import_deferred_modules

        job = Job(name, "the array, after an interruption")
        context = replace(self.new_context(job.origin, is_local=True), job=job)

        async def attempt() -> None:
            with self._jobs.listing(job):
                await INTENTS[stored.command].resume(context, stored.arguments)

        try:
            await self._spawn(attempt())
        except asyncio.CancelledError:
            if job.cancelled_by is None or self._is_stopping:
                raise
            log.warning("%s: the interrupted command was cancelled by %s; see pairvol health", name, job.cancelled_by)
        except (PairvolError, VolumeError, OSError) as error:
            raise UserError.of(error) from None
        except Exception as error:  # a bug in one intent must not end the others
            log.debug("%s", name, exc_info=error)
            raise UserError(f"internal error: {type(error).__name__}: {error}", fix="report this bug") from None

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

    def _spawn(self, coroutine: Coroutine[Any, Any, T]) -> "asyncio.Task[T]":
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        if self._is_stopping:
            task.cancel()
        return task

    async def _execute_task(self, task: ScsiTask) -> TaskOutcome:
        """Execute a SCSI command that is addressed to the management LUN."""
        nexus, cdb = task.nexus, task.cdb.ljust(16, b"\0")
        connection = self._array.portal.sessions.get(SessionKey(nexus.initiator_name, nexus.isid, nexus.target_port))
        if connection is None or cdb[0] not in (PAIR_CONTROL_IN, PAIR_CONTROL_OUT) or cdb[1] != SERVICE_ACTION:
            return _illegal_request(AscAscq.LOGICAL_UNIT_NOT_SUPPORTED)
        if cdb[0] == PAIR_CONTROL_IN:
            return await self._spawn(self._poll(connection))  # a command begins outside of a task, so it has no timeout
        if connection in self._outboxes or len(self._tasks) >= MAX_TASKS:
            return TaskOutcome(ScsiStatus.BUSY)
        try:
            request = ManagementRequest.decode(task.data_out[:MAX_REQUEST_BYTES])
        except ValueError:
            return _illegal_request(AscAscq.INVALID_FIELD_IN_PARAMETER_LIST)
        job = Job(describe_command(request.command, request.arguments), connection.origin)
        outbox = self._outboxes[connection] = _Outbox(job)
        _ = self._spawn(self._run_job(outbox, request, connection))
        return TaskOutcome(transfer_length_bytes=len(task.data_out))

    async def _poll(self, connection: PortalConnection) -> TaskOutcome:
        if (outbox := self._outboxes.get(connection)) is None:
            return _illegal_request(AscAscq.COMMAND_SEQUENCE_ERROR)
        with suppress(TimeoutError):
            async with asyncio.timeout(POLL_SECONDS):
                await outbox.has_news.wait()
        error = None if outbox.error is None else Failure.of(outbox.error)
        data = ManagementReply(tuple(outbox.progress), outbox.result, error).encode()
        outbox.progress.clear()
        outbox.has_news.clear()
        if outbox.result is not None or error is not None:
            self._outboxes.pop(connection, None)
        return TaskOutcome(data_in=data, transfer_length_bytes=len(data))

    async def _run_job(self, outbox: _Outbox, request: ManagementRequest, connection: PortalConnection) -> None:
        job = outbox.job
        try:
            if request.command == FIND_ADMIN_SOCKET:
                outbox.result = self._find_admin_socket(connection, request.arguments.get("connection"))
                return
            command = self._authorize(request, connection)
            context = self.new_context(job.origin, is_local=connection.local_user is not None, progress=outbox.report)
            if not command.is_read_only:
                log.info("%s by %s: started", job.command, job.origin)
            with nullcontext() if command.is_read_only else self._jobs.listing(job):
                outbox.result = await self._run(request.command, command, replace(context, job=job), request.arguments)
        except UserError as error:
            outbox.error = error
        except asyncio.CancelledError:
            outbox.error = UserError("the array is stopping", fix="repeat the command when it has restarted")
            if job.cancelled_by is not None:
                log.info("%s by %s: cancelled by %s", job.command, job.origin, job.cancelled_by)
                outbox.error = UserError(f"cancelled by {job.cancelled_by}", fix="repeat the command to complete it")
            raise
        finally:
            outbox.has_news.set()

    def _find_admin_socket(self, connection: PortalConnection, ends: object) -> JsonObject:
        """Return the state directory. On the admin socket, first check that a session has these TCP ``ends``."""
        state_dir, portal = self._array.config.state_dir, self._array.portal
        if connection.local_user and not any(ends == [each.peer, each.local_address] for each in portal.logged_in):
            raise UserError("that connection does not lead to this array", fix="use -a STATE_DIR on its machine")
        if state_dir is None or not (connection.local_user or is_this_machine(connection.host)):
            raise UserError("the admin socket is not available to this session", fix="use -a STATE_DIR on its machine")
        return {"state_dir": os.path.abspath(state_dir)}

    def _authorize(self, request: ManagementRequest, connection: PortalConnection) -> Operation:
        """Return the requested command if the session may run it. Otherwise log the attempt and raise UserError."""
        commands, _ = _load_tables()
        name, command = request.command, commands.get(request.command)
        if command is None:
            raise UserError(f"the array has no command {name[:40]!r}", fix="use the pairvol of the array's version")
        if not connection.mask.permits(Privilege.MONITOR if command.is_read_only else Privilege.MANAGE):
            reason = "needs an administrator"
            fix = (
                "run pairvol on the array's machine, or log in with the account of an access rule that has admin = true"
                " and is not read_only"
            )
        elif command.local_only and connection.local_user is None:
            reason, fix = "takes a path or prints a secret", "run it on the array's machine"
        else:
            return command
        self._array.command_log.log_refusal(
            describe_command(name, request.arguments), connection.origin, f"it {reason}"
        )
        raise UserError(f"{name} {reason}", fix=fix)

    async def _run(self, name: str, command: Operation, context: Context, arguments: JsonObject) -> JsonObject:
        """Run a command or a step, and log its outcome unless it is read-only. Raises only UserError."""
        await self._is_started.wait()
        level = logging.DEBUG if command.is_read_only else logging.INFO
        label = describe_command(name, arguments)
        commands, _ = _load_tables()
        if name not in commands:
            label = f"step {label} of a command"
        try:
            result = await command.execute(context, arguments)
        except (PairvolError, VolumeError, OSError) as error:
            outcome = "refused" if isinstance(error, NotConfirmed) else "failed"
            log.log(level, "%s by %s: %s: %s", label, context.origin, outcome, error)
            if isinstance(error, UnknownName) and name in commands:
                from target.management.commands.other_site import find_at_peer  # see import_deferred_modules

                raise await find_at_peer(context, error.name, error.snapshot, command=name) or error from None
            raise UserError.of(error) from None
        except Exception as error:  # a bug in a command must not stop the array
            failure = f"internal error: {type(error).__name__}: {error}"
            log.error("%s by %s: %s", label, context.origin, failure)
            log.debug("%s", label, exc_info=error)
            raise UserError(failure, fix="report this bug") from None
        log.log(level, "%s by %s: completed", label, context.origin)
        return result

    async def _execute_call(self, connection: RpcConnection, method: str, message: JsonObject) -> JsonObject:
        """Execute a call of the peer: exchange the catalog, take or release the command lock, or run a step."""
        if method == CATALOG:
            return await self.new_context(self._array.sites.peer).catalog.answer(connection, message)
        lock_id = str(message.get("lock"))
        lock = self._peer_locks.get(lock_id)
        origin, site = make_printable(str(message.get("origin"))), self._array.config.site_name
        if method == LOCK:
            require_trusted_link(self._array)
            if len(self._tasks) >= MAX_TASKS or len(self._peer_locks) >= MAX_PEER_LOCKS:
                raise UserError(f"too many commands are waiting at {site}", fix="try again later")
            lock = self._peer_locks[lock_id] = _PeerLock()
            job = Job(make_printable(str(message.get("command"))), origin)
            _ = self._spawn(self._hold_lock(connection, lock_id, lock, job))
            await asyncio.shield(lock.granted)
            return {}
        if method == UNLOCK:
            if lock is not None:
                lock.is_released.set()
            return {}
        name, arguments = str(message.get("step")), message.get("arguments")
        _, steps = _load_tables()
        step = steps.get(name)
        if step is None or not isinstance(arguments, dict):
            raise UserError(f"{site} cannot run step {name[:40]!r}", fix="upgrade both arrays to the same version")
        if not step.is_read_only:
            require_trusted_link(self._array)
            if step.needs_lock and (lock is None or lock.is_released.is_set()):
                raise UserError(f"the command was cancelled at {site}", fix="repeat it to complete it")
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
        refusal = UserError("the command was cancelled", fix="repeat it")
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
            if not lock.granted.done():
                lock.granted.set_exception(refusal.within(f"at {self._array.config.site_name}"))
            self._peer_locks.pop(lock_id, None)
            for end in ends:
                end.cancel()


def _load_tables() -> tuple[Mapping[str, Operation], Mapping[str, Step[Any, Any]]]:
    """Return the commands, and the steps that the peer may run, by name."""
    from target.management.commands.table import COMMANDS, PEER_STEPS  # see import_deferred_modules

    return COMMANDS, PEER_STEPS


def _illegal_request(code: AscAscq) -> TaskOutcome:
    return build_check_condition(CheckCondition(SenseKey.ILLEGAL_REQUEST, code), None)
