"""The command line of the three levels. The first argument is the name of the script that has started this module."""

import argparse
import asyncio
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.levels import stages
from tests.levels.runner import Runner, Stage, format_minutes


@dataclass(frozen=True)
class Level:
    """A level of testing. Its time limit only ends a hung run, and is far above its usual duration."""

    description: str
    stages: Sequence[Stage]
    limit_minutes: float
    needs_root: bool


LEVELS = {
    "scripts/test": Level("Run the linters and the quick tests.", stages.TEST, 60, needs_root=False),
    ".ci/run": Level("Check a change. Needs root, and installs Debian packages.", stages.CI, 85, needs_root=True),
    "scripts/check-release": Level(
        "Check a release. Needs root, and installs Debian packages.", stages.RELEASE, 290, needs_root=True
    ),
}


def _select_stages(script: str, level: Level, arguments: Sequence[str]) -> list[str]:
    """Return the names of the stages to run. Exits after --help or a usage error."""
    names = [stage.name for stage in level.stages]
    listing = "\n".join(f"  {stage.name:10} {stage.command}" for stage in level.stages)
    parser = argparse.ArgumentParser(
        prog=script,
        description=f"{level.description} See tests/README.md.",
        epilog=f"stages:\n{listing}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("stages", nargs="*", metavar="STAGE", default=names, help="run only these stages")
    selected = parser.parse_args(arguments).stages

    for name in selected:
        if name not in names:
            parser.error(f"unknown stage '{name}'; choose from {', '.join(names)}")
    if level.needs_root and os.geteuid() != 0:
        parser.error(f"this level needs root; run: sudo {script}")
    return selected


async def _run(runner: Runner, limit_minutes: float) -> str | None:
    """Run the stages until they end, a signal arrives or the time is up. Return the cause of a failure."""
    run = asyncio.create_task(runner.run())
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
            asyncio.get_running_loop().add_signal_handler(number, run.cancel)

    try:
        await asyncio.wait_for(run, 60 * limit_minutes)
    except TimeoutError:
        return f"not finished within {limit_minutes:g} minutes"
    except asyncio.CancelledError:
        return "interrupted"
    return ", ".join(runner.failed) or None


def run_level(script: str, level: Level, arguments: Sequence[str]) -> int:
    """Run a level, and return the exit status. Its logs and temporary files are kept only after a failure."""
    selected = _select_stages(script, level, arguments)
    directory = Path(tempfile.mkdtemp(prefix="pv"))  # short, because tests create sockets below it
    directory.chmod(0o711)

    runner = Runner(level.stages, selected, directory)
    failure = asyncio.run(_run(runner, level.limit_minutes))
    runner.print_report()

    command = " ".join([script, *arguments])
    duration = f"{format_minutes(runner.elapsed_seconds)} min"
    if failure:
        print(f"{command}: FAILED after {duration}: {failure} (the logs are in {directory})")
        return 1

    shutil.rmtree(directory, ignore_errors=True)
    print(f"{command}: passed in {duration}")
    return 0


if __name__ == "__main__":
    sys.exit(run_level(sys.argv[1], LEVELS[sys.argv[1]], sys.argv[2:]))
