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
from target.testing.linux.fetch import fetch_guest

pytestmark = pytest.mark.sample("none")

OWNER = """
import time
from pairvol.testing import LinuxNetwork
host = LinuxNetwork().add_host()
host.run("while :; do :; done &")
host.freeze()
print("frozen", flush=True)
time.sleep(600)
"""
TRUNCATE = """
import os
from contextlib import suppress
from target.testing.linux import contain
contain._query_version = lambda: 2
contain._restrict_writes(["own"])
with suppress(PermissionError):
    os.truncate("file", 0)
for access in range(4):
    with suppress(PermissionError):
        os.open("file", access | os.O_TRUNC)
    with suppress(OSError):
        contain._check(contain._libc.syscall(2, b"file", access | os.O_TRUNC))
with open("own/file", "w") as file:
    file.write(open("file").read()[2:])
    file.truncate(1)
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


def test_installation_is_refused_without_landlock(monkeypatch):
    monkeypatch.setattr(contain, "MIN_LANDLOCK_VERSION", 1000)
    with pytest.raises(UserError, match="lacks Landlock"):
        fetch_guest()


@pytest.mark.system
def test_landlock_of_debian_12_lets_no_file_be_truncated(tmp_path):
    (tmp_path / "own").mkdir()
    (tmp_path / "file").write_text("mine")
    subprocess.run([sys.executable, "-c", TRUNCATE], cwd=tmp_path, check=True)
    assert ((tmp_path / "file").read_text(), (tmp_path / "own/file").read_text()) == ("mine", "n")


@pytest.mark.system
def test_host_works_and_truncates_no_file_with_the_landlock_of_debian_12(linux_host, tmp_path, monkeypatch):
    script = Path(contain.__file__).read_text().replace("\nif __name__", "\n_query_version = lambda: 2\nif __name__")
    (tmp_path / "contain.py").write_text(script)
    monkeypatch.setattr(contain, "__file__", str(tmp_path / "contain.py"))
    (tmp_path / "shared").mkdir()
    host = linux_host(shared=tmp_path / "shared")
    assert "Seccomp:\t2" in Path(f"/proc/{host.prepare().pid}/status").read_text()

    host.run("echo long >file; echo a >file; perl -e 'truncate(q(file), 1) or die'", cwd=tmp_path / "shared")
    host.copy_out("/etc/hostname", tmp_path)
    for mount in "hostfs none", "virtiofs live":
        truncate = f"perl -e 'truncate(q(/mnt{tmp_path}/hostname), 0) or print $!'"
        assert host.run(f"mount -t {mount} /mnt; {truncate}; umount /mnt").stdout == "Permission denied"
    assert [(tmp_path / name).read_text() for name in ("shared/file", "hostname")] == ["a", "host1\n"]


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
