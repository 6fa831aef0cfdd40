"""``pairvol host set --script | sh`` fails whenever pairvol does."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from storage_model.process.locations import ADMIN_SOCKET
from target.cli.arguments import is_for_shell
from target.cli.main import main
from target.testing.harness.processes import ROOT

pytestmark = pytest.mark.sample("none")


def run_sh(script: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["/bin/sh"], input=script, capture_output=True, text=True, timeout=30)


@pytest.mark.parametrize(
    "line",
    [
        "host set node1 --script",
        "host set node1 --script --json",
        "host set node1 --script --dry-run",
        "host set --script",
        "host set node1 --volume --script",
        "host set node1 --script --naer berlin",
        "host set node1 --scirpt",
        "hots set node1 --script",
        "--script host set node1",
        "host list --script",
    ],
)
def test_shell_fails_silently_after_an_error(line: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["-a", str(tmp_path), *line.split()]) in (2, 3)
    output, error = capsys.readouterr()
    assert error.startswith("pairvol: ")
    for script in (output, f"{output}exit 1\n"):  # the latter is from (pairvol ... || echo exit 1)
        shell = run_sh(script)
        assert (shell.returncode, shell.stdout, shell.stderr) == (1, "", "")


def test_shell_fails_if_pairvol_is_killed_while_it_waits_for_the_array(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as silent_array:
        silent_array.bind(str(tmp_path / ADMIN_SOCKET))
        silent_array.listen()
        silent_array.settimeout(60)
        command = [sys.executable, "-m", "target", "-a", tmp_path, "host", "set", "node1", "--script"]
        with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
            with silent_array.accept()[0]:
                process.kill()
            output, _ = process.communicate()
    assert run_sh(output).returncode


@pytest.mark.parametrize("line", ["run -- make --script", "host set --script --help", "serve --strict", "host list"])
def test_other_output_is_not_wrapped(line: str) -> None:
    assert not is_for_shell(line.split())
