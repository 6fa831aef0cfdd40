"""``scripts/verify fuzz``: the command line of the fuzzing campaign."""

import argparse
import asyncio
import contextlib
import logging
import math
import os
import random
import signal
import sys
import tempfile
from pathlib import Path

from storage_model.errors import PairvolError
from tests.campaigns.fuzz.campaign import Campaign
from tests.campaigns.fuzz.episodes import EPISODES

_FAILED = 1
_USAGE = 2
_INTERRUPTED = 130
_SEEDS = 1 << 32


def _arguments() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="scripts/verify fuzz",
        description="Fuzzes a live array, with volumes of every kind, over real sockets: corrupt PDU streams, login "
        "and text requests, CDBs and parameter lists. A well-behaved initiator continuously verifies its own I/O, "
        "and the array's memory, file descriptors and log are monitored.",
        epilog="exit status: 0 no findings, 1 findings, 2 invalid arguments, 130 interrupted",
    )
    parser.add_argument("--minutes", type=float, default=1.0, help="duration (default: 1)")
    parser.add_argument("--episodes", type=int, default=math.inf, metavar="N", help="end earlier, after N episodes")
    parser.add_argument("--seed", type=int, help="random seed (default: generated and printed)")
    parser.add_argument(
        "--connections", type=int, default=6, metavar="N", help="concurrent fuzzing initiators (default: 6)"
    )
    parser.add_argument(
        "--progress", type=float, default=30.0, metavar="SECONDS", help="interval of progress lines (default: 30)"
    )
    parser.add_argument(
        "--replay",
        metavar="KIND:WORKER:NUMBER",
        help="run only the episode that a finding names; needs the same --seed",
    )
    return parser


async def _run(options: argparse.Namespace, seed: int, directory: Path) -> int:
    campaign = Campaign(seed, options.connections, directory, options.progress, options.episodes)
    interrupted = False

    def interrupt() -> None:
        nonlocal interrupted
        interrupted = True
        campaign.stop()

    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, interrupt)
    await campaign.run(options.minutes, options.replay)
    print(campaign.summary(), flush=True)
    if campaign.findings:
        print(f"to reproduce: scripts/verify fuzz --minutes {options.minutes:g} --seed {seed}", flush=True)
        return _FAILED
    return _INTERRUPTED if interrupted else 0


def _check(options: argparse.Namespace) -> str:
    if options.minutes <= 0 or not 1 <= options.connections <= 64:
        return "--minutes must be above 0, --connections 1 to 64"
    if options.replay is not None:
        kind, *numbers = options.replay.split(":")
        if kind not in EPISODES or len(numbers) != 2 or not all(number.isdecimal() for number in numbers):
            return f"--replay {options.replay}: not KIND:WORKER:NUMBER with a kind of {', '.join(EPISODES)}"
    return ""


def main() -> int:
    options = _arguments().parse_args()
    problem = _check(options)
    if problem:
        print(f"scripts/verify fuzz: {problem}", file=sys.stderr)
        return _USAGE
    seed = random.SystemRandom().randrange(_SEEDS) if options.seed is None else options.seed
    logging.getLogger("asyncio").setLevel(logging.ERROR)  # asyncio warns about writes after a reset
    print(f"seed {seed}", flush=True)
    try:
        # Use tmpfs if possible, so that disk speed does not limit the campaign.
        parent = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
        with tempfile.TemporaryDirectory(prefix="pairvol-fuzz-", dir=parent) as directory:
            return asyncio.run(_run(options, seed, Path(directory)))
    except PairvolError as error:
        print(f"scripts/verify fuzz: {error}", file=sys.stderr)
        return _FAILED
    except KeyboardInterrupt:
        return _INTERRUPTED
    finally:
        with contextlib.suppress(OSError):
            sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
