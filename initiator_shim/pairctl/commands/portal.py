"""The command ``pairctl portal set``. [IO]"""

import argparse

from initiator_shim.pairctl.commands.registry import CliCommand
from storage_model.protocol.management import JsonObject


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "addresses",
        nargs="+",
        metavar="ADDRESS[:PORT]",
        help="all addresses to listen on (default port: the current one)",
    )
    parser.add_argument("--tag", type=int, metavar="N", help="the portal group, if the array has several")


def _format(result: JsonObject) -> str:
    text = f"{result['site']} accepts iSCSI logins at {', '.join(result['portals'])}"
    if not result["removed"]:
        return text
    return f"{text}\nSessions at {', '.join(result['removed'])} stay open, but their hosts cannot log in there again."


COMMANDS = [
    CliCommand(
        "portal set",
        "change the iSCSI addresses of this site",
        _format,
        _add_arguments,
        lambda args: {"addresses": args.addresses, "tag": args.tag},
    )
]
