"""Command line of ``scripts/verify chaos active-passive``, the chaos test of active/passive pairs."""

import argparse
from pathlib import Path

from tests.chaos import runner
from tests.chaos.pairs.bad_array import VARIANTS
from tests.chaos.pairs.campaign import Campaign
from tests.chaos.pairs.faults import FAULTS
from tests.chaos.pairs.stage import ARRAY

SUMMARY = "active/passive pairs, with a quorum disk and shims"
DESCRIPTION = (
    "Chaos test of active/passive pairs, with two arrays and three shims as real processes. Initiators "
    "write, hosts race with RESERVE, and an operator splits, resyncs and swaps. Each cycle injects one or two "
    "faults, recovers, and verifies both replicas, quorum disk ownership, logs and file descriptors."
)
EPILOG = runner.EPILOG

_CYCLES_MAX = 1_000_000


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--cycles", type=int, default=24, metavar="N", help="number of cycles (default: %(default)s)")
    parser.add_argument(
        "--fault",
        action="append",
        metavar="KIND",
        help=f"inject only this fault; may be repeated. One of: {', '.join(FAULTS)} (default: all, in random order)",
    )
    parser.add_argument("--variant", metavar="NAME", help=f"run arrays with a deliberate bug: {', '.join(VARIANTS)}")
    runner.add_arguments(parser)


def _check(options: argparse.Namespace) -> str:
    if not 1 <= options.cycles <= _CYCLES_MAX:
        return f"--cycles must be from 1 to {_CYCLES_MAX}"
    for kind in options.fault or ():
        if kind not in FAULTS:
            return f"--fault {kind}: not one of {', '.join(FAULTS)}"
    if options.variant is not None and options.variant not in VARIANTS:
        return f"--variant {options.variant}: not one of {', '.join(VARIANTS)}"
    return ""


def run(options: argparse.Namespace) -> int:
    """Run the chaos test and return the exit status (listed in --help)."""
    if problem := _check(options):
        return runner.refuse(problem)

    def prepare(directory: Path, seed: int) -> Campaign:
        return Campaign(
            directory,
            seed,
            options.cycles,
            lambda line: print(line, flush=True),
            faults=options.fault or tuple(FAULTS),
            program=ARRAY if options.variant is None else ("tests.chaos.pairs.bad_array", options.variant),
        )

    def describe(seed: int) -> str:
        arguments = [f"--cycles {options.cycles} --seed {seed}", *(f"--fault '{kind}'" for kind in options.fault or ())]
        arguments += [f"--variant {options.variant}"] if options.variant else []
        return f"active-passive {' '.join(arguments)}"

    return runner.conduct(options, prepare, describe)
