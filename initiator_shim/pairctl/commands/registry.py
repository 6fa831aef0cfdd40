"""The definition of a management command of ``pairctl``: its arguments, its request and the text of its result. [IO]"""

import argparse
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from initiator_shim.pairctl.exit_codes import OK
from storage_model.protocol.management import JsonObject

NOUNS = {
    "config": "show the configuration",
    "host": "add, remove and list hosts",
    "link": "change the replication link",
    "portal": "change the iSCSI addresses",
    "site": "replace a lost site",
    "snapshot": "create, list, export, restore and delete snapshots",
    "volume": "add, grow, replace, remove and list volumes",
    "witness": "change the witness",
}
"""The help text of the first word of each two-word command."""


@dataclass(frozen=True, slots=True)
class CliCommand:
    """A command such as ``volume add``, which the array executes under the same ``name``.

    ``add_arguments`` defines its options; their destinations must differ from those of pairctl's common options.
    ``build_request`` returns the arguments to send, or raises UserError. ``format_result`` returns the text to print
    without --json, and ``exit_status`` the exit status for a result.
    """

    name: str
    help: str
    format_result: Callable[[JsonObject], str]
    add_arguments: Callable[[argparse.ArgumentParser], object] = lambda parser: None
    build_request: Callable[[argparse.Namespace], JsonObject] = lambda args: {}
    exit_status: Callable[[JsonObject], int] = lambda result: OK
    epilog: str | None = None


def format_table(rows: Sequence[Sequence[str]]) -> str:
    """Return ``rows`` as lines with aligned columns."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)


def add_commands(verbs: Any, commands: list[CliCommand]) -> list[Any]:
    """Add ``commands`` to the subparsers ``verbs``, and return their parsers. Each sets ``args.management``."""
    nouns: dict[str, Any] = {"": verbs}
    parsers = []
    for command in commands:
        noun, _, verb = command.name.rpartition(" ")
        if noun not in nouns:
            group = verbs.add_parser(noun, help=NOUNS[noun], description=NOUNS[noun])
            nouns[noun] = group.add_subparsers(required=True, metavar="COMMAND", help="one of these:")
        parser = nouns[noun].add_parser(
            verb,
            help=command.help,
            description=command.help,
            epilog=command.epilog,
            formatter_class=argparse.RawDescriptionHelpFormatter,
        )
        command.add_arguments(parser)
        parser.add_argument("--json", action="store_true", help="print the result as a JSON object")
        parser.set_defaults(verb=command.name, management=command)
        parsers.append(parser)
    return parsers
