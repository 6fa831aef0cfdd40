"""A Linux host needs Landlock, and leaves nothing behind."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from pairvol.testing import LinuxNetwork, UserError
from target.cli import linux_command
from target.testing.harness.waiting import wait_until
from target.testing.linux import contain, network

OWNER = """
import time
from pairvol.testing import LinuxNetwork
host = LinuxNetwork().add_host()
host.run("while :; do :; done &")
host.freeze()
print("frozen", flush=True)
time.sleep(600)
"""


def list_descendants(pid):
    children = [int(each) for file in Path(f"/proc/{pid}/task").glob("*/children") for each in file.read_text().split()]
    return [*children, *(each for child in children for each in list_descendants(child))]


def is_alive(pid):
    with suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    return False


def test_machine_without_landlock_is_refused_unless_the_user_accepts(monkeypatch):
    def fail_to_fetch(*_):
        raise UserError("the check has passed")

    monkeypatch.setattr(contain, "MIN_LANDLOCK_VERSION", 1000)
    monkeypatch.setattr(network, "fetch_guest", fail_to_fetch)
    with LinuxNetwork() as hosts:
        with pytest.raises(UserError, match=r"lacks Landlock.*set PAIRVOL_LINUX_WITHOUT_LANDLOCK=1"):
            hosts.add_host()
        monkeypatch.setenv("PAIRVOL_LINUX_WITHOUT_LANDLOCK", "1")
        with pytest.raises(UserError, match="the check has passed"):
            hosts.add_host()


def test_run_refuses_a_machine_without_landlock_before_the_download(monkeypatch):
    monkeypatch.setattr(contain, "MIN_LANDLOCK_VERSION", 1000)
    monkeypatch.setattr(linux_command, "fetch_guest", lambda packages: pytest.fail("the download has started"))
    with pytest.raises(UserError, match="lacks Landlock"):
        linux_command.LinuxCommand((), lambda: True)


@pytest.mark.system
async def test_killed_owner_leaves_no_process_and_no_file(tmp_path):
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    with subprocess.Popen([sys.executable, "-c", OWNER], stdout=subprocess.PIPE, env=environment) as owner:
        try:
            assert owner.stdout.readline() == b"frozen\n"
            processes = list_descendants(owner.pid)
            words = [word for pid in processes for word in Path(f"/proc/{pid}/cmdline").read_text().split("\0")]
            directories = [Path(word) for word in words if "/pairvol-linux-" in word]
        finally:
            owner.send_signal(signal.SIGKILL)

    assert any(word.endswith("linux.uml") for word in words) and directories
    await wait_until(lambda: not any(map(is_alive, processes)), what="the end of the host's processes")
    assert not any(map(Path.exists, directories)) and not list(tmp_path.iterdir())
