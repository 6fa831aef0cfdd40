"""Each kind of usage error has a fix, for every command and argument of the command table."""

import argparse

import pytest

from storage_model.errors import UserError
from target.cli.arguments import parse_arguments
from target.cli.command import Command
from target.cli.table import load_commands


def explain(*words: str) -> str:
    """Return the error for a command line, without the synopsis."""
    with pytest.raises(UserError) as caught:
        parse_arguments(words)
    return str(caught.value).partition(" (usage: ")[0]


@pytest.mark.parametrize("command", load_commands(), ids=lambda command: command.name)
def test_missing_and_malformed_values_have_a_fix(command: Command) -> None:
    parser = argparse.ArgumentParser()
    words = command.name.split()
    command.declare(parser)
    if any(action.required for action in parser._actions):
        assert "; add " in explain(*words)
    for action in parser._actions:
        flag = next((each for each in action.option_strings if each.startswith("--")), None)
        if flag is not None and action.nargs in (None, "+") and command.name != "run":  # run needs its -- first
            assert "; give a value after " in explain(*words, flag)
            if action.type in (int, float):
                assert "'many'; give a " in explain(*words, flag, "many")


@pytest.mark.parametrize(
    ("line", "ending"),
    [
        ("volume remove db --yes", ": use --force"),
        ("volume remove db log", ": omit that, or put its option before it"),
        ("volume add db -1G", ": give a positive value"),
        ("volume add db 1G active-active", ": use --active-active"),
        ("volume add db 1G --local --active-active", "; give only one of them"),
        ("volume list --site paris", "select its array with -a"),
        ("volume list --zebra", "this command has no such option"),
        ("status --name db", ": give NAME without --name"),
        ("volume show db", "; use pairvol volume list"),
    ],
)
def test_unknown_argument_has_a_fix(line: str, ending: str) -> None:
    assert explain(*line.split()).endswith(ending)


def test_omitted_first_argument_is_explained_too() -> None:
    with pytest.raises(UserError, match=r"give NAME \(.*volume.*\) and SNAPSHOT \(.*\), in this order"):
        parse_arguments(["snapshot", "delete", "nightly"])


@pytest.mark.parametrize("words", [["--chap-password", "hunter2"], ["--password=hunter2"]])
def test_password_option_names_the_secret_file_and_is_not_printed(words: list[str]) -> None:
    with pytest.raises(UserError, match="use --chap-secret-file") as raised:
        parse_arguments(["host", "add", "iqn.2026-11.org.example:a", *words])
    assert "hunter2" not in str(raised.value)
