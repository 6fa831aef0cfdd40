"""The command line of ``scripts/demo``."""

import argparse
import asyncio
import os
import random
import shutil
import signal
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import TextIO

from scripts.failover_drill.drill import Drill, Options
from scripts.failover_drill.report import OutputClosed, Timeline
from scripts.failover_drill.scenario import Failure, Site
from scripts.harness.broker import BrokerKind, installed_mosquitto
from scripts.harness.witness import ETCD_MISSING, WitnessKind, installed_etcd
from storage_model.errors import PairvolError

_FAILED, _USAGE, _INTERRUPTED = 1, 2, 130
_OUTPUT_CLOSED = 141  # the shell's status for a command that SIGPIPE killed
_SEEDS = 1 << 32
_RACES_MAX = 100_000
_PAUSE_SECONDS = 5.0
_MAX_PAUSE_SECONDS = 30
_STDOUT = Path("-")


def _arguments() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="scripts/demo",
        description="Two-site failover on this machine. Part 1: two cluster hosts race for a quorum disk, before and "
        "after a failure. Part 2: hosts at both sites write to one active/active volume, and a site is lost.",
        epilog="exit status: 0 all checks passed, 1 a check failed or a process did not start, 2 invalid arguments, "
        "130 interrupted, 141 output pipe closed",
    )
    parser.add_argument(
        "--watch",
        metavar="SECONDS",
        nargs="?",
        const=_PAUSE_SECONDS,
        type=_seconds,
        help="serve the web UI, wait until a browser opens it, pause after each step (default: %(const)g seconds), "
        "and keep the arrays running at the end until Ctrl-C",
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--fail",
        metavar="WHAT",
        choices=[failure.value for failure in Failure],
        help=f"the failure in part 1: {', '.join(Failure)} (default: {Failure.HEARTBEAT})",
    )
    mode.add_argument("--races", metavar="N", type=_count, help="only repeat the RESERVE race N times, with jitter")
    parser.add_argument("--quorum-only", action="store_true", help="stop after part 1")
    parser.add_argument(
        "--without-shims",
        action="store_true",
        help="only run the first race, with the hosts connected directly to the arrays: both win, and the demo fails",
    )
    parser.add_argument("--seed", type=int, help="seed for the jitter (default: random, and printed)")
    parser.add_argument("--first", choices=["a", "b"], help="give this site's host a head start in every race")
    for option, default, role in (
        ("--broker", BrokerKind.EMBEDDED, "MQTT broker"),
        ("--witness", WitnessKind.BUILT_IN, "witness"),
    ):
        choices = [kind.value for kind in type(default)]
        parser.add_argument(option, choices=choices, default=default.value, help=f"the {role} (default: %(default)s)")
    parser.add_argument(
        "--json",
        metavar="FILE",
        type=Path,
        help="write the transcript to FILE; with -, write it to standard output and the timeline to standard error",
    )
    parser.add_argument("--directory", metavar="DIR", type=Path, help="keep volumes and logs in this new directory")
    parser.add_argument("--colour", choices=["auto", "always", "never"], default="auto")
    return parser


def _seconds(text: str) -> float:
    with suppress(ValueError):
        if 0 <= float(text) <= _MAX_PAUSE_SECONDS:
            return float(text)
    raise argparse.ArgumentTypeError(f"expected a number from 0 to {_MAX_PAUSE_SECONDS}")


def _count(text: str) -> int:
    # Check the length first, because int() raises an error for thousands of digits.
    count = int(text) if text.isdecimal() and len(text) <= len(str(_RACES_MAX)) else 0
    if not 1 <= count <= _RACES_MAX:
        raise argparse.ArgumentTypeError(f"expected a whole number from 1 to {_RACES_MAX}")
    return count


async def _run(drill: Drill) -> bool:
    running = asyncio.current_task()
    assert running is not None
    # asyncio.run() cancels this task at SIGINT; do the same for the others, except for SIGHUP under nohup.
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, running.cancel)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, running.cancel)
    return await drill.run()


def _discard(stream: TextIO) -> None:
    """Redirect a stream with a broken pipe to /dev/null, so that the flush at exit does not print an error."""
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, stream.fileno())
    os.close(null)


def _run_demo(arguments: argparse.Namespace, options: Options, directory: Path) -> int:
    stream = sys.stderr if arguments.json == _STDOUT else sys.stdout
    colour = arguments.colour == "always" or (arguments.colour == "auto" and stream.isatty())
    timeline = Timeline(stream, colour, arguments.watch or 0.0)
    opening: dict[str, object] = {"seed": options.seed}
    if options.races:
        opening["series"] = f"{options.races} start races"
    else:
        opening["failure"] = f"{options.failure}: {options.failure.description}"
    drill = Drill(options, directory, timeline)
    status = _FAILED
    try:
        timeline.opening(**opening)
        status = 0 if asyncio.run(_run(drill)) else _FAILED
    except OutputClosed:
        _discard(stream)
        status = _OUTPUT_CLOSED
    except (KeyboardInterrupt, asyncio.CancelledError):
        print("scripts/demo: interrupted", file=sys.stderr)
        status = _INTERRUPTED
    except PairvolError as error:
        print(f"scripts/demo: {error}", file=sys.stderr)
    written = 0 if arguments.json is None else _write_transcript(arguments.json, timeline, drill)
    return status or written


def _write_transcript(path: Path, timeline: Timeline, drill: Drill) -> int:
    """Write the JSON transcript to a file or to standard output. Return an exit status, 0 on success."""
    try:
        if path == _STDOUT:
            print(timeline.json_text(drill.events()), end="", flush=True)
        else:
            timeline.write_json(path, drill.events())
    except BrokenPipeError:
        if path == _STDOUT:
            _discard(sys.stdout)
        return _OUTPUT_CLOSED
    except OSError as error:
        print(f"scripts/demo: --json {path}: {error.strerror}", file=sys.stderr)
        return _USAGE
    return 0


def _check_writable(path: Path) -> None:
    """Raise OSError before the demo starts if ``path`` is not writable.

    Leaves no file behind. A FIFO is not opened, because its reader would see end of file.
    """
    if path.is_dir() or path.is_file():
        path.open("ab").close()
    elif not path.exists():
        path = path.resolve()  # so that a dangling symlink is not deleted below
        path.open("xb").close()
        path.unlink()


def _make_directory(requested: Path | None) -> Path:
    """Create the directory ``kept``, or a temporary one if it is None. Raises OSError."""
    if requested is None:
        return Path(tempfile.mkdtemp(prefix="pairvol-drill-"))
    requested.mkdir(parents=True)
    return requested.resolve()


def _options(arguments: argparse.Namespace) -> Options:
    return Options(
        failure=Failure(arguments.fail or Failure.HEARTBEAT),
        races=arguments.races or 0,
        seed=random.randrange(_SEEDS) if arguments.seed is None else arguments.seed,
        first=Site(arguments.first.upper()) if arguments.first else None,
        broker=BrokerKind(arguments.broker),
        witness=WitnessKind(arguments.witness),
        shims=not arguments.without_shims,
        site_loss=not (arguments.quorum_only or arguments.races or arguments.without_shims),
        watch=arguments.watch is not None,
    )


def main() -> int:
    """Run the demo and return its exit status, which --help explains."""
    # A shell starts background jobs with SIGINT ignored, and child processes would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    arguments = _arguments().parse_args()
    if arguments.broker == BrokerKind.MOSQUITTO and installed_mosquitto() is None:
        print("scripts/demo: --broker mosquitto: mosquitto is not installed; omit this option", file=sys.stderr)
        return _USAGE
    if arguments.witness == WitnessKind.ETCD and installed_etcd() is None:
        print(f"scripts/demo: {ETCD_MISSING}", file=sys.stderr)
        return _USAGE
    requested: Path | None = arguments.directory
    try:
        directory = _make_directory(requested)
    except OSError as error:
        print(f"scripts/demo: --directory {requested}: {error.strerror}", file=sys.stderr)
        return _USAGE
    try:
        if arguments.json not in (None, _STDOUT):
            _check_writable(arguments.json)  # the file may be inside the new directory
    except OSError as error:
        directory.rmdir()
        print(f"scripts/demo: --json {arguments.json}: {error.strerror}", file=sys.stderr)
        return _USAGE
    status = _run_demo(arguments, _options(arguments), directory)
    if requested is None and status in (0, _INTERRUPTED, _OUTPUT_CLOSED):
        shutil.rmtree(directory, ignore_errors=True)
    elif status not in (0, _OUTPUT_CLOSED):
        print(f"scripts/demo: volumes and logs are in {directory}", file=sys.stderr)
    return status


if __name__ == "__main__":
    sys.exit(main())
