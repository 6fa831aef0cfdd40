"""Minimal Debian root file systems with Python, built once with debootstrap and cached.

This module needs only the standard library, because ``scripts/verify debian`` runs without a virtual environment.
"""

import configparser
import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

from tests.system.debian_packages import PackagesMissing, cached, debian_mirror

BASE_PACKAGES = ("python3", "ca-certificates")
"""As on a default installation, Python has neither pip nor ensurepip."""
BUILD_TIMEOUT_SECONDS = 600
NOT_SOURCE = (".git", ".venv*", ".*_cache", ".hypothesis", "__pycache__", ".site*", "dist")
"""The names that a copy of the checkout omits. Another stage may be changing these files."""
_STAGES = ("Retrieving InRelease", "Unpacking required", "Unpacking the base", "Configuring the base", "installed")
_SOURCE = Path(__file__).resolve().parents[2]
_CA_BUNDLE = "etc/ssl/certs/ca-certificates.crt"
_PIP_FILES = ("/etc/xdg/pip/pip.conf", "/etc/pip.conf", "~/.pip/pip.conf", "~/.config/pip/pip.conf")
_PIP_NETWORK_KEYS = ("index-url", "proxy", "trusted-host", "timeout", "default-timeout", "retries", "cert")
"""Other keys, such as ``constraint`` and ``find-links``, can name files that only the host has."""

type Progress = Callable[[str], None]


def debian_root(
    debootstrap: str, suite: str, progress: Progress, extra_packages: Sequence[str] = ()
) -> AbstractContextManager[Path]:
    """Return a context with the root's directory, which the caller must not modify. Raises PackagesMissing."""
    packages = (*BASE_PACKAGES, *extra_packages)

    def build(home: Path) -> None:
        try:
            _build(debootstrap, suite, packages, home, progress)
        except PackagesMissing as error:  # debootstrap does not repeat a failed download
            progress(f"{error}\nretrying once")
            _build(debootstrap, suite, packages, home, progress)

    return cached("-".join(["debian", suite, *extra_packages[:1]]), packages, build, is_self_contained=True)


def copy_root(template: Path, root: Path, hostname: str) -> None:
    """Create ``root`` from ``template``, with pairvol's files in /source and the host's route to its mirrors."""
    subprocess.run(["cp", "--archive", template, root], check=True)
    shutil.copytree(_SOURCE, root / "source", symlinks=True, ignore=shutil.ignore_patterns(*NOT_SOURCE))
    pip = _read_pip_network_settings()
    certificates = Path(pip.get("cert", f"/{_CA_BUNDLE}")).read_text()
    pip["cert"] = f"/{_CA_BUNDLE}"
    files = {
        "etc/hostname": f"{hostname}\n",
        "etc/hosts": f"127.0.0.1 localhost {hostname}\n{Path('/etc/hosts').read_text()}",
        "etc/resolv.conf": Path("/etc/resolv.conf").read_text(),
        "etc/pip.conf": "[global]\n" + "".join(f"{key} = {value}\n" for key, value in pip.items()),
        _CA_BUNDLE: certificates,
    }
    for name, text in files.items():
        (root / name).write_text(text)
        (root / name).chmod(0o644)


def _read_pip_network_settings() -> dict[str, str]:
    files = configparser.RawConfigParser()
    files.read(map(os.path.expanduser, _PIP_FILES))
    settings = {}
    for key in _PIP_NETWORK_KEYS:
        variable = "PIP_" + key.upper().replace("-", "_")
        if value := os.environ.get(variable) or files.get("global", key, fallback=""):
            settings[key] = " ".join(value.split())
    return settings


def _build(debootstrap: str, suite: str, packages: Sequence[str], home: Path, progress: Progress) -> None:
    progress(f"building Debian {suite} in {home} (once; takes 1 to 3 minutes)")
    with tempfile.TemporaryDirectory(dir=home.parent, prefix="fetch-") as scratch:
        root = Path(scratch, "root")
        (root / "etc/dpkg/dpkg.cfg.d").mkdir(parents=True)
        (root / "etc/dpkg/dpkg.cfg.d/unsafe-io").write_text("force-unsafe-io\n")
        command = [
            *("timeout", "--signal=KILL", str(BUILD_TIMEOUT_SECONDS)),
            *("unshare", "--mount", "--pid", "--kill-child"),  # no mount or process outlives debootstrap
            *(debootstrap, "--variant=minbase", f"--include={','.join(packages)}", suite, str(root), debian_mirror()),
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
            raise PackagesMissing(f"{' '.join(command)}: status {process.returncode}\n{details}")
        for download in (*root.glob("var/cache/apt/archives/*.deb"), *root.glob("var/lib/apt/lists/*_*")):
            download.unlink()  # as in a container image
        root.chmod(0o755)
        root.rename(home)
