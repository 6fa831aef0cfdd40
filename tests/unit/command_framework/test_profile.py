"""Profiles of ``pairvol``: their syntax, their permissions, and the choice of an array."""

import re
from pathlib import Path

import pytest

from storage_model.errors import UserError
from target.cli.arguments import parse_arguments
from target.cli.main import main
from target.command_framework.connection import select_array, select_endpoints

PROFILE = """
token = "pa1secret"
fingerprint = "00ff"
[[arrays]]
site = "berlin"
url = "https://192.0.2.1"
[[arrays]]
site = "paris"
url = "https://192.0.2.2"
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
    endpoints = select_endpoints(select_array(args), "--array", args, args.command.get_site_rule(args))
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
    ],
)
def test_command_that_depends_on_the_site_needs_one(command: str) -> None:
    with pytest.raises(UserError, match="select one with -a berlin or -a paris"):
        select(command)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('site = "paris"', 'site = "rome"', "has no such site; use berlin or rome"),
        ("token", "tokn", "did you mean token?"),
        ('fingerprint = "00ff"', "", "fingerprint is missing"),
        ("00ff", "0xff", "fingerprint is not hexadecimal"),
        ("pa1secret", "pa1 secret", "token must be one word"),
        ("https://192.0.2.2", "iscsi://192.0.2.2", "expected https://"),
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


def test_scsi_command_refuses_a_profile(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["cci", "pairsplit", "db", "-a", "paris"]) == 2
    assert "give --array a state directory or iscsi://" in capsys.readouterr().err
