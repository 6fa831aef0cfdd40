"""Damaged or unwritable state files fail the start with one line that gives the fix, and are not overwritten."""

import os
import resource
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

pytestmark = pytest.mark.sample("none")

CONFIG = """
[array]
serial = "30096"
state_dir = "state"
portals = ["127.0.0.1:0"]
[remote_copy]
listen = "127.0.0.1:0"
peer = "127.0.0.1:1"
peer_serial = "30095"
[[volumes]]
name = "data"
size = "1MiB"
file = "data.img"
[[pairs]]
name = "p0"
volume = "data"
"""


def startup_error(config: Path, limit: Callable[[], None] | None = None) -> str:
    """Start the array, which must exit with status 2, and return its one error line."""
    command = [sys.executable, "-m", "target", "serve", "--config", str(config)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=60, preexec_fn=limit)
    assert ended.returncode == 2, ended.stderr
    assert "Traceback" not in ended.stderr and not ended.stdout
    (line,) = (line for line in ended.stderr.splitlines() if line.startswith("pairvol: "))
    return line


def _no_database(state: Path) -> None:
    (state / "metadata.sqlite").write_bytes(b"no database" * 1000)


def _directory(state: Path) -> None:
    (state / "p0.bitmap").mkdir()


@pytest.mark.parametrize(
    ("damage", "file", "fix"),
    [
        (_no_database, "metadata.sqlite", "Restore the state directory from a backup"),
        (_directory, "p0.bitmap", "If you delete this file, all regions become dirty"),
    ],
)
def test_error_names_the_damaged_file_and_the_fix(
    tmp_path: Path, damage: Callable[[Path], None], file: str, fix: str
) -> None:
    config = tmp_path / "site.toml"
    state = tmp_path / "state"
    config.write_text(CONFIG)
    state.mkdir(mode=0o700)
    damage(state)
    before = {path.name: path.read_bytes() for path in state.iterdir() if path.is_file()}
    line = startup_error(config)
    assert str(state / file) in line and fix in line
    assert before.items() <= {path.name: path.read_bytes() for path in state.iterdir() if path.is_file()}.items()


@pytest.mark.parametrize("limit_bytes", [0, 4096, 64 << 10])
def test_start_on_a_full_disk_names_the_directory(tmp_path: Path, limit_bytes: int) -> None:
    """RLIMIT_FSIZE simulates the full disk."""
    config = tmp_path / "site.toml"
    config.write_text(CONFIG)
    assert os.fspath(tmp_path) in startup_error(
        config, lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (limit_bytes,) * 2)
    )
