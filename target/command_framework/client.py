"""Commands that connect to an array: through its API, or with an iSCSI session. [IO]"""

import argparse
import asyncio
import json
from abc import abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, closing, nullcontext
from dataclasses import KW_ONLY, dataclass
from typing import TYPE_CHECKING, Any

from storage_model.errors import ErrorCode, UserError
from storage_model.formats import Request
from target.api.client import ApiClient, CannotConnect, decode_result
from target.api.command import ACCEPT, COMMON_ARGUMENTS, DRY_RUN, IS_CHANGED, CommandSpec
from target.api.plan import Consent, Plan
from target.api.prompt import can_ask, confirm_plan
from target.api.protocol import JsonObject
from target.command_framework.command import AddArguments, Command, UsageError, print_error
from target.command_framework.confirmation import add_advice, add_confirmations, read_consent
from target.command_framework.connection import (
    SiteRule,
    add_connection_arguments,
    is_portal,
    open_api,
    select_array,
    select_endpoints,
)
from target.command_framework.progress_view import ProgressView
from target.management.pair_control.exit_codes import OK
from target.runtime.output.blocks import Output
from target.runtime.output.streams import render

if TYPE_CHECKING:
    from initiator_shim.initiator.transport import IscsiSession

type Runner = Callable[[IscsiSession, argparse.Namespace], Awaitable[int]]


@dataclass(frozen=True, slots=True)
class ConnectedCommand[ConnectionT](Command):
    """A command that runs on a connection to an array.

    ``run`` executes it, prints its output and returns the exit status, or raises PairvolError.
    ``add_arguments`` defines the options; their destinations must differ from those of the connection options.
    ``prepare`` runs before the connection is made, and raises UserError for invalid arguments.
    """

    run: Callable[[ConnectionT, argparse.Namespace], Awaitable[int]]
    add_arguments: AddArguments
    prepare: Callable[[argparse.Namespace], object] = lambda args: None
    _: KW_ONLY
    sites: SiteRule = SiteRule.FIRST
    needs_chosen_site: Callable[[argparse.Namespace], bool] = lambda args: False
    """Returns True for arguments with which ``SiteRule.CHOSEN`` applies instead of ``sites``."""

    def execute(self, args: argparse.Namespace) -> int:
        try:
            self.prepare(args)
        except UserError as error:
            raise UsageError(error, self.error_status) from None
        return asyncio.run(self.log_in_and_run(args))

    def get_site_rule(self, args: argparse.Namespace) -> SiteRule:
        return SiteRule.CHOSEN if self.needs_chosen_site(args) else self.sites

    @abstractmethod
    async def log_in_and_run(self, args: argparse.Namespace) -> int:
        """Run the prepared command on a new connection, and return its exit status. Raises PairvolError."""


@dataclass(frozen=True, slots=True)
class ScsiCommand(ConnectedCommand["IscsiSession"]):
    """A command that sends CDBs on an iSCSI session."""

    _: KW_ONLY
    dry_run: Runner | None = None
    """The function that replaces ``run`` for --dry-run, if the command changes something."""
    runs_at_peer: Callable[[argparse.Namespace], bool] = lambda args: False
    """Returns True for arguments with which the command goes to --peer instead of --array."""

    def declare(self, parser: argparse.ArgumentParser) -> None:
        self.add_arguments(parser)
        if self.dry_run is not None:
            add_dry_run(parser)
        add_connection_arguments(parser, has_chap=True)

    async def log_in_and_run(self, args: argparse.Namespace) -> int:
        from target.command_framework.scsi_session import open_session  # imported lazily: see that module

        array, flag = (args.peer, "--peer") if self.runs_at_peer(args) else (select_array(args), "--array")
        async with open_session(array, flag, args) as session:
            run = self.dry_run if self.dry_run is not None and args.dry_run else self.run
            return await run(session, args)


@dataclass(frozen=True, slots=True)
class ApiCommand(ConnectedCommand[ApiClient]):
    """A command that uses the array's API."""

    _: KW_ONLY
    run_at_portal: Runner | None = None
    """The function that replaces ``run`` for an iscsi:// URL. Without it, that array must be on this machine."""

    def declare(self, parser: argparse.ArgumentParser) -> None:
        self.add_arguments(parser)
        add_connection_arguments(parser, has_chap=self.run_at_portal is not None)

    async def log_in_and_run(self, args: argparse.Namespace) -> int:
        """Run the command at the first of the selected arrays that accepts a connection."""
        *preferred, last = select_endpoints(select_array(args), "--array", args, self.get_site_rule(args))
        if is_portal(last.url):
            return await self._run_at_url(last.url, args)

        # Only CannotConnect permits another attempt: after any other error, the array may have the command.
        for endpoint in preferred:
            try:
                with open_api(endpoint, args) as api:
                    return await self.run(api, args)
            except CannotConnect as error:
                print_error(f"{error.problem}; trying the other site")
        with open_api(last, args) as api:
            return await self.run(api, args)

    async def _run_at_url(self, url: str, args: argparse.Namespace) -> int:
        from target.command_framework.scsi_session import find_api, open_session  # imported lazily: see that module

        async with open_session(url, "--array", args) as session:
            if self.run_at_portal is not None:
                return await self.run_at_portal(session, args)
            return await self.run(await find_api(session, args.timeout_seconds), args)


@dataclass(frozen=True, slots=True)
class Call[RequestT: Request, ResultT]:
    """A management command of the array, with the conversions between it and the command line.

    ``build_request`` may raise UserError. By default, each field of the request is the option of the same name.
    ``format_result`` returns the output to print without --json. ``follow`` runs after the result is printed.
    """

    spec: CommandSpec[RequestT, ResultT]
    format_result: Callable[[ResultT], Output]
    build_request: Callable[[argparse.Namespace], RequestT] | None = None
    exit_status: Callable[[ResultT], int] = lambda result: OK
    follow: Callable[[ApiClient, argparse.Namespace, ResultT], Awaitable[None]] | None = None

    def prepare(self, args: argparse.Namespace) -> None:
        spec = self.spec
        if self.build_request is None:
            request = spec.request(**{name: getattr(args, name) for name in spec.request.__struct_fields__})
        else:
            request = self.build_request(args)
        args.request = request.as_json()
        if not spec.is_read_only:
            read_consent(args)
            args.request |= {name: value for name in COMMON_ARGUMENTS if (value := getattr(args, name))}

    async def run(self, api: ApiClient, args: argparse.Namespace) -> int:
        """Send the prepared request, print its result or the plan of a dry run, and return the exit status."""
        granted: AbstractAsyncContextManager[None] = nullcontext()
        if api.state_dir is not None and not self.spec.is_read_only:
            granted = args.grant_paths(api.state_dir, self.spec.name, args.request)

        try:
            async with granted:
                reply = await self._send_confirmed(api, args)
        except asyncio.CancelledError:  # Ctrl-C
            if not self.spec.is_read_only:
                print_error(f"interrupted; {args.verb} continues in the array, and pairvol events shows its outcome")
            raise

        if DRY_RUN in args.request:
            plan = decode_result(Plan, reply)
            return print_plan(args, plan, plan.format_missing(read_consent(args)))

        result = decode_result(self.spec.result, reply)
        print_result(args, reply, self.format_result(result))
        if self.follow is not None:
            await self.follow(api, args, result)
        return self.exit_status(result)

    async def _send_confirmed(self, api: ApiClient, args: argparse.Namespace) -> JsonObject:
        """Send the request. If it needs confirmation, ask on the terminal, and repeat it with the losses accepted.

        The array refuses a request that causes a loss, such as of data or redundancy, unless the request accepts that
        loss. It holds no lock while the operator reads, so a further loss can arise and lead to another question.
        """
        request = args.request
        while True:
            try:
                return await self._send(api, request)
            except UserError as error:
                if error.code is not ErrorCode.NEEDS_FORCE or args.json or not can_ask():
                    raise

                # The refusal has the losses only as text, so a dry run fetches them.
                accepted = request.get(ACCEPT, [])
                consent = Consent.parse(accepted)
                plan = decode_result(Plan, await self._send(api, request | {DRY_RUN: True}))
                if not (losses := plan.list_unaccepted(consent)):
                    raise

            confirm_plan(plan, consent)
            request = request | {ACCEPT: [*accepted, *(loss.confirmation for loss in losses)]}

    async def _send(self, api: ApiClient, request: JsonObject) -> JsonObject:
        with closing(ProgressView()) as view:  # on standard error, so that standard output has only the result
            return await api.run(self.spec.name, request, view.show)


def choosing_command(
    name: str,
    help_text: str,
    choose: Callable[[argparse.Namespace], Call[Any, Any]],
    add_arguments: AddArguments,
    *,
    is_read_only: bool = False,
    **options: Any,
) -> ApiCommand:
    """Define a command that makes one of several API calls. ``choose`` selects the call from the parsed arguments.

    The command has --json and, unless it ``is_read_only``, --dry-run and the confirmations. ``options`` are further
    fields of ``ApiCommand``.
    """

    def add_all_arguments(parser: argparse.ArgumentParser) -> None:
        add_arguments(parser)
        if not is_read_only:
            add_dry_run(parser)
            add_confirmations(parser)
            add_advice(parser)
        parser.add_argument("--json", action="store_true", help="print the result as a JSON object")

    def run(api: ApiClient, args: argparse.Namespace) -> Awaitable[int]:
        return choose(args).run(api, args)

    return ApiCommand(name, help_text, run, add_all_arguments, lambda args: choose(args).prepare(args), **options)


def array_command[RequestT: Request, ResultT](
    spec: CommandSpec[RequestT, ResultT],
    help_text: str,
    format_result: Callable[[ResultT], Output],
    add_arguments: AddArguments = lambda parser: None,
    build_request: Callable[[argparse.Namespace], RequestT] | None = None,
    exit_status: Callable[[ResultT], int] = lambda result: OK,
    **options: Any,
) -> ApiCommand:
    """Return the row of a command that is one :class:`Call`. ``options`` are other fields of the row."""
    call = Call(spec, format_result, build_request, exit_status)
    return choosing_command(
        spec.name, help_text, lambda args: call, add_arguments, is_read_only=spec.is_read_only, **options
    )


def add_dry_run(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--dry-run", action="store_true", help="print what the command would do, and change nothing")


def print_plan(args: argparse.Namespace, plan: Plan, missing_options: str = "") -> int:
    """Print the output of --dry-run, and return its exit status."""
    print_result(args, plan.as_json() | {IS_CHANGED: not plan.is_empty}, plan.format(missing_options))
    return OK


def print_result(args: argparse.Namespace, result: JsonObject, output: Output) -> None:
    """Print ``result`` as JSON if the command line has --json, and otherwise ``output``."""
    if text := json.dumps(result, indent=2) if args.json else render(output):
        print(text)


def add_name(parser: argparse.ArgumentParser, *, is_optional: bool = False) -> None:
    """Add NAME, which selects the pairs of a volume or a group."""
    text = "name of a volume or a group" + (" (default: all)" if is_optional else "")
    parser.add_argument("name", nargs="?" if is_optional else None, metavar="NAME", help=text)
    parser.add_argument("--single", action="store_true", help="only the volume NAME, and not its group")


def add_json(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
