"""A systemd-nspawn container in which systemd is PID 1 and this checkout is installed under /usr/local.

It shares the host's network, so tests connect to its services on loopback ports. Its root is discarded at the end.
"""

import re
import subprocess
import sysconfig
import tomllib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from tempfile import mkdtemp

from scripts.harness.processes import ROOT, ChildProcess
from scripts.harness.waiting import wait_until
from tests.support.architecture_rules import PACKAGES

TIMEOUT_SECONDS = 120
_COMMAND = """#!/usr/bin/python3
import sys
sys.pycache_prefix = "/var/cache/python"  # the sources are read-only
sys.path += ["/opt/checkout", "/opt/dependencies"]  # after Debian's modules, which are compiled for this Python
from {module} import {function}
sys.exit({function}())
"""
UNITS = ROOT / "scripts" / "service"


class Container:
    """A running container; ``pid`` is the host's process ID of its systemd."""

    def __init__(self, pid: int) -> None:
        self._enter = "nsenter", f"--target={pid}", "--all", "env", "-i", "PATH=/usr/local/bin:/usr/sbin:/usr/bin"

    def attempt(self, script: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run a shell script as root, and return its result, whatever the exit status."""
        command = [*self._enter, "sh", "-ec", script]
        return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)

    def run(self, script: str, stdin: str = "") -> str:
        """Run a shell script that must succeed, and return its output."""
        result = self.attempt(script, stdin)
        assert result.returncode == 0, f"{script}\n{result.stdout}{result.stderr}"
        return result.stdout.strip()

    def write(self, path: str, text: str, mode: str = "644") -> None:
        self.run(f"cat >/tmp/new; install -D -m {mode} /tmp/new {path}; rm /tmp/new", text)

    def show(self, unit: str, name: str) -> str:
        """Return a property of a unit."""
        return self.run(f"systemctl show --value --property={name} {unit}")

    def journal(self, unit: str) -> str:
        """Return the messages of a unit since its last start."""
        return self.run(
            f"journalctl --sync; journalctl -o cat _SYSTEMD_INVOCATION_ID={self.show(unit, 'InvocationID')}"
        )


@asynccontextmanager
async def booted(root: Path, directory: Path) -> AsyncIterator[Container]:
    """Boot ``root``. The log and the services' state are kept in ``directory``."""
    (scratch := directory / "scratch").mkdir()
    (state := directory / "state").mkdir()
    state.chmod(0o755)
    mounts = [
        *(state, "/var/lib", "rw"),  # a real file system: the array does not call cachestat(2) on tmpfs
        *(sysconfig.get_path("platlib"), "/opt/dependencies", "ro"),
        *(item for package in PACKAGES for item in (ROOT / package, f"/opt/checkout/{package}", "ro")),
    ]
    async with _child_cgroup() as cgroup:
        command = [
            *("sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', cgroup),
            *("unshare", "--mount", "--pid", "--cgroup", "--kill-child"),
            *("sh", Path(__file__).with_name("boot.sh"), root, scratch, *mounts),
        ]
        nspawn = await ChildProcess.start("nspawn", list(map(str, command)), directory)
        try:
            container = await wait_until(lambda: _if_booted(nspawn, cgroup), within=TIMEOUT_SECONDS, what="the boot")
            assert container is not None
            _install(container)
            yield container
        finally:
            await nspawn.kill()  # ends the PID namespace, and with it every process and mount


def _if_booted(nspawn: ChildProcess, cgroup: Path) -> Container | None:
    assert nspawn.running, f"systemd-nspawn exited:\n{nspawn.log_tail()}"
    with suppress(FileNotFoundError, ProcessLookupError):
        for pid in (cgroup / "payload/init.scope/cgroup.procs").read_text().split():
            if re.search(r"^NSpid:.*\t1$", Path(f"/proc/{pid}/status").read_text(), re.MULTILINE):
                container = Container(int(pid))
                return None if container.attempt("systemctl is-active basic.target").returncode else container
    return None


def _install(container: Container) -> None:
    """Create the commands as pip would, and fill the bytecode cache, which the services cannot write."""
    for name, entry in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"].items():
        module, function = entry.split(":")
        container.write(f"/usr/local/bin/{name}", _COMMAND.format(module=module, function=function), "755")
        container.run(f"umask 022; {name} --version")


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
