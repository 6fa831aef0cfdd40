"""``PAIRVOL_ARRAY`` selects the array of each command that addresses an existing one, and of no other command."""

import json
from pathlib import Path

import pytest

from target.cli.main import main
from target.cli.table import load_commands
from target.command_framework.client import ConnectedCommand
from tests.support.array_command import assert_refusal, run

pytestmark = pytest.mark.sample("none")

STATE_DIR_COMMANDS = ("site token", "config check")
"""The commands that work on the files of an existing array."""
OTHER_COMMANDS = {
    **dict.fromkeys(("demo", "init", "join", "serve", "run"), "it creates or starts an array"),
    **dict.fromkeys(("witness serve", "witness token"), "a witness has its own directory"),
    **dict.fromkeys(("path list", "path grant", "path revoke", "path apply"), "it addresses the system service"),
    "shim": "its token or --array has the portal",
    "capture": "its argument is a disk of any target",
    **dict.fromkeys(("config example", "guest fetch"), "it needs no array"),
    "crash": "it starts an array of its own",
}
"""The commands that ignore the variable, and the reason."""


@pytest.fixture(autouse=True)
def _isolate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PAIRVOL_STATE_DIR", str(tmp_path / "default"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))


@pytest.fixture
def selected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory in the variable, which does not exist yet."""
    monkeypatch.setenv("PAIRVOL_ARRAY", str(tmp_path / "selected"))
    return tmp_path / "selected"


def test_each_command_follows_the_variable_or_has_a_reason() -> None:
    """A ``ConnectedCommand`` follows it by itself. Any other must call ``select_state_dir``."""
    unconnected = {command.name for command in load_commands() if not isinstance(command, ConnectedCommand)}
    assert unconnected == {*STATE_DIR_COMMANDS, *OTHER_COMMANDS}


@pytest.mark.parametrize("command", [*STATE_DIR_COMMANDS, "status", "cci pairdisplay"])
def test_variable_selects_the_array_unless_an_option_does(
    command: str, selected: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(command.split()) != 0
    assert str(selected) in capsys.readouterr().err

    assert main([*command.split(), "-a", str(tmp_path / "given")]) != 0
    assert str(tmp_path / "given") in capsys.readouterr().err


@pytest.mark.parametrize("command", STATE_DIR_COMMANDS)
@pytest.mark.parametrize(
    ("variable", "value", "shown"),
    [
        ("PAIRVOL_ARRAY", "iscsi://joe%secret@192.0.2.1", "iscsi://192.0.2.1"),
        ("PAIRVOL_ARRAY", "paris", "paris"),
        ("PAIRVOL_PROFILE", "default", "the profile's arrays"),
    ],
)
def test_remote_array_is_refused_and_not_replaced_by_the_local_one(
    command: str,
    variable: str,
    value: str,
    shown: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    (tmp_path / "pairvol").mkdir()
    (tmp_path / "pairvol" / "default.toml").touch()
    monkeypatch.setenv(variable, value)

    status = main(command.split())

    assert_refusal(status, *capsys.readouterr(), [f"works on a state directory, and not on {shown};"])


def test_check_of_a_command_line_ignores_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PAIRVOL_ARRAY", "iscsi://192.0.2.1")
    assert main(["config", "check", "--volume=1M", "--portal=127.0.0.1:0"]) == 0


@pytest.mark.slow
def test_setup_and_start_ignore_the_variable(selected: Path, tmp_path: Path) -> None:
    default = tmp_path / "default"
    assert f"set up {default} with" in run().stderr
    assert run("--", "true", command=["run"]).returncode == 0

    initialized = run("berlin", "--address=127.0.0.1", "--json", command=["init"])
    assert json.loads(initialized.stdout)["state_dir"] == str(default)

    refused = run("paris", "--address=127.0.0.1", json.loads(initialized.stdout)["token"], command=["join"])
    assert str(default) in refused.stderr
    assert not selected.exists()
