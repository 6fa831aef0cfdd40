"""The choice of a command from the command line, and the advice for a command or an option that does not exist."""

import re
from collections.abc import Callable

import pytest

from target.cli.habits import REPLACEMENTS
from target.cli.main import main
from target.cli.table import NOUNS, WORDS, load_commands


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("staus", "unknown command 'staus': did you mean status? (pairvol has demo, init, join, "),
        ("pair slpit db", "unknown command 'pair slpit': did you mean split? (pairvol pair has split, resync, "),
        ("watch db", "unknown command 'watch'; use pairvol status --watch\n"),
        ("-a DIR failover db", "unknown command 'failover'; use pairvol pair swap; only if the other site is lost, "),
        ("volchk db", "; use pairvol cci pairvolchk ("),
        ("horctakeover -g shop", "; use pairvol cci horctakeover ("),
        ("volume replace db", "unknown command 'volume replace'; use pairvol volume move ("),
        ("takeover db", "; use pairvol pair takeover ("),
        ("reload", "; use pairvol config reload ("),
        ("pair verify db", "unknown command 'pair verify'; use pairvol volume verify ("),
        ("volume split db", "; use pairvol pair split ("),
        ("remove db", "; use pairvol volume remove or pairvol host remove or "),
        ("witness list", "unknown command 'witness list'; use pairvol status ("),
        ("witness frob", "unknown command 'witness frob'; pairvol witness has "),
        ("volum add db 1G", "did you mean volume?"),
        ("snapshot delte db@a", "did you mean delete?"),
        ("list snapshots", "; use pairvol snapshot list ("),
        ("lvs", "; use pairvol volume list ("),
        ("lvextend -L +5G vg0/db", "; use pairvol volume grow ("),
        ("volume db delete", "; use pairvol volume remove (remove a volume, at both sites)"),
        ("volume destroy tank/db@a", "; use pairvol snapshot delete ("),
        ("volume recover db", "; use pairvol snapshot restore ("),
        ("snapshot db before-delete", "; use pairvol snapshot create ("),
        ("rename a b", "a volume cannot be renamed"),
        ("volume-definition set-size db 0 2G", "; use pairvol volume grow ("),
        ("/iscsi/iqn.2003-01.org.example:a/tpg1/acls create x", "; use pairvol host add ("),
        ("--lld iscsi --op new --mode logicalunit -b /dev/sdb", "-b: use --block 512|4096 (block size); use --file"),
        ("vd set-size db 0 2G", "(usage: pairvol volume grow NAME [SIZE]; see pairvol volume grow --help)"),
        ("rollback tank/db@a", "as two arguments: db a (usage: pairvol snapshot restore NAME SNAPSHOT; "),
        ("create -V 1G tank/db", "give the name alone, such as db"),
        ("create db --every 1h", "put --every after the command; backup add applies only if 'db' is NAME"),
        ("lun create db", "; use pairvol host add IQN --volume NAME"),
        ("sessions detail", "; use pairvol host list ("),
        ("error-reports list", "; use pairvol events ("),
        ("zebra list", "unknown command 'zebra'; pairvol has demo, "),
        ("-a DIR list", "; use pairvol volume list or "),
        ("stats", "; use pairvol status for the space"),
        ("node create rome", "there are at most two sites"),
        ("remote create s3 offsite", "not to S3"),
        ("/backstores/ramdisk create rd0 1G", "pairvol serve --volume SIZE keeps one in memory"),
        ("resource list --faulty", "--faulty: pairvol health"),
        ("status -x", "-x: use pairvol health"),
        ("luns", "; use pairvol volume list ("),
        ("snapshots", " or pairvol backup list ("),
        ("storage-pool list", "there are no pools; pairvol site set --store"),
        ("backup --dry-run", "; use pairvol backup add ("),
        ("--read-only host add x", "put --read-only after the command"),
        ("--volume 1G", "no command is given; to start an array, use pairvol serve"),
        ("serve --check", "--check: use pairvol config check"),
        ("status --follow", "--follow: use --watch"),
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


def test_every_help_fits_80_columns_and_breaks_no_option(read_help: Callable[[str], str]) -> None:
    names = "", *NOUNS, *(each.name for each in load_commands())
    lines = [line for name in names for line in read_help(name).splitlines()]
    assert [line for line in lines if len(line) > 80 or re.search(r"--\S+-$", line)] == []


def test_help_wraps_a_table_within_its_last_column(read_help: Callable[[str], str]) -> None:
    assert re.search(r"\n  1  at risk: .*\n     foreseeable\n  2  no service", read_help("health"))
