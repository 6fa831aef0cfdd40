"""Command line of ``scripts/verify chaos soak``."""

import argparse
import os

from tests.campaigns.chaos import runner
from tests.campaigns.chaos.soak.campaign import Soak

SUMMARY = "a whole installation with Linux hosts, for hours; needs root"
DESCRIPTION = (
    "Soak test of two sites from init and join, with a witness, a vault and schedules. Two Linux hosts write and "
    "verify records, and race for a quorum disk through their shims. Each round runs management commands and injects "
    "a fault. No write may be lost, the disk may never have two owners, and no resource may grow in the second half."
)
EPILOG = runner.EPILOG


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--minutes", type=float, default=120, metavar="N", help="duration (default: %(default)s)")
    runner.add_arguments(parser)


def run(options: argparse.Namespace) -> int:
    """Run the soak test and return the exit status (listed in --help)."""
    if not options.minutes > 0:
        return runner.refuse("--minutes must be above 0")
    if os.geteuid() != 0:
        return runner.refuse("the Linux guests need root; run: sudo scripts/verify chaos soak")
    return runner.conduct(
        options,
        lambda directory, seed: Soak(directory, seed, 60 * options.minutes),
        lambda seed: f"soak --minutes {options.minutes:g} --seed {seed}",
    )
