"""The commands ``pairctl volume add``, ``remove``, ``list``, ``grow`` and ``replace``. [IO]"""

import argparse
import os

from initiator_shim.pairctl.array_view import format_table
from initiator_shim.pairctl.commands.registry import SiteRule, management_command
from initiator_shim.pairctl.exit_codes import OK
from storage_model.options.sizes import format_exact_size
from storage_model.protocol.management import JsonObject

_NOT_REPLICATED = 1
"""The exit status of ``volume add`` if the pair exists but is not in PAIR."""
_ADD_EPILOG = """\
Without --stretched or --replicated, the volume exists at this site only. With either, the command pairs an existing
local volume of that name, which keeps its data. Repeat the command to complete it after a crash, or undo it
with volume remove.

example:
  pairctl volume add db 100G --stretched --group shop"""

_GROW_EPILOG = """\
Enlarge a block device, an NBD export or an RBD image first, at both sites; SIZE is then optional.
Volumes cannot shrink. Repeat the command to complete it after a crash.

example:
  pairctl volume grow db 200G"""

_REPLACE_EPILOG = """\
The replica gets a new backing store, and is copied from the other site. The WWID and the reservations stay, and the old
file is left as it is. Repeat the command to complete it after a crash.

example:
  pairctl volume replace db --site paris"""


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the volume, and of its pair")
    parser.add_argument("size", metavar="SIZE", help="size, such as 100G")
    mode = parser.add_mutually_exclusive_group()
    for value, text in (("stretched", "active/active"), ("replicated", "active/passive")):
        mode.add_argument(f"--{value}", dest="mode", action="store_const", const=value, help=f"at both sites, {text}")
    parser.add_argument("--fence", choices=("never", "data", "status"), help="fence level of a --replicated volume")
    parser.add_argument("--group", metavar="GROUP", help="consistency group (default: NAME)")
    parser.add_argument("--lun", type=int, metavar="N", help="LUN (default: the first that is unused at both sites)")
    parser.add_argument("--block", type=int, choices=(512, 4096), help="block size in bytes (default: 512)")
    parser.add_argument("--full", action="store_true", help="allocate all space now (default: thin provisioning)")
    parser.add_argument("--quorum", action="store_true", help="make it a quorum disk")
    parser.add_argument("--file", metavar="PATH", help="file or block device (default: in the state directory)")
    parser.add_argument("--peer-file", metavar="PATH", help="new file at the peer, beside its other volumes")


def _build_add_request(args: argparse.Namespace) -> JsonObject:
    keys = ("name", "size", "mode", "fence", "group", "lun", "block", "full", "quorum", "peer_file")
    return {key: getattr(args, key) for key in keys} | {"file": args.file and os.path.abspath(args.file)}


def _format_added(result: JsonObject) -> str:
    kind = f"{result['mode']}, group {result['group']}" if "group" in result else "at this site only"
    rows = [("LUN", result["lun"]), ("WWID", result["wwid"])]
    rows += [(site["site"], url) for site in result["sites"] for url in site["urls"]]
    width = max(len(label) for label, _ in rows)
    lines = [f"volume {result['name']} {'added' if result['is_changed'] else 'exists'}: {result['size']}, {kind}"]
    lines += [f"  {label:{width}}  {value}" for label, value in rows]
    if result.get("warning"):
        lines.append(f"warning: {result['warning']}")
    elif result.get("is_protected"):
        lines.append("protected: if either site is lost, the other takes over")
    return "\n".join(lines)


def _add_remove_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the volume")
    parser.add_argument("--erase", action="store_true", help="also delete the volume's files (default: keep them)")
    parser.add_argument("--force", action="store_true", help="remove it although a logged-in host has found it")


def _format_removed(result: JsonObject) -> str:
    lines = [f"volume {result['name']} {'removed' if result['sites'] else 'was already removed'}"]
    for site in result["sites"]:
        outcome = f"erased {site['file']}" if site["is_erased"] else f"the data is kept in {site['file']}"
        if site["defined_in"]:
            outcome = f"unpaired, but still served; delete its section in {site['defined_in']}, and run pairctl reload"
        lines.append(f"  {site['site']}: {outcome}")
    return "\n".join(lines)


def _describe_state(volume: JsonObject) -> str:
    if volume["pending"]:
        return f"incomplete: repeat volume {'remove' if volume['pending'] == 'remove' else 'add'}"
    return "offline" if volume["is_offline"] else str(volume["pair_state"] or "-")


def _format_list(result: JsonObject) -> str:
    if not result["volumes"]:
        return f"{result['site']} has no volumes; add one with pairctl volume add NAME SIZE"
    rows = [("NAME", "LUN", "SIZE", "MODE", "GROUP", "WWID", "STATE")] + [
        (*(str(each.get(key, "-")) for key in ("name", "lun", "size", "mode", "group", "wwid")), _describe_state(each))
        for each in result["volumes"]
    ]
    return "\n".join(format_table(rows))


def _add_grow_arguments(parser: argparse.ArgumentParser) -> None:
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


def _add_replace_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the volume")
    parser.add_argument("--site", required=True, help="name or serial number of the site whose disk is replaced")
    parser.add_argument(
        "--file", metavar="PATH", help="new file or block device; only on that site's machine (default: NAME.N.img)"
    )
    parser.add_argument("--overwrite", action="store_true", help="use --file although it has data")
    parser.add_argument("--force", action="store_true", help="accept the loss of writes that only this replica has")
    parser.add_argument("--no-wait", action="store_true", help="return as soon as the copy has started")


def _build_replace_request(args: argparse.Namespace) -> JsonObject:
    keys = ("name", "site", "overwrite", "force", "no_wait")
    return {key: getattr(args, key) for key in keys} | {"file": args.file and os.path.abspath(args.file)}


def _format_replaced(result: JsonObject) -> str:
    outcome = "replaced" if result["is_changed"] else "was already replaced (to move it again, give --file)"
    lines = [f"volume {result['name']} at {result['site']} {outcome}: {result['file']}, {result['state']}"]
    if result["old"] not in (None, result["file"]):
        lines.append(f"  {result['old']} is no longer used, and was not erased")
    return "\n".join(lines)


COMMANDS = [
    management_command(
        "volume add",
        "add a volume at this site or at both, and print its LUN, WWID and URLs",
        _format_added,
        _add_arguments,
        _build_add_request,
        lambda result: OK if result.get("state", "PAIR") == "PAIR" else _NOT_REPLICATED,
        epilog=_ADD_EPILOG,
    ),
    management_command(
        "volume remove",
        "remove a volume that no host uses, at both sites",
        _format_removed,
        _add_remove_arguments,
        lambda args: {"name": args.name, "erase": args.erase, "force": args.force},
    ),
    management_command("volume list", "list the volumes of this site", _format_list, sites=SiteRule.ANY),
    management_command(
        "volume grow",
        "enlarge a volume while hosts use it, at both sites",
        _format_grown,
        _add_grow_arguments,
        lambda args: {"name": args.name, "size": args.size},
        epilog=_GROW_EPILOG,
    ),
    management_command(
        "volume replace",
        "give one site's replica a new disk, and resync it",
        _format_replaced,
        _add_replace_arguments,
        _build_replace_request,
        epilog=_REPLACE_EPILOG,
    ),
]
