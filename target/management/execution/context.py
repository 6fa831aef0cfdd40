"""The interface between the management service and the handler of a command. [IO]"""

import asyncio
import json
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, get_type_hints

from storage_model.errors import ErrorCode, UserError
from storage_model.formats import Message, Request, from_json_value, to_json_value
from target.api.advice_binding import check_advice
from target.api.command import ACCEPT, ADVICE, DRY_RUN, FORCE, IS_CHANGED, CommandSpec
from target.api.local_fields import refuse_local_fields
from target.api.plan import Consent, DryRunEnded, Plan, SpaceNeed
from target.api.progress import Progress
from target.api.protocol import JsonObject
from target.array.array import Array
from target.array.reload import RecordChange, Reloader
from target.configuration.site_record import SiteRecord
from target.management.execution.backups import Backups
from target.management.execution.jobs import LOCK_TIMEOUT_SECONDS, Job, Jobs
from target.management.execution.space import SpaceLedger
from target.management.reconcile.intents import Intents, RunningIntent, StoredIntent
from target.management.reconcile.shared_catalog import SharedCatalog
from target.replication.link.interface import LinkDown
from target.replication.link.rpc import RpcConnection

if TYPE_CHECKING:
    from target.array.peering.peer import Peer
    from target.management.execution.scheduler import Scheduler

QUERY_TIMEOUT_SECONDS = 3.0
STEP_TIMEOUT_SECONDS = 600.0  # of a step at the peer that is not a query
FIRST_CONNECTION_SECONDS = 5.0
PROGRESS_SECONDS = 2.0  # the interval between the progress lines of a long command
PROGRESS_DELAY_SECONDS = 1.0  # how long a command waits for a lock before it reports the wait
MIN_POLL_SECONDS = 0.005
MAX_POLL_SECONDS = 0.1
LOCK = "lock"
UNLOCK = "unlock"
STEP = "step"
"""The RPC methods of the management service."""


class PeerUnavailable(UserError):
    """The peer is not connected, or the link was lost during a command."""

    code = ErrorCode.PEER_UNAVAILABLE


def require_second_site(array: Array) -> Peer:
    """Return the array's peer, which need not be connected. Raises PeerUnavailable if it has none."""
    if array.peer is None:
        raise PeerUnavailable(
            "this array has no second site", fix="add one with pairvol site token, or with [remote_copy]"
        )
    return array.peer


def is_link_trusted(array: Array) -> bool:
    """Return True if the peer may change this array. Without authentication, any client can be the peer."""
    return array.peer is not None and array.peer.link.is_trusted


def require_trusted_link(array: Array) -> None:
    """Raise UserError unless the peer may change or lock this array. That is PeerUnavailable if the link is down."""
    if array.peer is not None and not array.peer.link.is_up:
        raise PeerUnavailable(f"the link to {array.config.peer_site_name} is down", fix="see pairvol health")
    if not is_link_trusted(array):
        raise UserError(
            f"the link to {array.config.peer_site_name} is not authenticated, so it carries no configuration changes",
            fix="at both sites, set remote_copy.certificate_file, private_key_file and ca_file and run"
            " pairvol config reload, then run pairvol site reconnect",
        )


@dataclass(frozen=True, slots=True)
class PeerSession:
    """The peer array. A step that ``needs_lock`` runs only in the session of :meth:`Context.both_sites`."""

    site: str
    _connection: RpcConnection
    _lock_id: str | None
    _context: Context
    timeout_seconds: float | None = QUERY_TIMEOUT_SECONDS
    _is_for_queries: bool = True

    @property
    def is_closed(self) -> bool:
        """True once the connection has ended, and with it the lock."""
        return self._connection.closed.is_set()

    async def run[RequestT: Request, ResultT](self, step: Step[RequestT, ResultT], request: RequestT) -> ResultT:
        """Run a step at the peer. Raises its UserError, or PeerUnavailable."""
        if not step.is_read_only:
            self._context.require_plan()
        reply = await self._call(step.name, request.as_json())
        try:
            result = from_json_value(step.result, reply.get("value"))
        except ValueError as error:
            problem = f"{self.site} returned a malformed result of step {step.name}: {error}"
            raise UserError(problem, fix="upgrade both arrays to the same version") from None

        if isinstance(result, Plan) and result.host_steps:  # no step has any, and root would paste them
            problem = f"{self.site} returned shell commands in the result of step {step.name}"
            raise UserError(problem, fix="upgrade both arrays to the same version")
        return result

    async def _call(self, step: str, arguments: JsonObject) -> JsonObject:
        """Call a step at the peer, and return the reply. A timeout or a link loss raises PeerUnavailable."""
        origin = self._context.origin_for_peer
        message = {"step": step, "arguments": arguments, "origin": origin, "lock": self._lock_id}

        try:
            with self._context.job.waiting_for_peer():
                async with asyncio.timeout(self.timeout_seconds):
                    return await self._connection.call(STEP, message)
        except (LinkDown, TimeoutError) as error:
            if self._is_for_queries:
                raise PeerUnavailable(f"{self.site} does not respond") from None
            if isinstance(error, TimeoutError):
                problem = f"{self.site} has not finished step {step} in {self.timeout_seconds:.0f} s"
                raise PeerUnavailable(problem, fix="repeat the command when its job there has ended") from None
            raise PeerUnavailable(
                f"the link to {self.site} was lost during the command", fix="repeat the command when the link is up"
            ) from None


@dataclass(slots=True)
class _Approval:
    """The options that decide on a command's plan. ``is_granted`` is set when the command may execute it."""

    is_dry_run: bool = False
    consent: Consent = field(default_factory=Consent)
    advice_id: str = ""
    is_granted: bool = False
    has_changes: bool = False
    reservations: ExitStack = field(default_factory=ExitStack)


@dataclass(frozen=True, slots=True)
class Context:
    """The environment of one command, or of one step that the peer has requested.

    ``origin`` describes who entered the command, and where. ``is_local`` is True for a request on the admin socket.
    A command that changes the configuration holds :meth:`this_site` or :meth:`both_sites`, and leaves that block before
    a long wait. A step runs under the lock of its command.
    """

    array: Array
    reloader: Reloader
    origin: str
    is_local: bool
    _send: Callable[[Progress], None]
    job: Job
    jobs: Jobs
    _space: SpaceLedger
    _catalog: SharedCatalog | None
    _scheduler: Scheduler | None
    _intents: Intents | None
    _approval: _Approval | None = None  # None in a step, which the plan of its command covers
    is_administrator: bool = True
    """False for a read-only token."""
    check_caller: Callable[[], object] = lambda: None
    """Raises UserError if the token that started the command has been revoked."""

    @property
    def site(self) -> str:
        """The name of this array's site."""
        return self.array.config.site_name

    @property
    def peer(self) -> PeerSession:
        """The peer without its lock, for steps that need none. Raises PeerUnavailable."""
        return PeerSession(self.array.config.peer_site_name, self._require_peer(), None, self)

    @property
    def origin_for_peer(self) -> str:
        return f"{self.origin} at {self.site}"

    @property
    def consent(self) -> Consent:
        return Consent() if self._approval is None else self._approval.consent

    @property
    def is_dry_run(self) -> bool:
        return self._approval is not None and self._approval.is_dry_run

    def progress(self, progress: Progress | str) -> None:
        """Make ``progress`` the state of the job, and send it to the operator. A text is progress without amounts."""
        progress = Progress(progress) if isinstance(progress, str) else progress
        if progress.is_note:
            self._send(progress)
        elif progress != self.job.progress:
            self.job.progress = progress
            self._send(progress)

    def note(self, text: str) -> None:
        """Send the operator a warning or a remark, which later progress does not replace."""
        self.progress(Progress(text, is_note=True))

    async def present(self, plan: Plan) -> None:
        """Check that the command may execute ``plan``, and reserve its space at this site until the command ends.

        A dry run ends here, with DryRunEnded. Raises UserError if a site lacks the space, or if the operator has not
        accepted a loss of the plan.
        """
        approval = self._approval
        assert approval is not None, "only a command that changes something has a plan"

        await self._space.reserve((need for need in plan.space if need.site == self.site), approval.reservations)
        if needs_at_peer := tuple(need for need in plan.space if need.site != self.site):
            await self.peer.run(check_space, _SpaceRequest(needs_at_peer))

        # The command may have waited for a lock. Before its first change, raise UserError if the caller's API token is
        # no longer valid, or if pairvol health no longer gives the advice that --advice names.
        if not approval.is_granted:
            self.check_caller()
            if approval.advice_id:
                check_advice(self.array.health(), approval.advice_id)
        if approval.is_dry_run:
            raise DryRunEnded(plan)
        plan.require_confirmation(approval.consent)

        approval.is_granted = True
        approval.has_changes |= not plan.is_empty

    async def preview(self, part: Callable[[Context], Awaitable[object]]) -> Plan:
        """Return the plan that ``part`` of a command would present, without its space. Raises its UserError."""
        approval = _Approval(is_dry_run=True, consent=self.consent)
        try:
            with approval.reservations:
                await part(replace(self, _approval=approval))
        except DryRunEnded as ended:
            return replace(ended.plan, space=())
        raise AssertionError("the part has presented no plan")

    async def has_space(self, needs: Iterable[SpaceNeed]) -> bool:
        """Return True if this site has the space for a plan with ``needs``."""
        with suppress(UserError), ExitStack() as reservations:
            await self._space.reserve(needs, reservations)
            return True
        return False

    def require_plan(self) -> None:
        """Raise RuntimeError if this is a command that has not passed :meth:`present`, and so must change nothing."""
        if self._approval is not None and not self._approval.is_granted:
            raise RuntimeError("the command has not presented a plan")

    async def run[RequestT: Request, ResultT](self, step: Step[RequestT, ResultT], request: RequestT) -> ResultT:
        """Run a step at this array. Raises its UserError."""
        if not step.is_read_only:
            self.require_plan()
        with self.job.protected():
            return await step.function(self, request)

    @property
    def record(self) -> SiteRecord:
        """The site record in effect, which has no settings without a state directory."""
        return self.reloader.record

    @property
    def catalog(self) -> SharedCatalog:
        """The array's copy of the catalog. Raises UserError if it has no state directory."""
        return _require_state_directory(self._catalog)

    @property
    def scheduler(self) -> Scheduler:
        """The array's schedules. Raises UserError if it has no state directory."""
        return _require_state_directory(self._scheduler)

    @property
    def backups(self) -> Backups:
        return Backups() if self._scheduler is None else self._scheduler.backups

    async def change_record(self, change: RecordChange) -> None:
        """Change the site record and reload, or raise UserError and change nothing."""
        self.require_plan()
        with self.job.protected():
            await self.reloader.change_record(change)

    def intending[RequestT: Request](
        self, intent: Intent[RequestT], subject: str, request: RequestT
    ) -> AbstractAsyncContextManager[RunningIntent]:
        """Return the block of a command's durable steps. If it is interrupted, ``intent`` runs with ``request``."""
        self.require_plan()
        return _require_state_directory(self._intents).holding(subject, StoredIntent(intent.name, request.as_json()))

    async def amend_intent[RequestT: Request](self, intent: Intent[RequestT], subject: str, request: RequestT) -> None:
        """Store ``request`` for the next attempt of ``intent``, which this command does not execute itself."""
        self.require_plan()
        await _require_state_directory(self._intents).amend(subject, StoredIntent(intent.name, request.as_json()))

    def find_intent[RequestT: Request](self, intent: Intent[RequestT], subject: str) -> RequestT | None:
        """Return the request that an earlier, interrupted command has stored for ``subject``."""
        stored = _require_state_directory(self._intents).find(intent.name, subject)
        return None if stored is None else _decode(intent.name, intent.request, stored.arguments)

    @asynccontextmanager
    async def this_site(self) -> AsyncIterator[None]:
        """Exclude other commands at this array for the duration of the block. Raises UserError after a long wait."""
        async with AsyncExitStack() as lock:
            await self._wait_for_lock(self.reloader.wait_for_reload())  # the operator may have seen its first effects
            await self._wait_for_lock(lock.enter_async_context(self.jobs.locked(self.job)))
            yield

    @asynccontextmanager
    async def both_sites(self, *, is_optional: bool = False) -> AsyncIterator[PeerSession]:
        """Exclude other commands at both arrays for the duration of the block. Raises PeerUnavailable.

        The array with the lower serial number is locked first, which prevents a deadlock. An untrusted link raises
        UserError before the block changes anything here. The peer ``is_optional`` if the caller can continue alone.
        """
        await self._wait_for_expected_connection(is_optional=is_optional)
        connection = self._require_peer()
        config = self.array.config
        lock_id = uuid.uuid4().hex
        require_trusted_link(self.array)
        assert config.remote_copy is not None
        is_first = config.serial < config.remote_copy.peer_serial

        async with AsyncExitStack() as locks:
            if is_first:
                await locks.enter_async_context(self.this_site())

            # Registered before the request, because the peer may grant the lock after this command has stopped waiting.
            locks.callback(connection.notify, UNLOCK, {"lock": lock_id})
            try:
                with self.job.waiting_for_peer():
                    async with asyncio.timeout(LOCK_TIMEOUT_SECONDS + QUERY_TIMEOUT_SECONDS):
                        request = {"lock": lock_id, "command": self.job.command, "origin": self.origin_for_peer}
                        await self._wait_for_lock(connection.call(LOCK, request))
            except LinkDown, TimeoutError:
                raise self._not_connected() from None

            if not is_first:
                await locks.enter_async_context(self.this_site())
            yield PeerSession(
                config.peer_site_name, connection, lock_id, self, STEP_TIMEOUT_SECONDS, _is_for_queries=False
            )

    async def reach_peer(self) -> PeerSession:
        """Like :meth:`both_sites`, but lock neither array, for steps that need no lock and may wait for a disk."""
        await self._wait_for_expected_connection()
        session = self.peer
        require_trusted_link(self.array)
        return replace(session, timeout_seconds=STEP_TIMEOUT_SECONDS, _is_for_queries=False)

    @asynccontextmanager
    async def observing_peer(self) -> AsyncIterator[PeerSession]:
        """Like :meth:`both_sites`, for a block with only read-only steps. An untrusted peer is not locked."""
        await self._wait_for_expected_connection()
        if is_link_trusted(self.array):
            async with self.both_sites() as peer:
                yield peer
        else:
            async with self.this_site():
                yield replace(self.peer, timeout_seconds=LOCK_TIMEOUT_SECONDS)

    async def _wait_for_expected_connection(self, *, is_optional: bool = False) -> None:
        """Give sites that have just been set up and started a moment to connect, so that a script need not poll."""
        array = self.array
        loop = asyncio.get_running_loop()
        if await self._is_connection_expected(is_optional=is_optional):
            deadline = loop.time() + FIRST_CONNECTION_SECONDS
            while (array.peer is None or array.peer.rpc is None) and loop.time() < deadline:  # noqa: ASYNC110 - no event
                await asyncio.sleep(0.05)

    async def _is_connection_expected(self, *, is_optional: bool) -> bool:
        """Return True if the peer is likely to accept commands soon, so that a command should wait for it.

        That is so in these cases:
        - The link is up. It carries commands only once the array has saved the identity of a new peer.
        - This site is joining another, or has a peer that has never connected.
        - This site has issued a join token that is still valid, so another site may be trying to join. Every new
          site has such a token, so this case does not count if the peer ``is_optional`` for the command.
        """
        from target.management.setup.site_directory import SiteDirectory  # see import_deferred_modules

        array = self.array
        if array.peer is not None and array.peer.link.is_up:
            return True
        if self.record.setup is None:
            return False

        if array.peer is None:
            joins = await asyncio.to_thread(SiteDirectory(self.reloader.files.state_dir).load_joins)
            has_valid_token = any(time.time() < token.expires_at for token in joins.issued)
            if joins.pending_token or (has_valid_token and not is_optional):
                return True
        # A join may have added the peer during the await above.
        return array.peer is not None and array.peer.identity is None

    def _require_peer(self) -> RpcConnection:
        if (connection := require_second_site(self.array).rpc) is None:
            raise self._not_connected()
        return connection

    def _not_connected(self) -> PeerUnavailable:
        site = self.array.config.peer_site_name
        return PeerUnavailable(f"{site} is not connected, so nothing was changed", fix="see pairvol health")

    async def _wait_for_lock(self, acquire: Awaitable[object]) -> None:
        timer = asyncio.get_running_loop().call_later(
            PROGRESS_DELAY_SECONDS, self.progress, "waiting for another command to finish"
        )
        try:
            await acquire
        finally:
            timer.cancel()


def _require_state_directory[ResultT](part: ResultT | None) -> ResultT:
    if part is None:
        raise UserError("this command needs a state directory", fix="restart the array with --state-dir DIR")
    return part


class Wait:
    """A command's wait for a state that has no event. It paces the polls and the progress lines."""

    def __init__(self, context: Context) -> None:
        self._progress = context.progress
        self._clock = asyncio.get_running_loop().time
        self._advanced_at = self._reported_at = self._clock()
        self._delay_seconds = MIN_POLL_SECONDS

    @property
    def idle_seconds(self) -> float:
        """The time since the last :meth:`pause` that ``has_advanced``, or else since the start."""
        return self._clock() - self._advanced_at

    async def pause(self, progress: Progress | str, *, has_advanced: bool = False) -> None:
        """Sleep until the next poll. If a progress line is due, send ``progress`` to the operator."""
        now = self._clock()
        if has_advanced:
            self._advanced_at = now
        if now - self._reported_at >= PROGRESS_SECONDS:
            self._reported_at = now
            self._progress(progress)
        await asyncio.sleep(self._delay_seconds)
        self._delay_seconds = min(self._delay_seconds + MIN_POLL_SECONDS, MAX_POLL_SECONDS)


type Site = Context | PeerSession
"""An array at which a command can ``run`` a step. ``site`` is its name."""


class Operation(Protocol):
    """One row of ``COMMANDS`` or ``PEER_STEPS``."""

    @property
    def name(self) -> str: ...

    @property
    def is_read_only(self) -> bool: ...

    async def execute(self, context: Context, arguments: JsonObject) -> JsonObject:
        """Check the arguments, run the operation, and return its encoded result. Raises UserError."""


@dataclass(frozen=True, slots=True)
class CommandHandler[RequestT: Request, ResultT]:
    """A command and the function that executes it."""

    spec: CommandSpec[RequestT, ResultT]
    function: Callable[[Context, RequestT], Awaitable[ResultT]]

    @property
    def name(self) -> str:
        return self.spec.name

    @property
    def is_read_only(self) -> bool:
        return self.spec.is_read_only

    async def execute(self, context: Context, arguments: JsonObject) -> JsonObject:
        """Run the command, and return its encoded result or, in a dry run, its plan."""
        if self.is_read_only:
            return await self._report(replace(context, _approval=_Approval()), arguments)

        # All changing commands share the options that decide on the plan, so those are not fields of the request.
        arguments = dict(arguments)
        approval = _Approval()
        approval.is_dry_run = _decode(f"{self.name}: {DRY_RUN}", bool, arguments.pop(DRY_RUN, False))
        is_forced = _decode(f"{self.name}: {FORCE}", bool, arguments.pop(FORCE, False))
        accepted = _decode(f"{self.name}: {ACCEPT}", list[str], arguments.pop(ACCEPT, []))
        approval.consent = Consent.parse(accepted, is_forced=is_forced)
        approval.advice_id = _decode(f"{self.name}: {ADVICE}", str, arguments.pop(ADVICE, ""))

        request = _admit(context, self.name, self.spec.request, arguments)
        context = replace(context, _approval=approval)
        try:
            with approval.reservations:
                result = await self.function(context, request)
        except DryRunEnded as ended:
            return ended.plan.as_json() | {IS_CHANGED: not ended.plan.is_empty}

        document = _encode_result(result)
        context.require_plan()
        return document | {IS_CHANGED: approval.has_changes}

    async def run_for_each(self, context: Context, requests: Mapping[str, RequestT]) -> list[ResultT]:
        """Run the command for each volume of a group. Nothing changes until the plans of all are confirmed.

        Each run presents its plan again, so a loss that has arisen since then ends the command. Raises UserError.
        """

        async def run(request: RequestT, context: Context) -> ResultT:
            return await self.function(context, request)

        plans = [await context.preview(partial(run, request)) for request in requests.values()]
        await context.present(sum(plans, Plan()))

        results: dict[str, ResultT] = {}
        for name, request in requests.items():
            try:
                results[name] = await run(request, context)
            except UserError as error:
                if not results:
                    raise
                raise error.within(f"done for {', '.join(results)}, but not for {name}") from None
        return list(results.values())

    async def _report(self, context: Context, arguments: JsonObject) -> JsonObject:
        request = _admit(context, self.name, self.spec.request, arguments)
        await context.array.report_turns.take()
        result = await self.function(context, request)
        await context.array.report_turns.take()
        return _encode_result(result)


def _encode_result(result: object) -> JsonObject:
    return result.as_json() if isinstance(result, Message) else to_json_value(result)


@dataclass(frozen=True, slots=True)
class Step[RequestT: Request, ResultT]:
    """A part of a command that can run at either array. A read-only step needs neither the lock nor a trusted link.

    Any other step ``needs_lock``, unless it changes nothing on which the plan of another command could depend.
    """

    name: str
    request: type[RequestT]
    result: type[ResultT]
    function: Callable[[Context, RequestT], Awaitable[ResultT]]
    is_read_only: bool
    needs_lock: bool = True

    async def execute(self, context: Context, arguments: JsonObject) -> JsonObject:
        """Run the step for the peer."""
        if self.is_read_only:
            await context.array.report_turns.take()
        request = _admit(context, self.name, self.request, arguments)
        return {"value": to_json_value(await self.function(context, request))}


@dataclass(frozen=True, slots=True)
class Intent[RequestT: Request]:
    """The function that completes or undoes the interrupted command ``name``."""

    name: str
    request: type[RequestT]
    function: Callable[[Context, RequestT], Awaitable[None]]

    async def resume(self, context: Context, arguments: JsonObject) -> None:
        """Return when nothing is left to do. Raises UserError if the rest must wait."""
        await self.function(context, _decode(self.name, self.request, arguments))


@dataclass(frozen=True, slots=True)
class Handlers:
    """All commands, the steps that they may run at the peer, and their intents. Each table is by name."""

    commands: Mapping[str, CommandHandler[Any, Any]]
    steps: Mapping[str, Step[Any, Any]]
    intents: Mapping[str, Intent[Any]]


def intent[RequestT: Request](
    name: str,
) -> Callable[[Callable[[Context, RequestT], Awaitable[None]]], Intent[RequestT]]:
    """Make the decorated function resume the command ``name``. The annotation of its ``request`` is stored."""
    return lambda function: Intent(name, get_type_hints(function)["request"], function)


def handles[RequestT: Request, ResultT](
    spec: CommandSpec[RequestT, ResultT],
) -> Callable[[Callable[[Context, RequestT], Awaitable[ResultT]]], CommandHandler[RequestT, ResultT]]:
    """Make the decorated function the handler of a command."""
    return lambda function: CommandHandler(spec, function)


def step[RequestT: Request, ResultT](
    name: str, *, is_read_only: bool = False, needs_lock: bool = True
) -> Callable[[Callable[[Context, RequestT], Awaitable[ResultT]]], Step[RequestT, ResultT]]:
    """Make the decorated function a step. The annotations of its ``request`` and its result define the wire format."""

    def declare(function: Callable[[Context, RequestT], Awaitable[ResultT]]) -> Step[RequestT, ResultT]:
        types = get_type_hints(function, include_extras=True)
        return Step(name, types["request"], types["return"], function, is_read_only, needs_lock=needs_lock)

    return declare


def _admit[RequestT: Request](context: Context, name: str, kind: type[RequestT], arguments: JsonObject) -> RequestT:
    """Return the request of the command or step ``name``. Raises UserError if it is malformed or forbidden."""
    request = _decode(name, kind, arguments)
    if not context.is_local:
        refuse_local_fields(request)
    return request


def _decode[ResultT](label: str, kind: type[ResultT], document: object) -> ResultT:
    """Convert a request or a result from another program. Raises UserError, prefixed with ``label``."""
    try:
        json.dumps(document, ensure_ascii=False).encode()
        return from_json_value(kind, document)
    except UnicodeEncodeError:  # most file systems and initiators cannot use it
        problem = f"{label}: an argument is not valid UTF-8"
        raise UserError(problem, fix="use another name or path", code=ErrorCode.INVALID_REQUEST) from None
    except ValueError as error:
        fix = "correct the request, or use the same version of pairvol as the array"
        raise UserError(f"{label}: {error}", fix=fix, code=ErrorCode.INVALID_REQUEST) from None


class _SpaceRequest(Request, frozen=True):
    needs: tuple[SpaceNeed, ...]


@step("space.check", is_read_only=True)
async def check_space(context: Context, request: _SpaceRequest) -> None:
    """Raise UserError unless this array has the space for its part of the peer's plan."""
    require_trusted_link(context.array)  # the answer reveals file systems
    with ExitStack() as reservations:
        await context._space.reserve(request.needs, reservations)
