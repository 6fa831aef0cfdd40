"""The warning about a full file system on which the overwrite of an allocated block needs space."""

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from target.api.health_report import Kind
from target.api.site_facts import SiteFacts
from target.health.findings.sites import check_site
from target.health.monitor import measure_file_systems
from target.volumes.linux import overwrite_space

MIB = 1 << 20


@pytest.fixture
def volume(tmp_path: Path, require_root: None, require_tool: Callable[[str], str]) -> Iterator[Path]:
    """Yield a file without holes, on an XFS of its own."""
    (image := tmp_path / "image").touch()
    os.truncate(image, 320 * MIB)
    subprocess.run([require_tool("mkfs.xfs"), "-q", "-m", "reflink=1", image], check=True)
    subprocess.run(["mount", "--mkdir", "-o", "loop", image, disk := tmp_path / "disk"], check=True)
    try:
        (path := disk / "db.img").write_bytes(b"o" * (8 * MIB))
        yield path
    finally:
        subprocess.run(["umount", disk], check=True)


def fill_beside(volume: Path) -> None:
    with (volume.parent / "filler").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(volume).free - 2 * MIB)


def list_kinds(volume: Path, *, is_read_only: bool = False) -> list[Kind]:
    file_systems = measure_file_systems(None, [volume], read_only_files=[volume] * is_read_only)
    return [each.kind for each in check_site(SiteFacts("berlin", "1", file_systems=file_systems))]


@pytest.mark.parametrize(("reflink", "kinds"), [("always", [Kind.LOW_SPACE]), ("never", [])])
def test_copy_causes_a_warning_only_if_it_shares_the_blocks(volume: Path, reflink: str, kinds: list[Kind]) -> None:
    subprocess.run(["cp", f"--reflink={reflink}", volume, f"{volume}.backup"], check=True)
    assert list_kinds(volume) == []
    fill_beside(volume)
    assert (list_kinds(volume), list_kinds(volume, is_read_only=True)) == (kinds, [])


@pytest.mark.parametrize("magic", [0x9123683E, 0x2FC12FC1], ids=["btrfs", "zfs"])
def test_copy_on_write_file_system_causes_a_warning(volume: Path, monkeypatch: pytest.MonkeyPatch, magic: int) -> None:
    monkeypatch.setattr(overwrite_space, "read_file_system_type", lambda descriptor: magic)
    fill_beside(volume)
    assert list_kinds(volume) == [Kind.LOW_SPACE]


def test_extents_are_not_read_if_the_holes_cause_the_warning(volume: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With millions of them, the measurement would time out, and health would omit the file system."""
    monkeypatch.setattr(overwrite_space, "count_shared_bytes", lambda *_: pytest.fail("the extents were read"))
    os.truncate(volume, 16 * MIB)
    fill_beside(volume)
    assert list_kinds(volume) == [Kind.LOW_SPACE]
