"""The command ``pairvol group rename``. [IO]"""

import argparse

from target.api.commands.groups import GROUP_RENAME, GroupRenameResult
from target.command_framework.client import array_command

_EPILOG = """\
The volumes stay in service, and the winner of the group's quorum disk keeps fencing all other hosts. The hosts,
snapshots, schedule and backup of the group follow the new name. A replicated group must be in sync.
An interrupted command completes by itself.

example:
  pairvol group rename shop store"""


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="GROUP", help="present name of the group")
    parser.add_argument("new_name", metavar="NEW", help="new name, which no group may have")


def _format_result(result: GroupRenameResult) -> str:
    text = f"group {result.name} has the volumes {', '.join(result.volumes)}"
    return f"{text}\nwarning: {result.warning}" if result.warning else text


COMMANDS = [array_command(GROUP_RENAME, "give a group another name", _format_result, _add_arguments, epilog=_EPILOG)]
