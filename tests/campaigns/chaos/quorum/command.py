"""Command line of ``scripts/verify chaos quorum``."""

import argparse

from tests.campaigns.chaos import runner
from tests.campaigns.chaos.quorum.campaign import Fault, Races
from tests.campaigns.simulation.quorum_mutants import QUORUM_MUTANTS

SUMMARY = "races for a quorum disk with automatic failover"
DESCRIPTION = (
    "Chaos test of a cluster on two sites from init and join, with a witness and default settings. Two nodes race for "
    "the quorum disk through their shims while the link or an array fails. The disk may never have two owners, no "
    "write may be lost, and the service must continue and become protected again without an operator."
)
EPILOG = runner.EPILOG


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--races", type=int, default=12, metavar="N", help="number of races (default: %(default)s)")
    parser.add_argument(
        "--fault", action="append", type=Fault, choices=tuple(Fault), help="inject only this fault; may be repeated"
    )
    parser.add_argument("--variant", choices=QUORUM_MUTANTS, help="run arrays with a deliberate bug")
    runner.add_arguments(parser)


def run(options: argparse.Namespace) -> int:
    """Run the races and return the exit status (listed in --help)."""
    if options.races < 1:
        return runner.refuse("--races must be 1 or more")

    arguments = [f"--races {options.races}", *(f"--fault {fault}" for fault in options.fault or ())]
    arguments += [f"--variant {options.variant}"] if options.variant else []
    return runner.conduct(
        options,
        lambda directory, seed: Races(directory, seed, options.races, options.fault or tuple(Fault), options.variant),
        lambda seed: f"quorum {' '.join(arguments)} --seed {seed}",
    )
