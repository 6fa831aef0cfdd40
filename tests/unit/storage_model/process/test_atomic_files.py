"""Atomic replacement and creation of files."""

import os
from pathlib import Path

import pytest

from storage_model.process.atomic_files import write_atomically


def test_file_is_synced_before_it_gets_its_name_and_the_directory_after(tmp_path, monkeypatch):
    path = tmp_path / "record"
    path.write_bytes(b"old")
    synced = []

    def record(descriptor):
        target = Path(f"/proc/self/fd/{descriptor}").readlink()
        synced.append((target.read_bytes() if target.is_file() else target, path.read_bytes()))

    monkeypatch.setattr(os, "fsync", record)
    with write_atomically(path) as file:
        file.write(b"new")
    assert synced == [(b"new", b"old"), (tmp_path, b"new")]


def test_failed_write_keeps_the_old_file_and_leaves_no_other(tmp_path):
    path = tmp_path / "record"
    path.write_bytes(b"old")
    with pytest.raises(ZeroDivisionError), write_atomically(path) as file:
        file.write(bytes(1 // 0))
    assert [(each.name, each.read_bytes()) for each in tmp_path.iterdir()] == [("record", b"old")]


def test_leftover_of_a_crash_is_removed_and_not_followed(tmp_path):
    (tmp_path / "other").write_bytes(b"other")
    (tmp_path / ".record.new").symlink_to("other")
    with write_atomically(tmp_path / "record") as file:
        file.write(b"new")
    assert {each.name: each.read_bytes() for each in tmp_path.iterdir()} == {"other": b"other", "record": b"new"}


def test_first_of_two_concurrent_creations_wins(tmp_path):
    path = tmp_path / "key"
    with pytest.raises(FileExistsError), write_atomically(path, may_replace=False) as slow:  # noqa: PT012
        slow.write(b"slow")
        with write_atomically(path, may_replace=False) as fast:
            fast.write(b"fast")
    assert [(each.name, each.read_bytes()) for each in tmp_path.iterdir()] == [("key", b"fast")]


@pytest.mark.parametrize(("umask", "options", "mode"), [(0, {}, 0o600), (0o077, {"mode": 0o644}, 0o644)])
def test_mode_does_not_depend_on_the_umask(tmp_path, umask, options, mode):
    previous = os.umask(umask)
    try:
        with write_atomically(tmp_path / "record", **options):
            pass
    finally:
        os.umask(previous)
    assert (tmp_path / "record").stat().st_mode & 0o777 == mode
