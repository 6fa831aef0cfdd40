"""The command ``pairctl volume grow``. [IO]"""

import argparse

from initiator_shim.pairctl.commands.registry import CliCommand
from storage_model.options.sizes import format_exact_size
from storage_model.protocol.management import JsonObject

_EPILOG = """\
Enlarge a block device, an NBD export or an RBD image first, at both sites; SIZE is then optional.
Volumes cannot shrink. Repeat the command to complete it after a crash.

example:
  pairctl volume grow db 200G"""


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the volume")
    parser.add_argument("size", metavar="SIZE", nargs="?", help="new total size (default: that of the backing store)")


def _format_grown(result: JsonObject) -> str:
    size, old_size = (format_exact_size(result[key]) for key in ("size_bytes", "old_size_bytes"))
    change = f"has grown from {old_size} to {size}" if result["is_changed"] else f"already has {size}"
    return "\n".join(
        (
            f"volume {result['name']} {change} at {' and '.join(result['sites'])}",
            "On each Linux host that uses it, run these commands, and then grow the file system:",
            "  iscsiadm -m session --rescan",
            f"  multipathd resize map {result['wwid']}",
            "  multipathd reconfigure",
        )
    )


COMMANDS = [
    CliCommand(
        "volume grow",
        "enlarge a volume while hosts use it, at both sites",
        _format_grown,
        _add_arguments,
        lambda args: {"name": args.name, "size": args.size},
        epilog=_EPILOG,
    ),
]
