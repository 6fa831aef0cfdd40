"""A minimal Debian root file system with systemd and Python, built once with debootstrap and cached."""

import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import AbstractContextManager
from importlib.metadata import version
from pathlib import Path

from tests.system.linux.guest_files import GuestFilesMissing, cached, debian_mirror

# The compiled dependencies without a pure-Python fallback must match the root's Python.
# dbus satisfies a virtual dependency of systemd-container, which debootstrap cannot resolve by itself.
PACKAGES = (
    *("systemd", "systemd-container", "dbus", "python3", "python3-crc32c", "python3-cryptography"),
    "python3-cffi-backend",  # provides a virtual package, which debootstrap cannot resolve
)
WHEELS = (f"msgspec=={version('msgspec')}",)
"""The compiled dependencies that come from PyPI, because Debian 12 lacks them."""
BUILD_TIMEOUT_SECONDS = 600
_STAGES = ("Retrieving InRelease", "Unpacking required", "Unpacking the base", "Configuring the base", "installed")

Progress = Callable[[str], None]


def debian_root(debootstrap: str, suite: str, progress: Progress) -> AbstractContextManager[Path]:
    """Return a context with the root's directory, which the caller must not modify. Raises GuestFilesMissing."""
    return cached(f"systemd-{suite}", (*PACKAGES, *WHEELS), lambda home: _build(debootstrap, suite, home, progress))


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
        _install_wheels(root)
        root.chmod(0o755)
        root.rename(home)


def _install_wheels(root: Path) -> None:
    python = (root / "usr/bin/python3").readlink().name  # such as python3.11
    command = [
        *(sys.executable, "-m", "pip", "install", "--no-deps", "--only-binary=:all:", "--no-compile"),
        f"--python-version={python.removeprefix('python')}",
        f"--target={root}/usr/local/lib/{python}/dist-packages",
        *WHEELS,
    ]
    result = subprocess.run(command, capture_output=True, text=True, timeout=BUILD_TIMEOUT_SECONDS, umask=0o022)
    if result.returncode:
        raise GuestFilesMissing(f"{' '.join(command)}: status {result.returncode}\n{result.stderr[-2000:]}")
