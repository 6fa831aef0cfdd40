"""``scripts/stretched``: hosts at both arrays of a stretched pair, and one fault after the other."""

import argparse
import asyncio
import random
import sys
import tempfile
from functools import partial
from pathlib import Path

from scripts.harness.witness import ETCD_MISSING, EtcdProcess, WitnessKind, WitnessProcess, installed_etcd
from tests.chaos.stretched.campaign import Campaign

_SEEDS = 1 << 32


async def _run(options: argparse.Namespace, directory: Path) -> int:
    witness = EtcdProcess(directory) if options.witness == WitnessKind.ETCD else WitnessProcess(directory)
    campaign = Campaign(
        directory, witness, random.Random(options.seed), partial(print, flush=True), leased=options.reads == "lease"
    )
    known = list(campaign.faults)
    if wrong := [fault for fault in options.fault or () if fault not in known]:
        print(f"--fault {wrong[0]}: not one of {', '.join(known)}", file=sys.stderr)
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


def main() -> int:
    """Entry point; the exit status."""
    parser = argparse.ArgumentParser(
        prog="scripts/stretched",
        description="Ten hosts at two arrays read, write, compare and write the same 16 blocks; arrays, their link and"
        " the witness fail; what the hosts saw must be possible for one volume.",
        epilog="exit status: 0 all was well, 1 something was found, 2 wrong arguments",
    )
    parser.add_argument("--faults", type=int, metavar="N", help="how many (each kind once)")
    parser.add_argument("--fault", action="append", metavar="KIND", help="only this kind; may be repeated")
    parser.add_argument("--seconds", type=float, default=6.0, help="how long one lasts (about %(default)s)")
    parser.add_argument(
        "--seed", type=int, default=random.randrange(_SEEDS), metavar="S", help="of faults and commands"
    )
    parser.add_argument("--reads", choices=("confirmed", "lease"), default="confirmed", help="(%(default)s)")
    parser.add_argument("--directory", type=Path, metavar="DIR", help="keep volumes and logs there")
    parser.add_argument(
        "--witness", choices=[kind.value for kind in WitnessKind], default=WitnessKind.ETCD, help="(%(default)s)"
    )
    options = parser.parse_args()
    if options.witness == WitnessKind.ETCD and installed_etcd() is None:
        parser.exit(2, f"scripts/stretched: {ETCD_MISSING}\n")
    print(f"seed {options.seed}")
    if options.directory is not None:
        options.directory.mkdir(parents=True)
        return asyncio.run(_run(options, options.directory))
    with tempfile.TemporaryDirectory(prefix="pairvol-stretched-") as directory:
        return asyncio.run(_run(options, Path(directory)))


if __name__ == "__main__":
    sys.exit(main())
