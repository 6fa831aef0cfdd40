"""The parser of ``pairvol``, which imports and declares only the commands of the first word. [IO]"""

import argparse
import re
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from pathlib import Path, PurePath
from typing import Any

from storage_model.errors import UserError
from storage_model.process.locations import SYSTEM_STATE_DIR
from target.api.protocol import JsonObject
from target.cli.help_format import HelpFormatter
from target.cli.manual import find_manual
from target.cli.table import CCI_NAMES, CLIENT_WORDS, NOUNS, TASKS, WORDS, load_commands, summarize_word
from target.command_framework.command import Command, UsageError
from target.command_framework.parser import OneLineParser
from target.management.pair_control.exit_codes import USER_ERROR

_EPILOG = f"""\
examples:
  pairvol serve --volume 1G                serve a volume from memory
  pairvol run -- make test                 run a test against a temporary array
  pairvol init berlin --address 192.0.2.1  set up the first of two sites
  pairvol volume add --help                show the options of a command

A command that would lose data, snapshots, redundancy or a host's disk lists the losses and changes nothing, unless you
confirm them, on a terminal or with --accept KIND:OBJECT. --dry-run prints its plan.

exit status (health, run and cci have their own; see their --help):
  0    success
  1    the command has run, but its goal was not reached: a timeout, or replicas that differ
  2    invalid arguments, or a refused command
  3    the array is unreachable
  130  Ctrl-C

manual (start with index.md; messages name its pages, such as recovery.md):
  {find_manual()}
"""
_INFORMATION_FLAGS = ("-h", "--help", "--version")
_FLAGS_WITHOUT_VALUE = (*_INFORMATION_FLAGS, "--json", "--force", "--dry-run", "--script")
_SCRIPT_OPTION = re.compile(r"--?s[ckr][cript]{1,5}s?(=.*)?")


class _PrintVersion(argparse.Action):
    def __call__(self, parser: argparse.ArgumentParser, *_: object, **__: object) -> None:
        from storage_model.process.version import VERSION  # imported lazily: in a checkout, it runs git

        print(parser.prog, VERSION)
        parser.exit()


def parse_arguments(arguments: Sequence[str], program: str = "pairvol") -> argparse.Namespace:
    """Parse the command line. If ``program`` has the name of a CCI command, that command is implied.

    In the result, ``command`` is the ``Command`` object and ``verb`` its name, and ``grant_paths`` is the
    function :func:`_grant_paths`. Raises UserError or, after --help or --version, SystemExit.
    """
    if (name := PurePath(program).name) in CCI_NAMES:
        arguments = ["cci", name, *arguments]

    words, rest = _split_words(arguments)
    commands = load_commands(words[0]) if words and words[0] in WORDS else []
    command = next((each for each in commands if each.name.split() == words), None)
    if command is not None:
        return _parse_command(command, rest)

    # "pairvol" and "pairvol NOUN" print their lists of commands.
    if _is_incomplete(words) and (not rest or set(rest).intersection(_INFORMATION_FLAGS)):
        request = ["--version"] if "--version" in rest else [*words, "--help"]
        parser = argument_parser(commands) if commands else build_overview()
        return parser.parse_args(request)

    from target.cli.command_advice import explain_command  # imported lazily: a valid command does not need it

    raise UsageError(explain_command(words), USER_ERROR)


def is_for_shell(arguments: Sequence[str]) -> bool:
    """Return True if the command line, which may be invalid, asks for a script. A shell then reads the output.

    A misspelt ``--script`` counts too. The arguments of ``pairvol run`` may be those of another program.
    """
    words, rest = _split_words(arguments)
    has_option = any(_SCRIPT_OPTION.fullmatch(each) for each in rest)
    return has_option and words != ["run"] and not set(rest).intersection(_INFORMATION_FLAGS)


def is_client(arguments: Sequence[str]) -> bool:
    """Return True if the command line, which may be invalid, starts with one of ``CLIENT_WORDS``."""
    words, _ = _split_words(arguments)
    return bool(words) and words[0] in CLIENT_WORDS


def _parse_command(command: Command, arguments: list[str]) -> argparse.Namespace:
    parser = OneLineParser(command.name, command.replaced_options, **_describe_command(command))
    command.declare(parser)
    parser.set_defaults(verb=command.name, command=command, grant_paths=_grant_paths)
    try:
        return parser.parse(command.translate(arguments))
    except UserError as error:
        raise UsageError(error, command.error_status) from None


def _grant_paths(state_dir: Path, command: str, request: JsonObject) -> AbstractAsyncContextManager[None]:
    """Return the context in which the array with ``state_dir`` can reach the paths that ``request`` names."""
    if state_dir.name != SYSTEM_STATE_DIR.name and "file" not in request:
        return nullcontext()
    from target.cli.paths.commands import grant_paths  # slow to import

    return grant_paths(state_dir, command, request)


def _is_incomplete(words: Sequence[str]) -> bool:
    """Return True if a command's name needs a further word."""
    return not words or (len(words) == 1 and words[0] in NOUNS)


def _split_words(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the words that should name the command, and all other arguments.

    Options with a value, such as ``-a DIR``, may precede the words.
    """
    words: list[str] = []
    rest: list[str] = []
    remaining = list(arguments)
    while remaining and _is_incomplete(words):
        argument = remaining.pop(0)
        if argument == "help":
            rest.append("--help")
        elif not argument.startswith("-"):
            words.append(argument)
        else:
            # The command is not known yet, so its declarations cannot show whether the next word is a value.
            rest.append(argument)
            has_value = argument == "-a" or (argument.startswith("--") and "=" not in argument)
            if remaining and has_value and argument not in _FLAGS_WITHOUT_VALUE:
                rest.append(remaining.pop(0))
    return words, rest + remaining


def _describe_command(command: Command) -> dict[str, Any]:
    """Return the settings of the parser that make up the command's --help."""
    return {
        "description": command.description or command.help,
        "epilog": command.epilog,
        "formatter_class": HelpFormatter,
    }


def _build_root() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "pairvol",
        description="A user-space iSCSI target with synchronous replication between two sites.",
        epilog=_EPILOG,
        formatter_class=HelpFormatter,
    )
    parser.add_argument("--version", action=_PrintVersion, nargs=0, help="print the version, with its commit, and exit")
    return parser


def build_overview() -> argparse.ArgumentParser:
    """Return the parser for ``pairvol --help``. argparse cannot group subcommands, so they are listed as arguments."""
    parser = _build_root()
    parser.usage = "pairvol COMMAND [ARGUMENT ...]"
    for task, words in TASKS.items():
        section = parser.add_argument_group(task)
        for word in words:
            section.add_argument(word, help=summarize_word(word))
    return parser


def argument_parser(commands: Sequence[Command] | None = None) -> argparse.ArgumentParser:
    """Declare ``commands``, or all, for the lists of verbs in --help, the manual pages and the completions."""
    parser = _build_root()
    by_noun = {"": parser.add_subparsers(required=True, metavar="COMMAND")}
    for command in load_commands() if commands is None else commands:
        noun, _, verb = command.name.rpartition(" ")
        if noun not in by_noun:
            group = by_noun[""].add_parser(
                noun, help=NOUNS[noun], description=NOUNS[noun], formatter_class=HelpFormatter
            )
            by_noun[noun] = group.add_subparsers(title="commands", required=True, metavar="COMMAND")
        command.declare(by_noun[noun].add_parser(verb, help=command.help, **_describe_command(command)))
    return parser
