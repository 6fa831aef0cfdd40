"""The definition of a command of ``pairctl``, and the commands that the array executes as a whole. [IO]"""

import argparse
import asyncio
import json
import sys
from collections.abc import Awaitable, Callable
from dataclasses import KW_ONLY, dataclass
from enum import Enum, auto
from functools import partial

from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.management_client import run_command
from initiator_shim.pairctl.exit_codes import OK, USER_ERROR
from storage_model.errors import UserError
from storage_model.formats import from_json_value
from storage_model.management.command import DRY_RUN, FORCE, CommandSpec, RequestT, ResultT
from storage_model.management.plan import Plan
from storage_model.protocol.management import JsonObject, ManagementRequest

Runner = Callable[[IscsiSession, argparse.Namespace], Awaitable[int]]
"""A function that executes a command, prints its output and returns the exit status. Raises PairvolError."""


class SiteRule(Enum):
    """The array of a profile to which a command goes, unless --array names one."""

    FIRST = auto()
    ANY = auto()
    """The command means the same at both sites, so it goes to the second array if the first is unreachable."""
    CHOSEN = auto()
    """The meaning of the command depends on the site, so the user must choose."""


@dataclass(frozen=True, slots=True)
class CliCommand:
    """One row of the command table. ``name`` is a verb, such as ``split``, or a noun and a verb: ``volume add``.

    ``add_arguments`` defines the options; their destinations must differ from those of pairctl's common options.
    ``prepare`` runs before pairctl connects to the array, and raises UserError for invalid arguments.
    """

    name: str
    help: str
    run: Runner
    add_arguments: Callable[[argparse.ArgumentParser], object]
    prepare: Callable[[argparse.Namespace], object] = lambda args: None
    _: KW_ONLY
    description: str | None = None
    """The paragraph at the top of the command's --help, instead of the line ``help``."""
    epilog: str | None = None
    dry_run: Runner | None = None
    """The function that replaces ``run`` for --dry-run, if the command changes something without ``array_command``."""
    cci_name: str | None = None
    """The command's name in Hitachi's CCI. It is an alias, and also works as the name of a symbolic link to pairctl."""
    error_status: int = USER_ERROR
    """The exit status for invalid arguments or an unreachable array."""
    sites: SiteRule = SiteRule.FIRST
    needs_chosen_site: Callable[[argparse.Namespace], bool] = lambda args: False
    """Returns True for arguments with which ``SiteRule.CHOSEN`` applies instead of ``sites``."""
    has_own_chap_options: bool = False
    """True if the CHAP options after the verb belong to the command, and only those before it to the login."""
    runs_at_peer: Callable[[argparse.Namespace], bool] = lambda args: False
    """Returns True for arguments with which the command goes to --peer instead of --array."""


def array_command(
    spec: CommandSpec[RequestT, ResultT],
    help_text: str,
    format_result: Callable[[ResultT], str],
    add_arguments: Callable[[argparse.ArgumentParser], object] = lambda parser: None,
    build_request: Callable[[argparse.Namespace], RequestT] | None = None,
    exit_status: Callable[[ResultT], int] = lambda result: OK,
    *,
    epilog: str | None = None,
    sites: SiteRule = SiteRule.FIRST,
    follow: Callable[[IscsiSession, argparse.Namespace, ResultT], Awaitable[None]] | None = None,
) -> CliCommand:
    """Return the row of a command that the array executes, with --json and, unless read-only, --dry-run and --force.

    ``build_request`` may raise UserError. By default, each field of the request is the option of the same name.
    ``format_result`` returns the text to print without --json. ``follow`` runs after the result is printed.
    """

    def add_all_arguments(parser: argparse.ArgumentParser) -> None:
        add_arguments(parser)
        if not spec.is_read_only:
            add_dry_run(parser)
            parser.add_argument("--force", action="store_true", help="accept the losses that --dry-run lists")
        parser.add_argument("--json", action="store_true", help="print the result as a JSON object")

    def prepare(args: argparse.Namespace) -> None:
        if build_request is None:
            request = spec.request(**{name: getattr(args, name) for name in spec.request.__struct_fields__})
        else:
            request = build_request(args)
        options = {name: True for name in (DRY_RUN, FORCE) if not spec.is_read_only and getattr(args, name)}
        args.request = ManagementRequest(spec.name, request.as_json() | options)

    async def run(session: IscsiSession, args: argparse.Namespace) -> int:
        try:  # progress goes to standard error, so that standard output has only the result
            reply = await run_command(session, args.request, args.timeout_seconds, partial(print, file=sys.stderr))
        except asyncio.CancelledError:  # Ctrl-C
            print_error(f"interrupted; {spec.name} continues in the array, and pairctl events shows its outcome")
            raise
        if DRY_RUN in args.request.arguments:
            return print_plan(args, _decode_result(Plan, reply), is_confirmed=args.force)
        result = _decode_result(spec.result, reply)
        print_result(args, reply, format_result(result))
        if follow is not None:
            await follow(session, args, result)
        return exit_status(result)

    return CliCommand(spec.name, help_text, run, add_all_arguments, prepare, epilog=epilog, sites=sites)


def add_dry_run(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--dry-run", action="store_true", help="print what the command would do, and change nothing")


def print_plan(args: argparse.Namespace, plan: Plan, *, is_confirmed: bool = True) -> int:
    """Print the output of --dry-run, and return its exit status."""
    print_result(args, plan.as_json(), plan.format(is_confirmed=is_confirmed))
    return OK


async def call_array(
    session: IscsiSession, spec: CommandSpec[RequestT, ResultT], request: RequestT, timeout: float
) -> ResultT:
    """Run a read-only command in the array, and return its result. Raises UserError or SessionError."""
    reply = await run_command(session, ManagementRequest(spec.name, request.as_json()), timeout)
    return _decode_result(spec.result, reply)


def _decode_result(kind: type[ResultT], reply: JsonObject) -> ResultT:
    """Convert the array's reply to the type ``kind``. Raises UserError."""
    try:
        return from_json_value(kind, reply)
    except ValueError as error:
        raise UserError(f"the array's reply is malformed: {error}", fix="use the pairctl of its version") from None


def print_result(args: argparse.Namespace, result: JsonObject, text: str) -> None:
    """Print ``result`` as JSON if the command line has --json, and otherwise ``text``."""
    if output := json.dumps(result, indent=2) if args.json else text:
        print(output, flush=True)


def print_error(text: str) -> None:
    print(f"pairctl: {text}", file=sys.stderr)
