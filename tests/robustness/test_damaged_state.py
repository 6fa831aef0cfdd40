"""What an array keeps is damaged or cannot be written: one line says so, with the mend, and nothing is overwritten."""

import os
import resource
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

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


def said(config: Path, limit: Callable[[], None] | None = None) -> str:
    """The one line that the start ends with."""
    command = [sys.executable, "-m", "target", "--config", str(config)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=60, preexec_fn=limit)
    assert ended.returncode == 2, ended.stderr
    assert "Traceback" not in ended.stderr and not ended.stdout
    (line,) = (line for line in ended.stderr.splitlines() if line.startswith("pairvol-array: "))
    return line


def _no_database(state: Path) -> None:
    (state / "metadata.sqlite").write_bytes(b"no database" * 1000)


def _directory(state: Path) -> None:
    (state / "p0.bitmap").mkdir()


@pytest.mark.parametrize(
    ("damage", "file", "mend"),
    [
        (_no_database, "metadata.sqlite", "Restore the state directory from a backup"),
        (_directory, "p0.bitmap", "If you delete this file, all regions become dirty"),
    ],
)
def test_damaged_file_is_named_with_its_mend(
    tmp_path: Path, damage: Callable[[Path], None], file: str, mend: str
) -> None:
    config, state = tmp_path / "site.toml", tmp_path / "state"
    config.write_text(CONFIG)
    state.mkdir(mode=0o700)
    damage(state)
    before = {path.name: path.read_bytes() for path in state.iterdir() if path.is_file()}
    line = said(config)
    assert str(state / file) in line and mend in line
    assert before.items() <= {path.name: path.read_bytes() for path in state.iterdir() if path.is_file()}.items()


@pytest.mark.parametrize("limit_bytes", [0, 4096, 64 << 10])
def test_start_without_room(tmp_path: Path, limit_bytes: int) -> None:
    """An array names its directory when no file can grow beyond the limit, as on a full disk."""
    config = tmp_path / "site.toml"
    config.write_text(CONFIG)
    assert os.fspath(tmp_path) in said(config, lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (limit_bytes,) * 2))
