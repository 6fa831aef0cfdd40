"""The cause that an error names for a volume path that does not open."""

import errno
from pathlib import Path

import pytest

from target.volumes.opening import path_errors


def test_private_mount_is_blamed_on_systemd_only_in_a_unit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def explain() -> str:
        path = tmp_path / "v.img"
        return path_errors.explain_open_error(path, errno.ENOENT, should_create=False, is_read_only=False).problem

    monkeypatch.setattr(path_errors, "_find_mount", lambda process, _: path_errors._Mount(process, is_read_only=False))
    monkeypatch.setenv("INVOCATION_ID", "1")
    assert "systemd unit hides" in explain()

    monkeypatch.delenv("INVOCATION_ID")
    assert explain().endswith("no such file")
