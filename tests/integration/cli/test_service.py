"""Array and shim as systemd services: readiness notification, journal log format and unit files."""

import asyncio
import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from target.cli.systemd import UNITS
from tests.support.array_command import ANY, run
from tests.support.array_process import running_array

pytestmark = pytest.mark.sample("none")


@pytest.mark.parametrize("program", ["serve", "shim"])
async def test_service_notifies_systemd_and_logs_in_journal_format(program: str, tmp_path: Path) -> None:
    manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    manager.bind(str(tmp_path / "notify"))
    manager.setblocking(False)
    journal = (tmp_path / "journal").open("wb")
    status = os.fstat(journal.fileno())
    environment = os.environ | {
        "NOTIFY_SOCKET": str(tmp_path / "notify"),
        "JOURNAL_STREAM": f"{status.st_dev}:{status.st_ino}",
    }
    async with running_array(tmp_path, *ANY, "--volume", "1M") as array:
        host, port = array.address
        arguments = (
            [*ANY, "--volume", "1M"] if program == "serve" else ["--listen", f"{host}:0", "--array", f"{host}:{port}"]
        )
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "target",
            program,
            *arguments,
            stdout=asyncio.subprocess.PIPE,
            stderr=journal,
            env=environment,
        )
        assert process.stdout is not None
        try:
            async with asyncio.timeout(20):
                assert await asyncio.get_running_loop().sock_recv(manager, 100) == b"READY=1"
                assert (await process.stdout.read(4000)).endswith(b"ready\n")
                process.terminate()
                assert await asyncio.get_running_loop().sock_recv(manager, 100) == b"STOPPING=1"
                assert await process.wait() == 0
        finally:
            if process.returncode is None:
                process.kill()
            manager.close()
            journal.close()
    for line in (tmp_path / "journal").read_text().splitlines():
        assert re.match(r"<[2-7]>(INFO|WARNING) [\w.]+: ", line), line


def test_unit_files_are_valid_and_hardened(require_tool: Callable[[str], str], tmp_path: Path) -> None:
    analyze = require_tool("systemd-analyze")
    for unit in UNITS.glob("*.service"):
        text = unit.read_text().replace("/usr/local/bin/", "/bin/true ")
        copy = tmp_path / unit.name
        copy.write_text(text)
        exposure = 28 if unit.stem in ("pairvol", "pairvol-paths") else 20  # of 100; a store may be at any path
        for arguments in (["verify", "--man=no"], ["security", "--offline=true", f"--threshold={exposure}"]):
            result = subprocess.run([analyze, *arguments, copy], capture_output=True, text=True, timeout=30)
            assert result.returncode == 0, result.stdout + result.stderr


def test_check_validates_a_configuration_without_serving_it(tmp_path: Path) -> None:
    good = tmp_path / "array.toml"
    good.write_text(run("site-a", command=("config", "example")).stdout)
    checked = run("--config", str(good), "--portal", "127.0.0.1:0", command=("config", "check"))
    note = "note: without an access rule, only root and the array's own user can use its stored data\n"
    assert checked.stdout == f"{note}{good}: configuration is valid\n"
    assert not (tmp_path / "state-a").exists()
    shutil.copy(good, bad := tmp_path / "bad.toml")
    bad.write_text(re.sub(r"# (certificate|private_key|ca)_file", r"\1_file", good.read_text()))
    refused = run("--config", str(bad), command=("config", "check"))
    assert refused.returncode == 2 and "array-a.key" in refused.stderr
