"""A minimal Debian root file system with systemd and Python, built once with debootstrap and cached."""

import subprocess
import tempfile
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path

from tests.system.linux.guest_files import GuestFilesMissing, cached, debian_mirror

# As on a default installation, Python has neither pip nor ensurepip.
# dbus satisfies a virtual dependency of systemd-container, which debootstrap cannot resolve by itself.
PACKAGES = (
    *("systemd", "systemd-container", "dbus", "python3", "ca-certificates"),
    *("sudo", "man-db", "bash-completion", "e2fsprogs"),
)
BUILD_TIMEOUT_SECONDS = 600
_STAGES = ("Retrieving InRelease", "Unpacking required", "Unpacking the base", "Configuring the base", "installed")

Progress = Callable[[str], None]


def debian_root(debootstrap: str, suite: str, progress: Progress) -> AbstractContextManager[Path]:
    """Return a context with the root's directory, which the caller must not modify. Raises GuestFilesMissing."""
    return cached(f"systemd-{suite}", PACKAGES, lambda home: _build(debootstrap, suite, home, progress))


def _build(debootstrap: str, suite: str, home: Path, progress: Progress) -> None:
    progress(f"building Debian {suite} in {home} (once; takes 1 to 3 minutes)")
    with tempfile.TemporaryDirectory(dir=home.parent, prefix="fetch-") as scratch:
        root = Path(scratch, "root")
        (root / "etc/dpkg/dpkg.cfg.d").mkdir(parents=True)
        (root / "etc/dpkg/dpkg.cfg.d/unsafe-io").write_text("force-unsafe-io\n")
        command = [
            *("timeout", "--signal=KILL", str(BUILD_TIMEOUT_SECONDS)),
            *("unshare", "--mount", "--pid", "--kill-child"),  # no mount or process outlives debootstrap
            *(debootstrap, "--variant=minbase", f"--include={','.join(PACKAGES)}", suite, str(root), debian_mirror()),
        ]
        lines = []
        with subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, umask=0o022
        ) as process:
            assert process.stdout is not None
            for line in process.stdout:
                lines.append(line)
                if any(stage in line for stage in _STAGES):
                    progress(f"debootstrap: {line.strip()}")
        if process.returncode:
            log = root / "debootstrap/debootstrap.log"
            details = "".join(lines[-5:]) + (log.read_text(errors="replace")[-2000:] if log.exists() else "")
            raise GuestFilesMissing(f"{' '.join(command)}: status {process.returncode}\n{details}")
        for package in root.glob("var/cache/apt/archives/*.deb"):
            package.unlink()
        root.chmod(0o755)
        root.rename(home)
