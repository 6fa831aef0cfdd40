"""The state directory: exclusive use by one array, and checks of ownership and permissions."""

import os
import stat
from pathlib import Path

import pytest

from storage_model.errors import UserError
from target.state.state_directory import StateDirectory


def give_away(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make ``path`` appear to belong to another user."""
    other_user = os.geteuid() + 1
    if os.geteuid() == 0:
        os.chown(path, other_user, -1, follow_symlinks=False)
    else:
        monkeypatch.setattr(os, "geteuid", lambda: other_user)


def refusal(path: Path) -> str:
    with pytest.raises(UserError) as error:
        StateDirectory(path)
    text = str(error.value)
    assert text.startswith(f"state directory {path}: ") and "\n" not in text
    return text


def test_directory_is_created_with_mode_0700(tmp_path: Path) -> None:
    path = tmp_path / "a" / "state"
    StateDirectory(path).close()
    assert stat.S_IMODE(path.stat().st_mode) == 0o700
    StateDirectory(path).close()


def test_second_array_is_rejected_even_through_a_symlink(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("state")
    held = StateDirectory(tmp_path / "state")
    assert "in use by another array" in refusal(tmp_path / "state")
    assert "in use by another array" in refusal(tmp_path / "link")
    held.close()
    StateDirectory(tmp_path / "link").close()


@pytest.mark.parametrize("mode", [0o777, 0o770, 0o1777])
def test_directory_writable_by_others_is_rejected(tmp_path: Path, mode: int) -> None:
    path = tmp_path / "state"
    path.mkdir()
    path.chmod(mode)
    assert f"chmod go-w {path}" in refusal(path)
    assert not list(path.iterdir())


def test_directory_of_another_user_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "state"
    path.mkdir()
    give_away(path, monkeypatch)
    assert "it belongs to " in refusal(path)


def test_symlink_of_another_user_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "state").mkdir()
    (tmp_path / "link").symlink_to("state")
    give_away(tmp_path / "link", monkeypatch)
    assert "it belongs to " in refusal(tmp_path / "link")


def test_symlinked_world_writable_or_foreign_lock_file_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "lock"
    file.symlink_to("elsewhere")
    reasons = [refusal(tmp_path)]
    assert not (tmp_path / "elsewhere").exists()
    file.unlink()
    file.touch()
    file.chmod(0o666)
    reasons.append(refusal(tmp_path))
    file.chmod(0o600)
    give_away(file, monkeypatch)
    reasons.append(refusal(tmp_path))
    assert "symbolic link" in reasons[0] and f"chmod o-w {file}" in reasons[1] and " belongs to " in reasons[2]


def test_path_that_is_not_a_directory_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    assert refusal(tmp_path / "file").endswith(": not a directory; choose another with --state-dir")
    assert refusal(tmp_path / "file" / "below").endswith(": not a directory; choose another with --state-dir")
