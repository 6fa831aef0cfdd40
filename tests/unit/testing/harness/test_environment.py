"""Tests and benchmarks start their programs without the ``PYTHON*`` variables of their caller."""

import subprocess
import sys
from pathlib import Path

import pytest

from target.testing.harness.processes import ROOT, ChildProcess


@pytest.mark.parametrize("package", ["tests", "scripts.benchmark", "tests.campaigns.libiscsi"])
def test_child_of_a_runner_inherits_no_setting_of_the_interpreter(package: str) -> None:
    environment = {"PYTHONUNBUFFERED": "1", "PYTHONPATH": str(ROOT), "PYTHON_COLORS": "0", "PYTHON": "python3"}
    command = sys.executable, "-c", f"import os, {package}; os.system('env')"
    lines = subprocess.check_output(command, env=environment, text=True, timeout=60).splitlines()
    assert [line for line in lines if line.startswith("PYTHON")] == ["PYTHON=python3"]


async def test_harness_adds_no_setting_of_the_interpreter(tmp_path: Path) -> None:
    child = await ChildProcess.start("env", ["sh", "-c", "env | grep '^PYTHON[^=]'; echo ready"], tmp_path)
    try:
        assert await child.until_ready(60) == []
    finally:
        await child.kill()
