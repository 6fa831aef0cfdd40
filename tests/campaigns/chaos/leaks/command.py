"""Command line of ``scripts/verify chaos leaks``."""

import argparse

from tests.campaigns.chaos import runner
from tests.campaigns.chaos.leaks.campaign import MIN_MINUTES_FOR_TRENDS, LeakCheck

SUMMARY = "an hour of faults and commands, in which no resource may grow"
DESCRIPTION = (
    "Leak check of two sites, a witness, a vault and two shims. It runs the races of the mode quorum, with management "
    "commands, a writing host, snapshots and backups. Memory, threads, descriptors and files may not grow in the "
    f"second half. A run of less than {MIN_MINUTES_FOR_TRENDS} minutes only reports them."
)
EPILOG = runner.EPILOG


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--minutes", type=float, default=60, metavar="N", help="duration (default: %(default)s)")
    runner.add_arguments(parser)


def run(options: argparse.Namespace) -> int:
    """Run the leak check and return the exit status (listed in --help)."""
    if not options.minutes > 0:
        return runner.refuse("--minutes must be above 0")
    return runner.conduct(
        options,
        lambda directory, seed: LeakCheck(directory, seed, options.minutes),
        lambda seed: f"leaks --minutes {options.minutes:g} --seed {seed}",
    )
