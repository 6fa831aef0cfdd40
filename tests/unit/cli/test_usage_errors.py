"""Each kind of usage error has a fix, for every command and argument of the command table."""

import argparse

import pytest

from storage_model.errors import UserError, suggest_name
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
    names = ["db" for action in parser._actions if action.required and not action.option_strings]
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
        ("volume remove db --yes", ": use --accept"),
        ("volume remove db log", "any value besides NAME needs its option; pairvol volume remove has --erase, "),
        ("volume remove db --erase=false", "only if you want its effect"),
        ("volume remove db erase=no", "--erase is off unless it is given"),
        ("volume remove db@a", "names a snapshot, but this command takes a whole volume"),
        ("volume add db -1G", "; give the total size"),
        ("volume add db 1G active-active", ": use --active-active"),
        ("volume add db 1G --local --active-active", "; give only one of them"),
        ("volume add db size=1G", "SIZE is an argument without an option"),
        ("volume add db 1G --every 1h", "other commands have --every: pairvol snapshot schedule, backup add"),
        ("volume grow tank/db 1G", "give the name alone, such as db"),
        ("volume list --site paris", "or select it with -a"),
        ("volume list --zebra", "unknown option --zebra; pairvol volume list has --json, --array, "),
        ("volume verify db --wait", "that is the default"),
        ("status --name db", "NAME is an argument without an option"),
        ("snapshot create tank/db@a", "as two arguments: db a"),
        ("snapshot schedule db --keep 7d --keep 4w", "give all rules in one list"),
        ("init rome --address 192.0.2.1 --address 198.51.100.1", "--address is given twice; it takes one value"),
        ("cci pairsplit -g shop -g mail", "-g is given twice"),
        ("host set h --read-only --no-read-only", "--read-only cannot be combined with --no-read-only"),
        ("cci pairdisplay -gshop", "put a space between -g and its value"),
        ("host add --volume db h", "before --volume, which takes all arguments that follow it"),
        ("site set paris", "add one of these: --link-address, "),
    ],
)
def test_wrong_argument_has_a_fix(line: str, advice: str) -> None:
    assert advice in explain(*line.split())


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("volume add db 1G --replicas 2", "use --active-active"),
        ("volume add db --size 1G --zebra --mirrors 1", "use --active-active"),
        ("lvcreate -L 1G -m1 vg0", "use --active-active"),
        ("resource-group create shop --place-count 2", "use --active-active"),
        ("volume add db 1G -o encryption=on", "on an encrypted device"),
        ("volume add db 1G --read-only", "use --write-protected"),
        ("volume set db readonly=on", "use --read-only with pairvol host add"),
        ("volume add db 1G --chap-user a", "pairvol host add requires it"),
        ("volume remove db -n", "use --dry-run"),
        ("destroy -nv tank/db@a", "use --dry-run"),
        ("volume destroy db --dry-run", "put --dry-run after the command"),
        ("host add h --volume db write_protect=1", "use --read-only"),
        ("acl create h --volume db write_protect=1", "use --read-only"),
        ("volume set db refquota=1G", "a volume has no quota besides its size"),
        ("snapshot hold keep db@a", "a snapshot cannot be held"),
        ("hold keep tank/db@a", "a snapshot cannot be held"),
        ("snapshot restore db a --to-resource new", "without overwriting the volume"),
        ("portals create 192.0.2.1", "also give the current ones"),
        ("/iscsi/iqn.2003-01.org.example:a/tpg1/luns delete 0", "; use pairvol host remove IQN --volume NAME"),
        ("forget --keep-daily 7", "for backup vault: unknown option --keep-daily: use --keep"),
        ("resource create paris db", "without either, a volume has no replica"),
        ("volume set-property db DrbdOptions/Net/protocol C", "use --active-active"),
        ("schedule create nightly --keep-remote 30", "pairvol backup vault --keep only to backups"),
        ("key add", "pairvol has no encryption"),
        ("path grant /srv -n", "has no dry run"),
        ("cci paircreate -g shop -n", "use --dry-run"),  # some versions of argparse expand it to -nocopy
    ],
)
def test_advice_keeps_the_requested_protection(line: str, advice: str) -> None:
    error = explain(*line.split())
    assert advice in error and "omit" not in error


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
        ("restore latest --target /srv/out", "snapshot restore"),
        ("snapshot resource restore --from-snapshot a --to-resource=new", "snapshot restore"),
        ("snapshot release db a", "backup release"),
        ("backup mount /mnt", "snapshot export"),
        ("backup umount /mnt", "snapshot unexport"),
    ],
)
def test_command_for_other_data_is_not_advised(line: str, wrong: str) -> None:
    assert wrong not in explain(*line.split())


@pytest.mark.parametrize("line", ["resource delete paris logs", "host delete h db", "snapshot rollback paris db a"])
def test_destructive_command_is_not_advised_if_it_would_drop_a_word(line: str) -> None:
    error = explain(*line.split())
    assert "may destroy more than you mean" in error and "use pairvol" not in error


def test_command_for_a_guessed_noun_states_how_it_reads_the_name() -> None:
    assert "host set applies only if 'discovery_auth' is IQN" in explain("set", "discovery_auth", "userid=alice")


@pytest.mark.parametrize("name", ["db", "database"])
def test_suffix_of_a_name_is_not_dropped(name: str) -> None:
    assert "find the option for ':ro'" in suggest_name(f"{name}:ro", [name, "logs"])


def test_omitted_first_argument_is_explained_too() -> None:
    with pytest.raises(UserError, match=r"give NAME \(.*volume.*\) and SNAPSHOT \(.*\), in this order"):
        parse_arguments(["snapshot", "delete", "nightly"])


@pytest.mark.parametrize("words", [["--chap-password", "hunter2"], ["--password=hunter2"], ["password=hunter2"]])
def test_password_option_names_the_secret_file_and_is_not_printed(words: list[str]) -> None:
    with pytest.raises(UserError, match="use --chap-secret-file") as raised:
        parse_arguments(["host", "add", "iqn.2026-11.org.example:a", *words])
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("secret", ["-phunter2", "-p2hunter", "--password:hunter2", "--password -xhunter2"])
@pytest.mark.parametrize("command", ["host add h", "host create h"])
def test_secret_that_is_attached_to_an_option_is_not_printed(command: str, secret: str) -> None:
    assert "hunter" not in explain(*command.split(), *secret.split())
