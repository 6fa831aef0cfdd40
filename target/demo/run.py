"""One run of ``pairvol demo``, from its temporary directory to its exit status. [IO]

``setup`` starts two arrays, two shims and a witness as child processes. The two hosts are simulated in this process,
each with its own iSCSI sessions. ``quorum_disk`` has the steps, and reads like their output.
"""

import asyncio
import shutil
import signal
import sys
import tempfile
from contextlib import AsyncExitStack, ExitStack, suppress
from pathlib import Path

from aiomqtt import MqttError

from storage_model.errors import PairvolError
from target.demo.instructions import print_instructions
from target.demo.options import Options
from target.demo.quorum_disk import QuorumDiskScenario
from target.demo.setup import DemoOperator
from target.demo.transcript import CheckFailed, Transcript
from target.management.pair_control.exit_codes import INTERRUPTED, OK

_FAILED = 1
_WATCH_PAUSE_SECONDS = 3.0
_LEGEND = """\
The figures are those of patent application JP2003-76592A. P-VOL is the primary replica, and S-VOL the secondary.
PAIR is in sync, PSUS is armed (open for a race), and PSUE is suspended by a fault."""


def run_demo(options: Options) -> int:
    """Run the demo and return its exit status. Its files are deleted, unless it fails unexpectedly."""
    directory = Path(tempfile.mkdtemp(prefix="pairvol-demo-")).absolute()
    with ExitStack() as removal:
        removal.callback(shutil.rmtree, directory, ignore_errors=True)

        try:
            asyncio.run(_run(options, directory))
        except asyncio.CancelledError:
            return INTERRUPTED
        except (PairvolError, MqttError, TimeoutError) as error:
            is_expected = isinstance(error, CheckFailed) and not options.has_shims
            if is_expected:
                print("\nEach array granted the RESERVE on its own replica. This is the problem that the shims solve.")
            else:
                removal.pop_all()  # keeps the logs
                problem = " ".join(str(error).split()) or "a command timed out"
                print(f"pairvol: demo: {problem}; the logs are in {directory}", file=sys.stderr)
            return _FAILED
    return OK


async def _run(options: Options, directory: Path) -> None:
    """Set up the sites and run the scenario. With ``--keep``, the sites then stay up until a signal."""
    _cancel_at_signals()
    pause_seconds = _WATCH_PAUSE_SECONDS if options.is_watched else 0.0
    transcript = Transcript(is_verbose=options.is_verbose, pause_seconds=pause_seconds)
    transcript.print("Two sites, berlin and paris, on this machine. Each has a storage array and a simulated host.")
    if options.is_verbose:
        transcript.print(*_LEGEND.splitlines())

    async with AsyncExitStack() as processes:
        sites = await DemoOperator(options, directory, transcript, processes).run()
        if options.is_watched:
            survivor = next(site for site in sites.both if site.name != options.first_site)
            transcript.print("", f"Open the web UI of {survivor.name}, {survivor.web_ui}, and then press Enter.")
            await _wait_for_enter()

        async with AsyncExitStack() as sessions:
            await QuorumDiskScenario(sites, options, sessions).run()
        transcript.summarize()

        if options.should_keep:
            print_instructions(sites, has_quorum_disk=options.has_shims)
            with suppress(asyncio.CancelledError):  # Ctrl-C is the normal end
                await asyncio.Future()


def _cancel_at_signals() -> None:
    """Cancel the current task at the first signal. Later signals do not interrupt the cleanup."""
    task = asyncio.current_task()
    assert task is not None
    numbers = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # nohup ignores it
        numbers.append(signal.SIGHUP)
    for number in numbers:
        asyncio.get_running_loop().add_signal_handler(number, lambda: task.cancelling() or task.cancel())


async def _wait_for_enter() -> None:
    """Wait for a line from the terminal, if there is one."""
    if not sys.stdin.isatty():
        return

    loop = asyncio.get_running_loop()
    has_line = asyncio.Event()
    loop.add_reader(sys.stdin, has_line.set)
    try:
        await has_line.wait()
    finally:
        loop.remove_reader(sys.stdin)
    sys.stdin.readline()
