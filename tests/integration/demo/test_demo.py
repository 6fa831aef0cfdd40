"""``pairvol demo`` as a visitor runs it, and each way to stop it. Its full output is in ``transcripts/``."""

import os
import pty
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import aiohttp
import pytest

from pairvol.testing import Device
from target.cli.main import main
from target.testing.harness.waiting import wait_until

pytestmark = pytest.mark.sample("none")

PAIRVOL = str(Path(sys.executable).with_name("pairvol"))
DEADLINE_SECONDS = 300.0
MAX_EVENT_LINES = 40
TWO_SCREENS = 60


class Demo:
    """A running demo. ``output`` has the lines of standard output that were read so far."""

    def __init__(self, process: subprocess.Popen[str], directory: Path) -> None:
        self.process = process
        self.output = ""
        self._directory = directory

    def read_until(self, text: str) -> str:
        """Return the next line that has ``text``."""
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.output += line
            if text in line:
                return line
        pytest.fail(f"the demo ended without {text!r}:\n{self.output}{self.process.communicate()[1]}")

    def find_processes(self) -> dict[int, bytes]:
        """Return the command lines of the demo and its children, by process ID."""
        found = {}
        for entry in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if f"TMPDIR={self._directory}\0".encode() in (entry / "environ").read_bytes():
                    found[int(entry.name)] = (entry / "cmdline").read_bytes()
        return found

    def assert_clean_exit(self, status: int) -> None:
        _, errors = self.process.communicate(timeout=DEADLINE_SECONDS)
        assert (self.process.returncode, errors) == (status, "")
        assert list(self._directory.iterdir()) == []
        assert self.find_processes() == {}


@contextmanager
def start_demo(directory: Path, *arguments: str, stdin: int = subprocess.DEVNULL) -> Iterator[Demo]:
    """Start the demo without a PATH, and with SIGINT and SIGHUP ignored, as ``nohup pairvol demo &`` does."""
    command = ["/bin/sh", "-c", 'trap "" INT HUP; exec "$@"', "sh", PAIRVOL, "demo", *arguments]
    environment = {**os.environ, "TMPDIR": str(directory), "PATH": str(directory)}
    with subprocess.Popen(
        command, cwd=directory, env=environment, stdin=stdin, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            yield Demo(process, directory)
        finally:
            process.kill()


def run_printed(line: str) -> str:
    return subprocess.check_output(shlex.split(line), cwd="/", text=True, timeout=DEADLINE_SECONDS)


def open_printed(line: str) -> Device:
    *_, initiator_name, url = shlex.split(line)
    return Device(url, initiator_name, retry_unit_attention=True)


def test_demo_fits_two_screens_and_keeps_usable_sites(tmp_path: Path) -> None:
    with start_demo(tmp_path, "--keep") as demo:
        demo.read_until("A cluster on a quorum disk")
        demo.process.send_signal(signal.SIGHUP)
        demo.read_until("writes resumed")
        demo.read_until("checks passed")
        lines = demo.output.splitlines()
        assert len(lines) <= TWO_SCREENS and max(map(len, lines)) <= 120
        assert not re.search(r"P-VOL|PSUS|PAIR|Figure|epoch|\x1b", demo.output)

        status = run_printed(demo.read_until(" status"))
        final_states = dict(re.findall(r"^ +(quorum|data) +(.+), primary", demo.output, re.MULTILINE))
        assert len(final_states) == 2
        for volume, state in final_states.items():
            assert re.search(rf"^{volume} .* {state}", status, re.MULTILINE), status
        events_command = demo.read_until(" events")
        events = run_printed(events_command)
        assert len(events.splitlines()) <= MAX_EVENT_LINES and "automatic takeover" in events, events
        assert re.search(r"RESERVE of quorum by \S+: refused: \w+-host owns the quorum disk", events), events
        assert "has sent no command" not in events, "the standby that takes over was ready"
        assert re.search(r"volume data: WRITE_10 by \w+-host: refused: that host is fenced", events), events
        all_events = run_printed(f"{events_command.strip()} -v")
        assert not re.search(r"resync.*refused", all_events), all_events
        assert "--script" in run_printed(demo.read_until(" host add "))
        assert "all hosts can write" in run_printed(demo.read_until(" pair unfence "))
        with open_printed(demo.read_until("iscsi://")) as berlin, open_printed(demo.read_until("iscsi://")) as paris:
            assert berlin.send("RESERVE(6)").is_good
            assert not paris.send("RESERVE(6)").is_good

        demo.read_until("Ctrl-C")
        demo.process.send_signal(signal.SIGINT)
        demo.assert_clean_exit(0)


async def test_watch_serves_the_web_ui_and_prints_urls_for_libiscsi(
    tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    require_tool("iscsi-inq")
    keyboard, terminal = pty.openpty()
    with open(keyboard, "wb", 0) as keys, start_demo(tmp_path, "--watch", stdin=terminal) as demo:
        os.close(terminal)
        (url,) = re.findall(r"http://\S+/", demo.read_until("press Enter"))
        async with aiohttp.ClientSession() as client, client.get(url) as response:
            assert "<title>pairvol</title>" in await response.text()
        keys.write(b"\n")

        demo.read_until("writes resumed")
        async with aiohttp.ClientSession() as client, client.get(url) as response:
            assert response.ok, "the web UI is that of the surviving site"

        assert "PAIRVOL" in run_printed(demo.read_until("iscsi-inq"))
        demo.read_until("Ctrl-C")
        demo.process.terminate()
        demo.assert_clean_exit(0)


@pytest.mark.slow
def test_without_shims_both_hosts_win(tmp_path: Path) -> None:
    """¶16-17: each array grants RESERVE on its own replica. This also shows that a check of the demo can fail."""
    with start_demo(tmp_path, "--without-shims") as demo:
        assert "both hosts won" in demo.read_until("FAILED")
        assert demo.output.count("RESERVE: GOOD") == 2
        demo.assert_clean_exit(1)


@pytest.mark.slow
@pytest.mark.parametrize("last", ["pairvol join", "pairvol shim", "heartbeat is cut"])
def test_ctrl_c_leaves_no_process_or_file(last: str, tmp_path: Path) -> None:
    with start_demo(tmp_path) as demo:
        demo.read_until(last)
        demo.process.send_signal(signal.SIGINT)
        demo.assert_clean_exit(130)


@pytest.mark.slow
def test_closed_output_pipe_ends_the_demo_quietly(tmp_path: Path) -> None:
    with start_demo(tmp_path) as demo:
        demo.read_until("pairvol join")
        assert demo.process.stdout is not None
        demo.process.stdout.close()
        demo.assert_clean_exit(141)


@pytest.mark.slow
async def test_children_do_not_survive_a_killed_demo(tmp_path: Path) -> None:
    with start_demo(tmp_path) as demo:
        demo.read_until("A cluster on a quorum disk")
        assert len(demo.find_processes()) == 6  # the demo, the witness, two arrays and two shims
    await wait_until(lambda: not demo.find_processes())


@pytest.mark.slow
def test_unexpected_failure_is_one_line_and_keeps_the_logs(tmp_path: Path) -> None:
    with start_demo(tmp_path) as demo:
        demo.read_until("pairvol volume add")
        for pid, command in demo.find_processes().items():
            if b"\0serve\0" in command:
                os.kill(pid, signal.SIGKILL)
        _, errors = demo.process.communicate(timeout=DEADLINE_SECONDS)
    (log,) = tmp_path.glob("*/berlin.log")
    assert demo.process.returncode == 1
    assert errors.endswith(f"the logs are in {log.parent}\n") and errors.count("\n") == 1


@pytest.mark.parametrize(
    ("arguments", "fix"),
    [("--first rome", "berlin"), ("--without-shims --keep", "omit --keep")],
)
def test_invalid_arguments_get_one_line(arguments: str, fix: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["demo", *arguments.split()]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert fix in line
