"""The failover drill (``scripts/demo``) in its short forms: each failure, a few races, and each way to stop it."""

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import aiohttp
import pytest

from scripts.failover_drill.scenario import Failure
from target.harness.processes import ROOT
from target.harness.waiting import wait_until
from tests.support.array_command import run

DEADLINE = 180.0
FIGURES = [*(f"Figure {number}" for number in range(7, 14)), "Start", "Failure", "Checks"]


def drill(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "scripts.failover_drill", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=DEADLINE, check=False)


@pytest.mark.slow
@pytest.mark.parametrize("failure", Failure)
def test_every_failure_ends_as_expected(failure: Failure, tmp_path: Path) -> None:
    transcript_path = tmp_path / "transcript.json"
    result = drill("--fail", failure, "--quorum-only", "--json", str(transcript_path))
    assert result.returncode == 0, result.stdout + result.stderr
    assert "\x1b" not in result.stdout, "no colours unless the output is a terminal"
    headings = [line.split("  ")[0].strip() for line in result.stdout.splitlines()]
    assert [heading for heading in FIGURES if heading not in headings] == []
    transcript = json.loads(transcript_path.read_text())
    assert transcript["passed"]
    assert len(transcript["checks"]) >= 14


def assert_site_was_lost(result: subprocess.CompletedProcess[str], transcript_path: Path) -> None:
    assert result.returncode == 0, result.stdout + result.stderr
    *_, before, lost, back = json.loads(transcript_path.read_text())["figures"]
    assert [figure["figure"] for figure in (before, lost, back)] == ["Stretched", "Site lost", "Site back"]
    replicas = [figure["data"]["data0"] for figure in (before, lost, back)]
    assert [both["B"]["role"] for both in replicas] == ["S-VOL", "P-VOL", "P-VOL"]
    assert replicas[1]["A"] is None and replicas[2]["A"]["state"] == "PAIR"
    resumed = re.search(r"^ +host-b +writes resumed after (\d+\.\d) s$", result.stdout, re.MULTILINE)
    assert resumed and 1 <= float(resumed[1]) < 8, result.stdout


def test_demo_includes_the_site_loss_without_other_programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Programs that happen to be installed must not be used: these two would fail."""
    for name in ("etcd", "mosquitto"):
        (tmp_path / name).write_text("#!/bin/sh\nexit 1\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    transcript_path = tmp_path / "transcript.json"
    assert_site_was_lost(drill("--json", str(transcript_path)), transcript_path)


@pytest.mark.slow
def test_demo_runs_with_etcd_and_mosquitto(tmp_path: Path, require_tool: Callable[[str], str]) -> None:
    require_tool("etcd")
    require_tool("mosquitto")
    transcript_path, directory = tmp_path / "transcript.json", tmp_path / "drill"
    options = "--witness=etcd", "--broker=mosquitto", "--fail=heartbeat", f"--directory={directory}"
    assert_site_was_lost(drill(*options, f"--json={transcript_path}"), transcript_path)
    assert "etcd" in (directory / "stretched" / "witness.log").read_text()
    assert "mosquitto" in (directory / "broker.log").read_text()


@contextmanager
def background_demo(*arguments: str, output: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Start the demo as ``nohup scripts/demo &`` does in a script: with SIGINT and SIGHUP ignored."""
    command = ["sh", "-c", 'trap "" INT HUP; exec "$@"', "sh", sys.executable, "-m", "scripts.failover_drill"]
    with (
        output.open("wb") as file,
        subprocess.Popen([*command, *arguments], cwd=ROOT, stdout=file, stderr=file) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


async def printed(text: str, output: Path) -> str:
    """Wait for ``text`` in the output, and return what follows it."""
    await wait_until(lambda: text in output.read_text(), within=DEADLINE, what=text)
    return output.read_text().partition(text)[2]


async def fetch(url: str) -> str:
    async with aiohttp.ClientSession(raise_for_status=True) as client, client.get(url) as response:
        return await response.text()


@pytest.mark.slow
async def test_watch_waits_for_the_browser_and_keeps_one_url_until_ctrl_c(tmp_path: Path) -> None:
    output = tmp_path / "output"
    with background_demo("--watch", "0", output=output) as process:
        url = (await printed("Waiting for a browser: open ", output)).split()[0]
        process.send_signal(signal.SIGHUP)  # ignored under nohup
        before = json.loads(await fetch(f"{url}status.json"))
        assert {pair["state"] for pair in before["pairs"]} == {"SMPL"} and "Figure 7" not in output.read_text()
        assert "<title>pairvol</title>" in await fetch(url)
        await printed(f"The web UI stays at {url}", output)
        after = json.loads(await fetch(f"{url}status.json"))
        process.send_signal(signal.SIGINT)
        assert process.wait(DEADLINE) == 0, output.read_text()
    text = output.read_text()
    assert "Site lost" in text and "all 21 checks passed" in text
    assert [(pair["pair"], pair["state"]) for pair in after["pairs"]] == [("data0", "PAIR")]
    for status in (before, after):
        assert set(re.findall(r"array (\d+)", text)) == {status["array"]["serial"], status["other"]["array"]["serial"]}
    sessions = [*before["array"]["sessions"], *before["other"]["array"]["sessions"]]
    assert set(re.findall(r"host-\w+", text)) <= {session["initiator"].partition(":")[2] for session in sessions}


@pytest.mark.slow
def test_a_few_races_have_one_winner_each(tmp_path: Path) -> None:
    transcript_path = tmp_path / "transcript.json"
    result = drill("--races", "5", "--seed", "1", "--json", str(transcript_path))
    assert result.returncode == 0, result.stdout + result.stderr
    races = json.loads(transcript_path.read_text())["races"]
    assert races["races"] == sum(races["won"].values()) == races["refused"] == 5
    assert races["both"] == races["nobody"] == races["timed out"] == 0


@pytest.mark.slow
def test_without_shims_both_hosts_win_and_the_drill_fails(tmp_path: Path) -> None:
    """¶16-¶17: each array grants RESERVE on its own replica. This shows that the drill's check can fail."""
    result = drill("--without-shims", "--directory", str(tmp_path / "drill"))
    assert result.returncode == 1
    assert "FAILED  start: exactly one host won" in result.stdout
    assert "host-a and host-b got GOOD" in result.stdout


@pytest.mark.slow
def test_script_runs_the_demo_without_apt(tmp_path: Path) -> None:
    """Uses the environment that scripts/test created, so that the script has nothing to install."""
    (tmp_path / "apt-get").write_text(f"#!/bin/sh\ntouch {tmp_path}/apt-was-run\n")
    (tmp_path / "apt-get").chmod(0o755)
    environment = {**os.environ, "PAIRVOL_VENV": sys.prefix, "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    command = [str(ROOT / "scripts" / "demo"), "--races", "1"]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=DEADLINE, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert not (tmp_path / "apt-was-run").exists()


def children_of(pid: int) -> set[int]:
    """Return the pids of all descendants of ``pid``, from /proc."""
    parents: dict[int, int] = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal():
            try:
                parents[int(entry.name)] = int((entry / "stat").read_text().rsplit(")", 1)[1].split()[1])
            except (FileNotFoundError, ProcessLookupError):
                continue
    found = {child for child, parent in parents.items() if parent == pid}
    return found.union(*(children_of(child) for child in found))


def is_alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
async def test_no_child_process_survives_a_signal_to_the_demo(number: signal.Signals, tmp_path: Path) -> None:
    output = tmp_path / "output"
    with background_demo("--races", "100000", "--directory", str(tmp_path / "drill"), output=output) as conductor:
        # broker, two arrays, two shims, two nodes
        await wait_until(lambda: len(children_of(conductor.pid)) == 7, within=DEADLINE, what="seven children")
        children = children_of(conductor.pid)
        conductor.send_signal(number)
        conductor.wait(DEADLINE)
    errors = output.read_text()
    assert conductor.returncode == (-signal.SIGKILL if number == signal.SIGKILL else 130)
    await wait_until(lambda: not any(map(is_alive, children)), within=DEADLINE, what="all children are gone")
    if number != signal.SIGKILL:
        assert "interrupted" in errors
        assert "Traceback" not in errors


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--fail", "everything"], "invalid choice: 'everything' (choose from "),
        (["--broker", "none"], "invalid choice: 'none' (choose from "),
        (["--races", "0"], "a whole number from 1 to 100000"),
        (["--races", "many"], "a whole number from 1 to 100000"),
        (["--races", "9" * 5000], "a whole number from 1 to 100000"),
        (["--races", "5", "--fail", "heartbeat"], "argument --fail: not allowed with argument --races"),
        (["--first", "c"], "invalid choice"),
        (["--watch", "nan"], "a number from 0 to 30"),
    ],
)
def test_invalid_arguments_are_rejected(arguments: list[str], message: str) -> None:
    result = run(*arguments, command=(), module="scripts.failover_drill")
    assert result.returncode == 2
    assert message in result.stderr
    assert "Traceback" not in result.stderr
    assert "<" not in result.stderr, "no Python repr in the message"


def test_a_directory_in_use_is_refused(tmp_path: Path) -> None:
    result = run("--directory", str(tmp_path), command=(), module="scripts.failover_drill")
    assert result.returncode == 2
    assert f"--directory {tmp_path}" in result.stderr


@pytest.mark.parametrize("name", ["nowhere/transcript.json", "."])
def test_unwritable_transcript_is_reported_before_the_drill_starts(name: str, tmp_path: Path) -> None:
    result = run(
        "--json",
        str(tmp_path / name),
        "--directory",
        str(tmp_path / "drill"),
        command=(),
        module="scripts.failover_drill",
    )
    assert (result.returncode, result.stdout) == (2, "")
    assert result.stderr.startswith(f"scripts/demo: --json {tmp_path / name}: ") and result.stderr.count("\n") == 1
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_the_transcript_may_go_to_standard_output() -> None:
    result = drill("--races", "1", "--json", "-")
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout)["races"]["races"] == 1
    assert "checks passed" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("last", ["pairvol demo", "Figure 7"])
async def test_closed_output_pipe_ends_the_drill_quietly(last: str, tmp_path: Path) -> None:
    """As in ``scripts/demo

    head``, the pipe closes at startup or mid-run. No process or file may remain.
    """
    command = [sys.executable, "-m", "scripts.failover_drill", "--races", "100000"]
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    with subprocess.Popen(
        command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as conductor:
        try:
            assert conductor.stdout is not None and conductor.stderr is not None
            assert any(line.startswith(last) for line in conductor.stdout)
            children = children_of(conductor.pid)
            conductor.stdout.close()
            conductor.wait(DEADLINE)
            errors = conductor.stderr.read()
        finally:
            conductor.kill()
    assert (conductor.returncode, errors) == (141, "")
    assert list(tmp_path.iterdir()) == []
    await wait_until(lambda: not any(map(is_alive, children)), within=DEADLINE, what="all children are gone")
