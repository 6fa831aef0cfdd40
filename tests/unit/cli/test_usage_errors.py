"""Each kind of usage error has a fix, for every command and argument of the command table."""

import argparse

import pytest

from storage_model.errors import UserError, suggest_name
from target.cli.arguments import parse_arguments
from target.cli.table import load_commands
from target.command_framework.command import Command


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
    names = ["db" for action in parser._actions if action.required and not action.option_strings]
    names += [f"{each.option_strings[0]}=db" for each in parser._actions if each.required and each.option_strings]
    for action in parser._actions:
        assert action.nargs in (None, 0, "+") or not action.option_strings, "Syntax.split knows no other option"
        flag = next((each for each in action.option_strings if each.startswith("--")), None)
        if flag is not None and action.nargs in (None, "+") and command.name != "run":  # run needs its -- first
            assert "; give a value after " in explain(*words, flag)
            if action.type in (int, float):
                assert "'many'; give a " in explain(*words, *names, flag, "many")


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("backup add db --every 5min TOKEN", {"name": "db", "token": "TOKEN", "every": "5min"}),
        ("volume add log --local 8M", {"name": "log", "size": "8M"}),
        ("-a DIR volume add --lun 3 log --group= 8M", {"array": "DIR", "lun": 3, "group": "", "size": "8M"}),
        ("pair wait db -t30 split", {"state": "split", "timeout": 30}),
        ("pair wait --single db", {"state": "in-sync", "name": "db"}),
        ("host add --volume a b --read-only h --volume c,d", {"name": "h", "volumes": ["a", "b", "c", "d"]}),
        ("host add --volume a b -- h", {"name": "h", "volumes": ["a", "b"]}),
        ("fault db --json fail,on=read --dry-run delay", {"faults": ["fail,on=read", "delay"]}),
        ("fault --json db", {"faults": []}),
        ("backup list shop@acme", {"name": "shop@acme"}),
        ("volume remove -- --force", {"name": "--force", "force": False}),
        ("-a DIR volume add db --lun 3 --lun=3 -a OTHER", {"array": "OTHER", "lun": 3}),
        ("shim --deadline 5 --deadline 9", {"deadline": 9}),
        ("cci pairdisplay -fc -g shop -fx", {"columns": "cx"}),
        ("cci pairsplit -rw -g shop", {"writable": True, "group": "shop", "name": None}),
    ],
)
def test_options_may_stand_between_arguments(line: str, expected: dict[str, object]) -> None:
    parsed = vars(parse_arguments(line.split()))
    assert {name: parsed[name] for name in expected} == expected


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("volume remove db log", "any value besides NAME needs its option; pairvol volume remove has --erase, "),
        ("volume remove db --erase=false", "only if you want its effect"),
        ("volume add db -1G", "; give the total size"),
        ("volume add db 1G --local --active-active", "; give only one of them"),
        ("volume list --zebra", "unknown option --zebra; pairvol volume list has --json, --array, "),
        ("snapshot schedule db --keep 7d --keep 4w", "give all rules in one list"),
        ("init rome --address 192.0.2.1 --address 198.51.100.1", "--address is given twice; it takes one value"),
        ("cci pairsplit -g shop -g mail", "-g is given twice"),
        ("host set h --read-only --no-read-only", "--read-only cannot be combined with --no-read-only"),
        ("cci pairdisplay -gshop", "put a space between -g and its value"),
        ("host add --volume db h", "before --volume, which takes all arguments that follow it"),
        ("cci paircreate -g shop -n", "unknown option -n;"),  # some versions of argparse expand it to -nocopy
        ("site set paris", "add one of these: --link-address, "),
    ],
)
def test_wrong_argument_has_a_fix(line: str, advice: str) -> None:
    assert advice in explain(*line.split())


def test_every_unknown_option_is_named_and_none_is_to_be_omitted() -> None:
    error = explain(*"volume add db 1G --dryrun --replicas 2".split())
    assert "--dryrun: did you mean --dry-run?; unknown option --replicas; pairvol volume add has " in error
    assert "--active-active" in error and "omit" not in error


@pytest.mark.parametrize(
    "line",
    [
        "witness serve --secure",
        "volume remove db --no-erase",
        "volume remove db --fence",
        "snapshot restore db a --keep",
        "snapshot export db a --host h --unwritable",
        "volume reserve db",
    ],
)
def test_similar_word_with_another_meaning_is_not_advised(line: str) -> None:
    assert "did you mean" not in explain(*line.split())


@pytest.mark.parametrize(
    ("line", "wrong"),
    [
        ("snapshot release db a", "backup release"),
        ("pair remove db", "volume remove"),
        ("volume recover db", "use pairvol"),
        ("backup mount /mnt", "snapshot export"),
        ("backup umount /mnt", "snapshot unexport"),
    ],
)
def test_command_for_other_data_is_not_advised(line: str, wrong: str) -> None:
    assert wrong not in explain(*line.split())


def test_name_of_a_snapshot_is_not_corrected_to_its_volume() -> None:
    assert "did you mean" not in suggest_name("database@a", ["database", "logs"])
    assert "did you mean shop@acme?" in suggest_name("shop@acne", ["shop", "shop@acme"])


@pytest.mark.parametrize("name", ["db", "database"])
def test_suffix_of_a_name_is_not_dropped(name: str) -> None:
    assert "find the option for ':ro'" in suggest_name(f"{name}:ro", [name, "logs"])


def test_omitted_first_argument_is_explained_too() -> None:
    with pytest.raises(UserError, match=r"give NAME \(.*volume.*\) and SNAPSHOT \(.*\), in this order"):
        parse_arguments(["snapshot", "delete", "nightly"])


@pytest.mark.parametrize("words", [["--chap-password", "hunter2"], ["--password=hunter2"], ["password=hunter2"]])
def test_password_is_not_printed(words: list[str]) -> None:
    with pytest.raises(UserError, match="password") as raised:
        parse_arguments(["host", "add", "iqn.2026-11.org.example:a", *words])
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("secret", ["-phunter2", "-p2hunter", "--password:hunter2", "--password -xhunter2"])
@pytest.mark.parametrize("command", ["host add h", "host create h"])
def test_secret_that_is_attached_to_an_option_is_not_printed(command: str, secret: str) -> None:
    assert "hunter" not in explain(*command.split(), *secret.split())
