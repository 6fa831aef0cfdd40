"""Run the README's demo and test commands as a new user would, in a minimal Debian root. Needs root and debootstrap.

The root has Debian's required packages, python3 and CA certificates. It is built once and cached. Each run gets a copy
of it, with the source files but without .git, a virtual environment or any cache.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.system.debian_packages import PackagesMissing
from tests.system.debian_root import copy_root, debian_root

README_COMMANDS = ("scripts/demo", "scripts/test")
SUITES = {12: "bookworm", 13: "trixie"}
_INHERITED_VARIABLES = {"CI", "TERM", "PYTEST_ADDOPTS", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"}
_MOUNT_AND_RUN = """
mount --bind "$0" "$0"
mount -t proc proc "$0/proc"
mount --rbind /sys "$0/sys"
mount --rbind /dev "$0/dev"
mount -t tmpfs tmpfs "$0/dev/shm"
"$@"
exit  # keeps bash from replacing itself with the command: as process 1, it must reap orphans
"""


def _report(line: str) -> None:
    print(f"scripts/verify debian: {line}", flush=True)


def _run_in_root(root: Path, user: str, script: str) -> int:
    """Run a shell script as ``user`` on the host's network, and return its status. No process or mount outlives it."""
    home = "/root" if user == "root" else f"/home/{user}"
    path = "/usr/sbin:/usr/bin" if user == "root" else "/usr/bin"
    inherited = [f"{name}={value}" for name, value in os.environ.items() if name.upper() in _INHERITED_VARIABLES]
    command = [
        *("unshare", "--mount", "--pid", "--kill-child", "bash", "-ec", _MOUNT_AND_RUN, str(root)),
        *("chroot", str(root), "/usr/bin/env", "-i", f"HOME={home}", f"USER={user}", f"PATH={path}", *inherited),
        *("setpriv", f"--reuid={user}", f"--regid={user}", "--init-groups", "sh", "-ec", script),
    ]
    previous = signal.signal(signal.SIGINT, lambda *_: None)  # the script gets Ctrl-C too, and prints its report
    try:
        return subprocess.call(command, stdin=subprocess.DEVNULL, umask=0o022)
    finally:
        signal.signal(signal.SIGINT, previous)


def _run_commands(root: Path, user: str, commands: list[str]) -> bool:
    """Give ``user`` the source, and run the commands in it until one fails. Return whether all have passed."""
    add_user = "" if user == "root" else f"useradd --create-home --shell /bin/bash {user};"
    if _run_in_root(root, "root", f"{add_user} chown -R {user}: /source; mv /source ~{user}/pairvol"):
        return False
    for command in commands:
        _report(f"{user}$ {command}")
        started = time.monotonic()
        status = _run_in_root(root, user, f"cd ~/pairvol; {command}")
        _report(f"{command}: status {status} after {time.monotonic() - started:.0f} s")
        if status:
            return False
    return True


def main() -> int:
    epilog = "With --install as its first argument, the script installs debootstrap if it is missing."
    parser = argparse.ArgumentParser(prog="scripts/verify debian", description=__doc__, epilog=epilog)
    parser.add_argument("--release", type=int, choices=SUITES, default=13, help="Debian's version (default: 13)")
    parser.add_argument("--as-root", action="store_true", help="run the commands as root, not as an ordinary user")
    parser.add_argument("commands", nargs="*", metavar="COMMAND", default=README_COMMANDS, help="other shell commands")
    options = parser.parse_args()
    debootstrap = shutil.which("debootstrap")
    if os.geteuid() != 0:
        parser.exit(2, "scripts/verify debian needs root; run it with sudo\n")
    if debootstrap is None:
        parser.exit(2, "scripts/verify debian needs debootstrap; run: sudo apt-get install debootstrap\n")
    try:
        with debian_root(debootstrap, SUITES[options.release], _report) as template:
            # Not in /tmp, which may be a small tmpfs, or mounted with noexec.
            root = Path(tempfile.mkdtemp(prefix="run-", dir=template.parent), "root")
            copy_root(template, root, os.uname().nodename)
    except PackagesMissing as error:
        _report(f"cannot build a root of Debian {options.release}: {error}")
        return 1
    if not _run_commands(root, "root" if options.as_root else "alice", options.commands):
        _report(f"FAILED; the root is kept in {root}")
        return 1
    shutil.rmtree(root.parent)
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
