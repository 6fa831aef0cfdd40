"""The command-line parser of ``pairctl``: the common options, and a subparser for each row of the table. [IO]"""

import argparse
import os
from pathlib import PurePath

from initiator_shim.chap_arguments import add_chap_arguments
from initiator_shim.pairctl.cci import parse_instance, translate_cci_options
from initiator_shim.pairctl.commands.registry import CliCommand, add_dry_run
from initiator_shim.pairctl.commands.selection import parse_seconds
from initiator_shim.pairctl.commands.table import COMMANDS, NOUNS
from initiator_shim.pairctl.exit_codes import USER_ERROR
from initiator_shim.pairctl.profile import FROM_PROFILE, find_profile
from storage_model import __version__
from storage_model.process.locations import default_state_dir

_DEFAULT_ARRAY_URL = "iscsi://127.0.0.1:3260"

EPILOG = """\
NAME is a pair or a consistency group; use -g GROUP or -d PAIR to be explicit. A command on a group is atomic: if the
state of one pair does not allow it, no pair is changed.
--array may be either array of a pair, but verify, and resync without --good or a swap option, need the P-VOL's array.
--array, --timeout-seconds and the CHAP options may also follow the verb.
The Hitachi CCI names (paircreate, pairsplit, ...) are aliases, and also work as symbolic links to pairctl.

exit status:
  0    success
  2    invalid arguments, no such pair, a refused management command, or the array is unreachable
  3    wait: the state was not reached in time
  130  Ctrl-C
  221  the array rejected the command (CCI's EX_CMDRJE, command rejected)
  228  the pair's state does not allow the command (EX_INVSTP, invalid state)
  234  create or resync --wait: an error has suspended the pair (EX_EWSUSE)
volchk, curchk, evtwait and takeover report their result in the exit status (see pairctl VERB --help), and use 242
instead of 2.
"""


def parse_arguments(arguments: list[str], program: str = "pairctl") -> argparse.Namespace:
    """Parse the command line. If ``program`` has the CCI name of a command, that command is implied.

    In the result, ``command`` is the command's row and ``verb`` its name. Raises SystemExit on a usage error, --help or
    --version.
    """
    name = PurePath(program).name
    if any(name == command.cci_name for command in COMMANDS):
        arguments = [name, *arguments]
    by_word = {word: command for command in COMMANDS for word in (command.name.split()[0], command.cci_name)}
    command = next((by_word[argument] for argument in arguments if argument in by_word), None)
    parser = argument_parser(_default_array_url(arguments))
    try:
        return parser.parse_args(translate_cci_options(arguments, command.name if command else ""))
    except SystemExit as usage_error:
        if usage_error.code == USER_ERROR and command is not None:  # some commands report a result with that status
            raise SystemExit(command.error_status) from None
        raise


def _default_array_url(arguments: list[str]) -> str:
    """Return the default for --array: the first that applies of these sources.

    They are --profile, $PAIRCTL_ARRAY_<instance>, $PAIRCTL_ARRAY, $PAIRCTL_PROFILE, the local state directory, the
    default profile, and the loopback address.

    The CCI instance number comes from -I or $HORCMINST. In CCI it selects a file such as /etc/horcm0.conf.
    """
    instance = parse_instance(arguments) or os.environ.get("HORCMINST", "")
    state_dir = default_state_dir()
    is_local = "PAIRVOL_STATE_DIR" in os.environ or os.path.exists(state_dir / "config.d")
    if any(argument.partition("=")[0] == "--profile" for argument in arguments):
        return FROM_PROFILE
    default = str(state_dir) if is_local else _DEFAULT_ARRAY_URL
    if os.environ.get("PAIRCTL_PROFILE") or (not is_local and os.path.exists(find_profile())):
        default = FROM_PROFILE
    return os.environ.get(f"PAIRCTL_ARRAY_{instance}", os.environ.get("PAIRCTL_ARRAY", default))


def argument_parser(default_array: str = _DEFAULT_ARRAY_URL) -> argparse.ArgumentParser:
    """Build the argument parser, which is also the source of the manual page and the shell completion."""
    parser = argparse.ArgumentParser(
        prog="pairctl",
        description="Manage pairvol arrays: their health, volumes, hosts and replicated pairs.",
        epilog=EPILOG,
        allow_abbrev=False,  # otherwise a verb's --mutual would be an ambiguous abbreviation of these options
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    _add_session_options(parser, default_array, 10.0)
    add_chap_arguments(parser)
    parser.add_argument("--version", action="version", version=f"%(prog)s {__version__}")
    verbs_by_noun = {"": parser.add_subparsers(dest="verb", required=True, metavar="VERB")}
    for command in COMMANDS:
        noun = command.name.rpartition(" ")[0]
        if noun not in verbs_by_noun:
            group = verbs_by_noun[""].add_parser(noun, help=NOUNS[noun], description=NOUNS[noun])
            verbs_by_noun[noun] = group.add_subparsers(required=True, metavar="COMMAND", help="one of these:")
        _add_command(verbs_by_noun[noun], command)
    return parser


def _add_command(verbs: "argparse._SubParsersAction[argparse.ArgumentParser]", command: CliCommand) -> None:
    is_wrapped = command.description and not command.epilog  # an epilog is formatted by hand
    parser = verbs.add_parser(
        command.name.split()[-1],
        aliases=[command.cci_name] if command.cci_name else [],
        help=command.help,
        description=command.help if command.description is None else command.description,
        epilog=command.epilog,
        formatter_class=argparse.HelpFormatter if is_wrapped else argparse.RawDescriptionHelpFormatter,
    )
    command.add_arguments(parser)
    if command.dry_run is not None:
        add_dry_run(parser)
    # No defaults here: they would override options given before the verb.
    _add_session_options(parser, argparse.SUPPRESS, argparse.SUPPRESS)
    if not command.has_own_chap_options:
        add_chap_arguments(parser, argparse.SUPPRESS)
    parser.set_defaults(verb=command.name, command=command)


def _add_session_options(parser: argparse.ArgumentParser, array: str, timeout_seconds: float | str) -> None:
    """Add --array and --timeout-seconds with the given defaults, and --profile."""
    default = "" if array == argparse.SUPPRESS else " (default %(default)s)"
    parser.add_argument(
        "-a",
        "--array",
        default=array,
        metavar="DIR|URL|SITE",
        help=f"the array: its state directory, iscsi://HOST:PORT[/IQN], or a site of the profile{default}",
    )
    parser.add_argument(
        "--profile",
        default=array if array == argparse.SUPPRESS else None,
        metavar="NAME|FILE",
        help="read the arrays and accounts from ~/.config/pairvol/NAME.toml or FILE (default $PAIRCTL_PROFILE, or"
        " the name pairctl)",
    )
    parser.add_argument(
        "--timeout-seconds",
        type=parse_seconds,
        default=timeout_seconds,
        metavar="S",
        help=f"timeout for each command to the array{default}",
    )
