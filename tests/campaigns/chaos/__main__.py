"""Command line of ``scripts/verify chaos``, which has one command for each chaos test."""

import argparse
import sys

from tests.campaigns.chaos import schedules
from tests.campaigns.chaos.active_active import command as active_active
from tests.campaigns.chaos.leaks import command as leaks
from tests.campaigns.chaos.quorum import command as quorum


def main() -> int:
    """Run the chaos test and return the exit status (listed in the --help of each command)."""
    parser = argparse.ArgumentParser(
        prog="scripts/verify chaos",
        description="Inject faults into real arrays under load, and check what the hosts see.",
    )
    commands = parser.add_subparsers(required=True, metavar="MODE")
    modes = {
        "active-active": active_active,
        "leaks": leaks,
        "quorum": quorum,
        "schedules": schedules,
    }
    for name, module in modes.items():
        command = commands.add_parser(name, help=module.SUMMARY, description=module.DESCRIPTION, epilog=module.EPILOG)
        module.add_arguments(command)
        command.set_defaults(run=module.run)
    options = parser.parse_args()
    status: int = options.run(options)
    return status


if __name__ == "__main__":
    sys.exit(main())
