"""Command line of ``scripts/verify chaos active-active``, the chaos test of active/active pairs."""

import argparse
import asyncio
import random
import sys
import tempfile
from functools import partial
from pathlib import Path

from tests.campaigns.chaos.active_active.campaign import Campaign
from tests.support.witness_process import ETCD_MISSING, EtcdProcess, WitnessKind, WitnessProcess, installed_etcd

SUMMARY = "an active/active pair, with a witness"
DESCRIPTION = (
    "Chaos test of an active/active pair. Ten hosts send READ, WRITE and COMPARE AND WRITE to"
    " the same 16 blocks while arrays, the link and the witness fail. The results must be linearizable."
)
EPILOG = "exit status: 0 passed, 1 failed, 2 invalid arguments"

_SEEDS = 1 << 32


async def _run_campaign(options: argparse.Namespace, directory: Path) -> int:
    witness = EtcdProcess(directory) if options.witness == WitnessKind.ETCD else WitnessProcess(directory)
    campaign = Campaign(
        directory, witness, random.Random(options.seed), partial(print, flush=True), leased=options.reads == "lease"
    )
    known = list(campaign.faults)
    if unknown := [fault for fault in options.fault or () if fault not in known]:
        print(f"--fault {unknown[0]}: not one of {', '.join(known)}", file=sys.stderr)
        return 2
    try:
        await campaign.start()
        chosen = options.fault or random.Random(options.seed).sample(campaign.bearable, len(campaign.bearable))
        report = await campaign.run(
            [chosen[at % len(chosen)] for at in range(options.faults or len(chosen))], options.seconds
        )
    finally:
        await campaign.stop()
    print(f"{report.commands} commands of {len(campaign.hosts)} hosts; {len(report.violations)} violations")
    for violation in report.violations:
        print(violation)
    return int(bool(report.violations))


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--faults", type=int, metavar="N", help="number of faults (default: each kind once)")
    parser.add_argument("--fault", action="append", metavar="KIND", help="inject only this fault; may be repeated")
    parser.add_argument("--seconds", type=float, default=6.0, help="mean duration of a fault (default: %(default)s)")
    parser.add_argument(
        "--seed", type=int, default=random.randrange(_SEEDS), metavar="S", help="seed for faults and commands"
    )
    parser.add_argument(
        "--reads", choices=("confirmed", "lease"), default="confirmed", help="read mode (default: %(default)s)"
    )
    parser.add_argument("--directory", type=Path, metavar="DIR", help="keep volumes and logs in DIR (must not exist)")
    parser.add_argument(
        "--witness",
        choices=[kind.value for kind in WitnessKind],
        default=WitnessKind.ETCD,
        help="witness implementation (default: %(default)s)",
    )


def run(options: argparse.Namespace) -> int:
    """Run the chaos test and return the exit status (listed in --help)."""
    if options.witness == WitnessKind.ETCD and installed_etcd() is None:
        print(f"scripts/verify chaos: {ETCD_MISSING}", file=sys.stderr)
        return 2
    print(f"seed {options.seed}")
    if options.directory is not None:
        options.directory.mkdir(parents=True)
        return asyncio.run(_run_campaign(options, options.directory))
    with tempfile.TemporaryDirectory(prefix="pairvol-active-active-") as directory:
        return asyncio.run(_run_campaign(options, Path(directory)))
