"""The environment of a benchmark run: machine, file system, tool versions and commit."""

import datetime
import os
import platform
import subprocess
import sys
from pathlib import Path

from scripts.benchmark import peers


def describe(root: Path, directory: Path) -> dict[str, str]:
    """Return the facts about the environment by name, for the report and the JSON file."""
    return {
        "date": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "processor": _processor(),
        "cores": str(os.cpu_count()),
        "kernel": platform.release(),
        "python": f"{platform.python_implementation()} {platform.python_version()}",
        "file system": _file_system(directory),
        "TCP congestion control": _congestion_control(),
        "commit": _commit(root),
        **peers.versions(),
        "command": " ".join(["scripts/bench", *sys.argv[1:]]),
    }


def _processor() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def _file_system(directory: Path) -> str:
    """Return the type of the file system that contains ``directory``."""
    best, found = "", "unknown"
    for line in Path("/proc/mounts").read_text().splitlines():
        _, mount, kind, *_ = line.split()
        if directory.resolve().is_relative_to(mount) and len(mount) >= len(best):
            best, found = mount, kind
    return found


def _congestion_control() -> str:
    """Return the system's default algorithm. One that paces, such as bbr, slows down loopback connections."""
    try:
        return Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip()
    except OSError:
        return "unknown"


def _commit(root: Path) -> str:
    """Return the short commit ID, with ``+`` if tracked files are modified. Return "" outside a repository."""
    commit = _git(root, "rev-parse", "--short", "HEAD")
    return commit + ("+" if commit and _git(root, "status", "--porcelain", "--untracked-files=no") else "")


def _git(root: Path, *arguments: str) -> str:
    try:
        result = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, timeout=30, check=True)
    except (OSError, subprocess.SubprocessError):
        return ""
    return result.stdout.strip()
