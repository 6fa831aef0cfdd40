"""The log of a failed test that has Linux hosts."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.system

SUITE = """
def test_fails(linux_host):
    linux_host().run("echo $((6 * 7)) orders | systemd-cat -t shop; until journalctl -qt shop | grep .; do :; done")
    assert False
"""


def test_only_the_whole_log_has_the_hosts_journal(tmp_path):
    (tmp_path / "test_suite.py").write_text(SUITE)
    command = [sys.executable, "-m", "pytest", f"--basetemp={tmp_path / 'temp'}"]
    output = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, timeout=300).stdout

    (log,) = set(re.findall(r"The whole log, of \d+ lines: (.*)", output))
    assert re.search(r"\[host1\] shop\[\d+\]: 42 orders", Path(log).read_text())
    assert "42 orders" not in output
