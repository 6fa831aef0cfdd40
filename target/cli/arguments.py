"""The parser of ``pairvol``, which imports and declares only the commands of the first word. [IO]"""

import argparse
from collections.abc import Sequence
from pathlib import PurePath

from storage_model.errors import ErrorCode, UserError, did_you_mean
from target.cli.command import Command
from target.cli.parser import OneLineParser
from target.cli.table import CCI_NAMES, NOUNS, REPLACEMENTS, WORDS, load_commands
from target.pair_control.exit_codes import USER_ERROR

_EPILOG = """\
examples:
  pairvol serve --volume 1G                   serve a volume from memory
  pairvol run -- make test                    run a command against a temporary array
  pairvol init berlin --address 192.0.2.1     set up the first of two sites

A command that would lose data, snapshots, redundancy or a host's disk lists the losses and changes nothing, unless you
add --force. --dry-run prints its plan.

exit status (health, run and cci have their own; see their --help):
  0    success
  1    the command has run, but its goal was not reached: a timeout, or replicas that differ
  2    invalid arguments, or a refused command
  3    the array is unreachable
  130  Ctrl-C
"""
_INFORMATION_FLAGS = ("-h", "--help", "--version")
_FLAGS_WITHOUT_VALUE = (*_INFORMATION_FLAGS, "--json", "--force", "--dry-run")


class UsageError(UserError):
    """Invalid arguments. Some commands report a result in the usual exit status, and so have another for errors."""

    def __init__(self, error: UserError, exit_status: int) -> None:
        super().__init__(error.problem, fix=error.fix, code=ErrorCode.INVALID_REQUEST)
        self.exit_status = exit_status


class _PrintVersion(argparse.Action):
    def __call__(self, parser: argparse.ArgumentParser, *_: object, **__: object) -> None:
        from storage_model.process.version import VERSION  # imported lazily: in a checkout, it runs git

        print(parser.prog, VERSION)
        parser.exit()


def parse_arguments(arguments: Sequence[str], program: str = "pairvol") -> argparse.Namespace:
    """Parse the command line. If ``program`` has the name of a CCI command, that command is implied.

    In the result, ``command`` is the command's row and ``verb`` its name. Raises UserError or, after --help or
    --version, SystemExit.
    """
    if (name := PurePath(program).name) in CCI_NAMES:
        arguments = ["cci", name, *arguments]
    try:
        words, rest = _split_words(arguments)
    except UserError as error:
        raise UsageError(error, USER_ERROR) from None
    commands = load_commands(*words[:1])
    command = next((each for each in commands if each.name.split() == words), None)
    if command is None:
        return argument_parser(commands).parse_args([*words, "--version" if "--version" in rest else "--help"])
    try:
        return argument_parser([command]).parse_args([*words, *command.translate(rest)])
    except UserError as error:
        raise UsageError(error, command.error_status) from None


def _split_words(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the words that name the command, and all other arguments. Raises UserError for an unknown command.

    Options with a value, such as ``-a DIR``, may precede the words.
    """
    words: list[str] = []
    rest: list[str] = []
    remaining = list(arguments)
    while remaining and (not words or (len(words) == 1 and words[0] in NOUNS)):
        argument = remaining.pop(0)
        if argument == "help":
            rest.append("--help")
        elif not argument.startswith("-"):
            words.append(argument)
            _check_words(words)
        else:
            has_value = argument == "-a" or (argument.startswith("--") and "=" not in argument)
            takes_next = remaining and has_value and argument not in _FLAGS_WITHOUT_VALUE
            rest += [argument, *([remaining.pop(0)] if takes_next else [])]
    if rest and not words and not set(rest).intersection(_INFORMATION_FLAGS):
        raise UserError(
            f"no command in {' '.join(rest)!r}", fix="to start an array, use pairvol serve (see pairvol --help)"
        )
    return words, rest + remaining


def _check_words(words: list[str]) -> None:
    """Raise UserError, which names the likely command, unless some command starts with ``words``."""
    *noun, word = words
    known = [each.name.split()[1] for each in load_commands(*noun)] if noun else WORDS
    if word in known:
        return
    problem = f"unknown command {' '.join(words)!r}"
    if replacement := REPLACEMENTS.get(" ".join(words)):
        raise UserError(problem, fix=f"use pairvol {replacement}")
    elsewhere = [f"pairvol {each.name}" for each in load_commands() if each.name.split()[-1] == word]
    if elsewhere and (not noun or (len(elsewhere) == 1 and not did_you_mean(word, known))):
        raise UserError(problem, fix=f"use {' or '.join(elsewhere)}")
    choices = f"{' '.join(['pairvol', *noun])} has {', '.join(known)}"
    guess = did_you_mean(word, known)
    raise UserError(f"{problem}{guess} ({choices})", fix="" if guess else "use one of those")


def argument_parser(commands: Sequence[Command] | None = None) -> argparse.ArgumentParser:
    """Build the parser of ``commands``, or of all, which is also the source of the manual pages and completions."""
    parser = OneLineParser(
        "pairvol",
        description="A user-space iSCSI target with synchronous replication between two sites.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action=_PrintVersion, nargs=0, help="print the version, with its commit, and exit")
    by_noun = {"": parser.add_subparsers(required=True, metavar="COMMAND")}
    for command in load_commands() if commands is None else commands:
        noun, _, verb = command.name.rpartition(" ")
        if noun not in by_noun:
            group = by_noun[""].add_parser(noun, help=NOUNS[noun], description=NOUNS[noun])
            by_noun[noun] = group.add_subparsers(required=True, metavar="COMMAND")
        is_wrapped = command.description and not command.epilog  # an epilog is formatted by hand
        subparser = by_noun[noun].add_parser(
            verb,
            help=command.help,
            description=command.description or command.help,
            epilog=command.epilog,
            formatter_class=argparse.HelpFormatter if is_wrapped else argparse.RawDescriptionHelpFormatter,
        )
        command.declare(subparser)
        subparser.set_defaults(verb=command.name, command=command, replaced_options=command.replaced_options)
    return parser
