"""The log of a failed test that has Linux hosts."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.system

SUITE = """
def test_fails(linux_host):
    alive, dead = linux_host(), linux_host()
    for host in alive, dead:
        host.run("echo $((6 * 7)) orders | systemd-cat -t shop")
    dead.power_off()
    assert False
"""


def test_only_the_whole_log_has_the_journals_of_live_and_dead_hosts(tmp_path):
    (tmp_path / "test_suite.py").write_text(SUITE)
    command = [sys.executable, "-m", "pytest", f"--basetemp={tmp_path / 'temp'}"]
    output = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, timeout=300).stdout

    (log,) = set(re.findall(r"The whole log, of \d+ lines: (.*)", output))
    assert re.findall(r"\[(host.)\] shop\[\d+\]: 42 orders", Path(log).read_text()) == ["host1", "host2"]
    assert "42 orders" not in output
