"""The choice of a command from the command line, and the advice for a command or an option that does not exist."""

import re
from collections.abc import Callable

import pytest

from target.cli.main import main
from target.cli.table import NOUNS, WORDS, load_commands, summarize_word


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("staus", "unknown command 'staus': did you mean status? (pairvol has demo, init, join, "),
        ("pair slpit db", "unknown command 'pair slpit': did you mean split? (pairvol pair has split, resync, "),
        ("horctakeover -g shop", "; use pairvol cci horctakeover ("),
        ("takeover db", "; use pairvol pair takeover ("),
        ("reload", "; use pairvol config reload ("),
        ("remove db", "; use pairvol volume remove or pairvol host remove or "),
        ("witness frob", "unknown command 'witness frob'; pairvol witness has "),
        ("volum add db 1G", "did you mean volume?"),
        ("snapshot delte db a", "did you mean delete?"),
        ("volume delete db", "; use pairvol volume remove (remove a volume, at both sites)\n"),
        ("volume resize db 2G", "; use pairvol volume grow ("),
        ("snapshot rollback db a", "; use pairvol snapshot restore ("),
        ("zebra list", "unknown command 'zebra'; pairvol has demo, "),
        ("-a DIR list", "; use pairvol volume list or "),
        ("backup --dry-run", "unknown command 'backup'; pairvol backup has "),
        ("--volume 1G", "no command is given; to start an array, use pairvol serve"),
        ("serve --dry-run", "--dry-run: use pairvol config check"),
        ("pair resync db --good p", "--good: use --from SITE"),
        ("pair split db -rw", "-rw: use --writable"),
        ("pair takeover db --force --yes-i-know db", ": use --accept"),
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


@pytest.mark.parametrize("noun", NOUNS)
def test_noun_alone_lists_its_verbs(noun: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exited:
        main([noun])
    listed = re.findall(r"^    (\w+)", capsys.readouterr().out, re.MULTILINE)
    assert exited.value.code == 0 and [f"{noun} {verb}" for verb in listed] == [
        each.name for each in load_commands(noun)
    ]


@pytest.fixture
def read_help(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Callable[[str], str]:
    def read(command: str) -> str:
        with pytest.raises(SystemExit):
            main([*command.split(), "--help"])
        return capsys.readouterr().out

    monkeypatch.setenv("COLUMNS", "80")
    return read


def test_help_groups_all_commands_by_task(read_help: Callable[[str], str]) -> None:
    text = read_help("")
    assert re.search(r"\n\nmonitor:\n  status +show the sites", text)
    assert tuple(re.findall(r"^  ([a-z]+)  ", text, re.MULTILINE)) == WORDS


def test_overview_has_the_help_text_of_each_one_word_command() -> None:
    rows = {each.name: each.help for each in load_commands() if " " not in each.name}
    assert {word: summarize_word(word) for word in WORDS if word not in NOUNS} == rows


def test_every_help_fits_80_columns_and_breaks_no_option(read_help: Callable[[str], str]) -> None:
    names = "", *NOUNS, *(each.name for each in load_commands())
    lines = [line for name in names for line in read_help(name).splitlines()]
    assert [line for line in lines if len(line) > 80 or re.search(r"--\S+-$", line)] == []


def test_help_wraps_a_table_within_its_last_column(read_help: Callable[[str], str]) -> None:
    assert re.search(r"\n  1  at risk: .*\n     foreseeable\n  2  no service", read_help("health"))
