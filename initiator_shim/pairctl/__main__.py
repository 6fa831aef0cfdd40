"""The entry point of ``pairctl``. The commands are the rows of ``commands/table.py``. [IO]"""

import argparse
import asyncio
import os
import sys

from initiator_shim.pairctl.arguments import parse_arguments
from initiator_shim.pairctl.commands.registry import CliCommand, print_error
from initiator_shim.pairctl.connection import open_session
from initiator_shim.pairctl.exit_codes import INTERRUPTED, OK
from storage_model.errors import PairvolError


async def execute(command: CliCommand, args: argparse.Namespace) -> int:
    """Log in to the array, run a prepared command, and return its exit status. Raises PairvolError."""
    array, flag = (args.peer, "--peer") if command.runs_at_peer(args) else (args.array, "--array")
    async with open_session(array, flag, args) as session:
        run = command.dry_run if command.dry_run is not None and args.dry_run else command.run
        return await run(session, args)


def main(arguments: list[str] | None = None) -> int:
    """Run ``pairctl`` and return its exit status. The program name may be a verb's alias, such as ``pairsplit``."""
    program = "pairctl" if arguments is not None else sys.argv[0]
    args = parse_arguments(sys.argv[1:] if arguments is None else arguments, program)
    command: CliCommand = args.command
    try:
        command.prepare(args)
        return asyncio.run(execute(command, args))
    except PairvolError as error:
        print_error(str(error))
        return command.error_status
    except BrokenPipeError:  # the reader closed the pipe, as `head` does
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # otherwise the flush at exit fails too
        return OK
    except KeyboardInterrupt:
        return INTERRUPTED


if __name__ == "__main__":
    sys.exit(main())
