"""The ``pairvol`` command: it runs one row of the command table, and turns an error into one line. [IO]"""

import gc
import json
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from storage_model.errors import ErrorCode, PairvolError, UserError, fix_for_file
from storage_model.volume import VolumeError
from target.api.protocol import Failure
from target.cli.arguments import is_client, is_for_shell, parse_arguments
from target.command_framework.command import Command, UsageError, print_error
from target.management.pair_control.exit_codes import INTERRUPTED, UNREACHABLE, USER_ERROR


def main(arguments: list[str] | None = None) -> int:
    """Run ``pairvol`` with these arguments (None: ``sys.argv``), and return its exit status."""
    program, *words = sys.argv if arguments is None else ["pairvol", *arguments]
    if sys.version_info >= (3, 15) and arguments is None and is_client(words):
        sys.set_lazy_imports("all")
    run = partial(_run, program, words, is_entry_point=arguments is None)
    return _run_for_shell(run) if is_for_shell(words) else run(is_json="--json" in words)


def _run_for_shell(run: Callable[..., int]) -> int:
    """Run a command whose output a shell executes, so that this shell fails unless the command succeeds.

    A shell succeeds on empty input, but rejects a group that is never closed. The group is therefore opened first,
    which also covers a crash or a kill.
    """
    try:
        print("{ # The shell runs none of this unless it gets the last line.", flush=True)
        status = run(is_json=False)
        print("exit 1 # pairvol has failed\n}" if status else "}", flush=True)
    except BrokenPipeError:
        return 128 + signal.SIGPIPE
    except OSError as error:
        report_error(error, is_json=False)
        return USER_ERROR
    return status


def _run(program: str, words: list[str], *, is_entry_point: bool, is_json: bool) -> int:
    # These apply until the command is known, which may have its own exit statuses.
    error_status = USER_ERROR
    unreachable_status = UNREACHABLE
    try:
        args = parse_arguments(words, program)
        command: Command = args.command
        error_status = command.error_status
        unreachable_status = command.unreachable_status
        is_json = getattr(args, "json", False) and not getattr(args, "script", False)

        if is_entry_point:
            gc.freeze()  # the entry point has disabled collections for the imports
            gc.enable()
        return command.execute(args)
    except BrokenPipeError:  # the reader closed the pipe, as `head` does
        return 128 + signal.SIGPIPE
    except (PairvolError, VolumeError, OSError) as error:
        code = report_error(error, is_json=is_json)
        if isinstance(error, UsageError):
            return error.exit_status
        return unreachable_status if code is ErrorCode.UNREACHABLE else error_status
    except KeyboardInterrupt:
        return INTERRUPTED


def report_error(error: Exception, *, is_json: bool) -> ErrorCode:
    """Print ``error`` to standard error and, with --json, also to standard output. Return its code."""
    if isinstance(error, OSError) and error.filename:
        error = UserError(str(error), fix=fix_for_file(error))
    failure = Failure.of(UserError.of(error))
    print_error(str(error))
    if is_json:
        with suppress(OSError):  # the error may be that standard output is not writable
            print(json.dumps(failure.as_json(), indent=2))
    return failure.code
