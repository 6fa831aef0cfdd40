"""``pairvol crash``: its options, its JSON and its shell."""

import json
import os
import select
import subprocess
import sys

import pytest

from target.testing.crash.report import CrashFailure, compare_trees

pytestmark = pytest.mark.sample("one case")

CRASH = [sys.executable, "-m", "target", "crash"]
FAULTY = ["--run", "echo 2 >new; mv new version", "--check", "test ! -e version || grep -x 2 version"]
SECONDS = 300


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--sector", "100"], "the sector must have 512"),
        (["--limit", "0"], "the limit must be at least 1"),
        (["--timeout-seconds", "nan"], "the timeout must be a positive number"),
        (["--shell"], "--shell needs a terminal"),
        (["--keep", "."], "failure-* has the files of an earlier run"),
    ],
)
def test_invalid_option_is_rejected_before_the_boot(options, message, tmp_path):
    (tmp_path / "failure-1").mkdir()
    done = subprocess.run([*CRASH, *FAULTY, *options], cwd=tmp_path, input="", capture_output=True, text=True)
    assert done.returncode == 2 and message in done.stderr and "booting" not in done.stderr


def test_report_lists_odd_files_and_old_ones():
    old = {"same": ("exists", "1"), "late": ("has 2 bytes", "a"), "torn": ("has 8 bytes", "a"), "lost": ("exists", "1")}
    new = old | {"late": ("has 2 bytes", "b"), "torn": ("has 8 bytes", "b"), "x\x1b": ("has 3 bytes", "a")}
    tree = {"same": old["same"], "late": old["late"], "torn": ("has 8 bytes", "c"), "x\x1b": ("is empty", "e")}

    files, old_files = compare_trees(tree, old, new)

    assert files == ["lost is missing", "torn has 8 bytes, but its content or attributes differ", "x\x1b is empty"]
    assert old_files == ["late has 2 bytes"]
    text = str(CrashFailure(2, "exit 1", "", None, files, old_files, None))
    assert text.endswith("x\\x1b is empty\n  still as before the workload:\n    late has 2 bytes")


@pytest.mark.system
def test_failure_is_printed_as_json_and_opens_in_a_shell(tmp_path):
    keyboard, terminal = os.openpty()
    command = ["setsid", "--ctty", "--wait", *CRASH, *FAULTY, "--json", "--shell"]
    with subprocess.Popen(command, cwd=tmp_path, stdin=terminal, stdout=subprocess.PIPE, stderr=terminal) as process:
        os.close(terminal)  # so that a read fails once the command has ended
        screen = b""

        def wait_for(text):
            nonlocal screen
            while text not in screen:
                assert select.select([keyboard], [], [], SECONDS)[0], screen
                screen += os.read(keyboard, 4096)

        try:
            wait_for(b"/files# ")
            os.write(keyboard, b'echo "$(ls):$(wc -c <version):$PROJECT"; exit\n')
            wait_for(f"version:0:{tmp_path}".encode())
            output, _ = process.communicate(timeout=SECONDS)
        finally:
            process.kill()
            os.close(keyboard)

    assert process.returncode == 1 and b"checking states" in screen
    (failure,) = json.loads(output)["failures"]
    assert (failure["problem"], failure["files"]) == ("exit 1", ["version is empty"])
