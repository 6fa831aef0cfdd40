"""Writes of root in a state directory that belongs to the user of a service."""

import os
from pathlib import Path

import pytest

from storage_model.errors import UserError
from target.state.drop_in_store import DropInStore


def test_links_of_the_directory_owner_do_not_redirect_a_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store, outside = DropInStore(tmp_path / "state"), tmp_path / "outside"
    store.state_dir.mkdir()
    outside.mkdir()
    (outside / "file").write_text("kept")
    monkeypatch.setattr(store, "_find_other_owner", store.state_dir.stat)
    secret = store.state_dir / store.write_secret("a", b"old")
    os.link(outside / "file", secret.with_name(".a.new"))
    store.write_secret("a", b"new")
    assert secret.read_text() == "new"
    store.directory.symlink_to(outside)
    with pytest.raises(UserError, match="cannot write"):
        store.write({"site": {}})
    assert {path.name: path.read_text() for path in outside.iterdir()} == {"file": "kept"}
