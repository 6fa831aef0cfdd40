"""Profiles of ``pairvol``: their syntax, their permissions, and the choice of an array."""

import re
from pathlib import Path

import pytest

from storage_model.errors import UserError
from target.cli.arguments import parse_arguments
from target.cli.connection import _select_endpoints, select_array

PROFILE = """
chap_user = "admin"
chap_secret = "correct horse battery"
[[arrays]]
site = "berlin"
url = "iscsi://192.0.2.1"
[[arrays]]
site = "paris"
url = "iscsi://192.0.2.2"
"""


@pytest.fixture(autouse=True)
def profile(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("PAIRVOL_PROFILE", "shop")
    monkeypatch.delenv("PAIRVOL_ARRAY", raising=False)
    path = tmp_path / "pairvol" / "shop.toml"
    path.parent.mkdir()
    path.touch(0o600)
    path.write_text(PROFILE)
    return path


def select(command: str) -> list[str]:
    args = parse_arguments(command.split())
    endpoints = _select_endpoints(select_array(args), "--array", args, args.command.get_site_rule(args))
    return [endpoint.site or endpoint.url for endpoint in endpoints]


@pytest.mark.parametrize(
    ("command", "sites"),
    [
        ("status", ["berlin", "paris"]),
        ("pair resync db --profile shop", ["berlin", "paris"]),
        ("volume remove db", ["berlin"]),
        ("pair takeover db -a paris", ["paris"]),
        ("-a iscsi://192.0.2.7 status", ["iscsi://192.0.2.7"]),
    ],
)
def test_command_selects_the_arrays(command: str, sites: list[str]) -> None:
    assert select(command) == sites


@pytest.mark.parametrize(
    "command",
    [
        "pair takeover db",
        "pair swap db",
        "pair throttle db 1M",
        "cci horctakeover db",
        "cci paircreate db",
        "cci pairresync db --swap",
        "cci pairsplit db -S --force",
    ],
)
def test_command_that_depends_on_the_site_needs_one(command: str) -> None:
    with pytest.raises(UserError, match="select one with -a berlin or -a paris"):
        select(command)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('site = "paris"', 'site = "rome"', "has no such site; use berlin or rome"),
        ("chap_user", "chap_usr", "did you mean chap_user?"),
        ('chap_user = "admin"', "", "set chap_user together with"),
        ("iscsi://192.0.2.2", "192.0.2.2", "expected iscsi://"),
        ("[[arrays]]", "[[array]]", "needs an [[arrays]] section"),
    ],
)
def test_invalid_profile_is_explained(profile: Path, old: str, new: str, message: str) -> None:
    profile.write_text(PROFILE.replace(old, new))
    with pytest.raises(UserError, match=re.escape(message)):
        select("-a paris status")


def test_secret_that_other_users_can_read_is_rejected(profile: Path) -> None:
    profile.chmod(0o644)
    with pytest.raises(UserError, match="chmod 600"):
        select("status")
