"""The choice of a command from the command line, and the advice for a command or an option that does not exist."""

import re

import pytest

from target.cli.main import main
from target.cli.table import NOUNS, REPLACEMENTS, WORDS, load_commands


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("staus", "unknown command 'staus': did you mean status? (pairvol has demo, serve, shim, "),
        ("pair slpit db", "unknown command 'pair slpit': did you mean split? (pairvol pair has split, resync, "),
        ("watch db", "unknown command 'watch'; use pairvol status --watch\n"),
        ("-a DIR failover db", "unknown command 'failover'; use pairvol pair takeover\n"),
        ("volchk db", "; use pairvol cci pairvolchk\n"),
        ("horctakeover -g shop", "; use pairvol cci horctakeover\n"),
        ("volume replace db", "unknown command 'volume replace'; use pairvol volume move\n"),
        ("takeover db", "; use pairvol pair takeover\n"),
        ("reload", "; use pairvol config reload\n"),
        ("pair verify db", "unknown command 'pair verify'; use pairvol volume verify\n"),
        ("volume split db", "; use pairvol pair split\n"),
        ("remove db", "; use pairvol volume remove or pairvol host remove or "),
        ("witness list", "unknown command 'witness list' (pairvol witness has "),
        ("--volume 1G", "no command in '--volume 1G'; to start an array, use pairvol serve"),
        ("serve --check", "--check: use pairvol config check"),
        ("status --follow", "--follow: use --watch"),
        ("pair resync db --good p", "--good p: use --from SITE"),
        ("pair split db -rw", "-rw: use --writable"),
        ("pair takeover db --force --yes-i-know db", ": use --force alone"),
        ("pair resync db --form berlin", "did you mean --from?"),
        ("pair resync db --incomplete", "--incomplete requires --from SITE; add --from"),
        ("volume set db", "no setting is given; add --active-active"),
        ("status --interval 2", "add --watch"),
        ("init rome --address 127.0.4.3/24", "omit /24"),
        ("init rome --address iscsi://127.0.4.3", "omit iscsi://"),
        ("init rome --address [::1]:3260", "a port is set with --iscsi-port"),
        ("status -a iscsi://127.0.4.256", "four numbers from 0 to 255"),
    ],
)
def test_wrong_command_line_gets_one_line_with_the_right_one(
    line: str, advice: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(line.split()) == 2
    output, error = capsys.readouterr()
    assert advice in error and error.count("\n") == 1 and not output


def test_each_replacement_is_a_command_and_replaces_none() -> None:
    names = {command.name for command in load_commands()}
    assert names.isdisjoint(REPLACEMENTS) and not set(WORDS).intersection(REPLACEMENTS)
    for replacement in REPLACEMENTS.values():
        assert any(re.match(rf"{name}\b", replacement) for name in (*names, "--version")), replacement


@pytest.mark.parametrize("noun", NOUNS)
def test_noun_alone_lists_its_verbs(noun: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exited:
        main([noun])
    listed = re.findall(r"^    (\w+)", capsys.readouterr().out, re.MULTILINE)
    assert exited.value.code == 0 and [f"{noun} {verb}" for verb in listed] == [
        each.name for each in load_commands(noun)
    ]
