"""A fresh Debian machine: a systemd-nspawn container with a user who may run sudo, and the source in that user's home.

pairvol is not installed until a test does so. The root file system survives a reboot, and is deleted at the end.
"""

import asyncio
import os
import re
import shutil
import subprocess
import uuid
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from tempfile import mkdtemp

from target.testing.harness.processes import ChildProcess
from target.testing.harness.waiting import wait_until
from tests.system.debian_root import copy_root

TIMEOUT_SECONDS = 120
INSTALL_TIMEOUT_SECONDS = 600
USER = "alice"
SOURCE = f"/home/{USER}/pairvol"
PACKAGES = ("systemd", "systemd-container", "dbus", "sudo", "man-db", "bash-completion", "e2fsprogs")
"""dbus satisfies a virtual dependency of systemd-container, which debootstrap cannot resolve by itself."""


class Machine:
    """A machine in the network namespace of the process ``network_pid``, by default that of the tests."""

    def __init__(self, name: str, directory: Path, network_pid: int | None = None) -> None:
        self.name = name
        self.root = directory / "root"
        self._directory = directory
        self._network = f"--net=/proc/{network_pid or os.getpid()}/ns/net"
        self._running = AsyncExitStack()
        self._pid = 0  # of its systemd, on the host

    async def boot(self) -> None:
        cgroup = await self._running.enter_async_context(_child_cgroup())
        command = [
            *("sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', cgroup),
            *("nsenter", self._network, "unshare", "--mount", "--pid", "--cgroup", "--kill-child"),
            *("sh", Path(__file__).with_name("boot.sh"), self.root, self.name),
        ]
        self._nspawn = await ChildProcess.start("nspawn", list(map(str, command)), self._directory)
        self._running.push_async_callback(self._nspawn.kill)  # ends the PID namespace, with every process and mount
        await wait_until(lambda: self._has_booted(cgroup), within=TIMEOUT_SECONDS, what=f"the boot of {self.name}")

    def _has_booted(self, cgroup: Path) -> bool:
        assert self._nspawn.running, f"systemd-nspawn exited:\n{self._nspawn.log_tail()}"
        with suppress(FileNotFoundError, ProcessLookupError):
            for pid in (cgroup / "payload/init.scope/cgroup.procs").read_text().split():
                if re.search(r"^NSpid:.*\t1$", Path(f"/proc/{pid}/status").read_text(), re.MULTILINE):
                    self._pid = int(pid)
                    return self.attempt("systemctl is-active multi-user.target").returncode == 0
        return False

    async def kill(self) -> None:
        """End all processes at once. Unlike a power cut, this keeps the writes that are in the host's page cache."""
        await self._running.aclose()

    async def shut_down(self) -> None:
        await asyncio.to_thread(self.attempt, "systemctl poweroff")
        await wait_until(lambda: not self._nspawn.running, within=TIMEOUT_SECONDS, what=f"the shutdown of {self.name}")
        await self.kill()

    def attempt(
        self, script: str, stdin: str = "", *, user: str = "root", is_online: bool = False
    ) -> subprocess.CompletedProcess[str]:
        """Run a script in a login shell of ``user``, and return its result, whatever the exit status.

        With ``is_online``, the script uses the host's network, which reaches the package mirrors.
        """
        command = [
            *("nsenter", f"--target={self._pid}", "--mount", "--uts", "--ipc", "--pid", "--cgroup"),
            *(() if is_online else ("--net",)),
            *("env", "-i", "/usr/sbin/runuser", "--login", user, "--command", f"set -e; {script}"),
        ]
        timeout = INSTALL_TIMEOUT_SECONDS if is_online else TIMEOUT_SECONDS
        return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=timeout)

    def run(self, script: str, stdin: str = "", *, user: str = "root", is_online: bool = False) -> str:
        """Run a script that must succeed, and return its output."""
        result = self.attempt(script, stdin, user=user, is_online=is_online)
        assert result.returncode == 0, f"{self.name}$ {script}\n{result.stdout}{result.stderr}"
        return result.stdout.strip()

    def write(self, path: str, text: str, mode: str = "644") -> None:
        self.run(f"cat >/tmp/new; install -D -m {mode} /tmp/new {path}; rm /tmp/new", text)

    def run_udev_rules(self, link: str) -> None:
        """Run the programs of pairvol's rules for a new device with this link in /dev. A container has no udev."""
        rules = self.attempt("cat /etc/udev/rules.d/99-pairvol.rules").stdout
        for command in re.findall(rf'SYMLINK=="{re.escape(link)}", RUN\+="(.+)"', rules):
            self.run(command)

    def show(self, unit: str, name: str) -> str:
        """Return a property of a unit."""
        return self.run(f"systemctl show --value --property={name} {unit}")

    def journal(self, unit: str) -> str:
        """Return the messages of a unit since its last start."""
        return self.run(
            f"journalctl --sync; journalctl -o cat _SYSTEMD_INVOCATION_ID={self.show(unit, 'InvocationID')}"
        )


@asynccontextmanager
async def fresh_machine(
    template: Path, name: str, directory: Path, network_pid: int | None = None
) -> AsyncIterator[Machine]:
    """Boot a copy of the root file system ``template`` in ``directory``."""
    machine = Machine(name, directory, network_pid)
    try:
        await asyncio.to_thread(_prepare_root, template, machine)
        await machine.boot()
        machine.run(
            f"useradd --create-home --shell /bin/bash {USER}; chmod 700 /home/{USER};"
            f"mv /source {SOURCE}; chown -R {USER}: {SOURCE}"
        )
        machine.write(f"/etc/sudoers.d/{USER}", f"{USER} ALL=(ALL) NOPASSWD: ALL\n", "440")
        yield machine
    finally:
        await machine.kill()
        shutil.rmtree(machine.root, ignore_errors=True)


def _prepare_root(template: Path, machine: Machine) -> None:
    root = machine.root
    root.parent.mkdir(exist_ok=True)
    copy_root(template, root, machine.name)
    (root / "etc/machine-id").write_text(f"{uuid.uuid4().hex}\n")


@asynccontextmanager
async def _child_cgroup() -> AsyncIterator[Path]:
    """Create a cgroup (v2) below this process's; remove it and its descendants at the end."""
    mount = re.search(r"^\S+ (\S+) cgroup2 ", Path("/proc/self/mounts").read_text(), re.MULTILINE)
    own = re.search(r"^0::(.+)$", Path("/proc/self/cgroup").read_text(), re.MULTILINE)
    assert mount and own, "systemd needs cgroup v2, which is not mounted on this host"
    cgroup = Path(mkdtemp(prefix="pairvol-test-", dir=mount[1] + own[1]))
    cgroup.chmod(0o755)
    try:
        yield cgroup
    finally:
        events = cgroup / "cgroup.events"
        await wait_until(lambda: "populated 0" in events.read_text(), within=TIMEOUT_SECONDS, what="an empty cgroup")
        for procs in sorted(cgroup.rglob("cgroup.procs"), key=lambda path: -len(path.parts)):
            procs.parent.rmdir()
