"""The ``pairvol`` command: it runs one row of the command table, and turns an error into one line. [IO]"""

import gc
import os
import signal
import sys

from initiator_shim.pair_control.exit_codes import INTERRUPTED, USER_ERROR
from storage_model.errors import PairvolError, fix_for_file
from storage_model.volume import VolumeError
from target.cli.arguments import UsageError, parse_arguments
from target.cli.command import Command, print_error


def main(arguments: list[str] | None = None) -> int:
    """Run ``pairvol`` with these arguments (None: ``sys.argv``), and return its exit status."""
    program, *words = sys.argv if arguments is None else ["pairvol", *arguments]
    error_status = USER_ERROR
    try:
        args = parse_arguments(words, program)
        command: Command = args.command
        error_status = command.error_status
        if arguments is None:
            gc.freeze()  # the entry point has disabled collections for the imports
            gc.enable()
        return command.execute(args)
    except BrokenPipeError:  # the reader closed the pipe, as `head` does
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # otherwise the flush at exit fails too
        return 128 + signal.SIGPIPE
    except (PairvolError, VolumeError, OSError) as error:
        print_error(f"{error}; {fix_for_file(error)}" if isinstance(error, OSError) and error.filename else str(error))
        return error.exit_status if isinstance(error, UsageError) else error_status
    except KeyboardInterrupt:
        return INTERRUPTED
