"""Writes of root in a state directory that belongs to the user of a service."""

import os
from pathlib import Path

import pytest

from storage_model.errors import UserError
from target.state.site_files import SiteFiles


def test_links_of_the_directory_owner_do_not_redirect_a_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = SiteFiles(tmp_path / "state")
    outside = tmp_path / "outside"
    store.state_dir.mkdir()
    outside.mkdir()
    (outside / "file").write_text("kept")
    monkeypatch.setattr(store, "_find_other_owner", store.state_dir.stat)
    store.write_secret("a", b"old")
    secret = store.state_dir / "secrets/a"
    os.link(outside / "file", secret.with_name(".a.new"))
    store.write_secret("a", b"new")
    assert secret.read_text() == "new"
    secret.parent.rename(store.state_dir / "moved")
    secret.parent.symlink_to(outside)
    with pytest.raises(UserError, match="cannot write"):
        store.write_secret("file", b"new")
    assert {path.name: path.read_text() for path in outside.iterdir()} == {"file": "kept"}
