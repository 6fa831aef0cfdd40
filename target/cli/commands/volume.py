"""The commands of ``pairvol volume``. [IO]"""

import argparse
from functools import partial
from typing import Any

from storage_model.errors import UserError
from storage_model.options.sizes import format_bytes
from storage_model.pair.states import PairState
from storage_model.protocol.pair_status import ARMED
from storage_model.quoting import escape_controls
from storage_model.shell import format_command, join_lines
from target.api.commands.hosts import format_setup_line
from target.api.commands.pair import VOLUME_ACTIVATE, ActivateRequest, ActivateResult
from target.api.commands.stores import (
    VOLUME_ACCEPT,
    VOLUME_MOVE,
    AcceptResult,
    VolumeMoveRequest,
    VolumeMoveResult,
    is_url,
)
from target.api.commands.volumes import (
    VOLUME_ADD,
    VOLUME_FLATTEN,
    VOLUME_GROW,
    VOLUME_LIST,
    VOLUME_REMOVE,
    VOLUME_SET,
    VOLUME_UNRESERVE,
    ListedVolume,
    UnreserveResult,
    VolumeAddRequest,
    VolumeFlattenResult,
    VolumeGrowResult,
    VolumeListResult,
    VolumeRemoveResult,
    VolumeResult,
    VolumeSetRequest,
)
from target.catalog.settings import Fence, Mode, ReadMode
from target.catalog.tuning import DEFAULT, NO_TUNING, list_options, spell_option
from target.cli.commands.pair import VERIFY
from target.command_framework.client import Call, array_command, choosing_command
from target.command_framework.command import SURPLUS_WORD
from target.command_framework.connection import SiteRule
from target.command_framework.portal_command import run_with_cdbs
from target.health.cli.view import style_state
from target.management.pair_control.commands import activate
from target.management.pair_control.exit_codes import NOT_REACHED, OK
from target.runtime.output.blocks import Output, Paragraph, Table
from target.volumes.linux.block_device import find_stable_path

_MODES = "--active-active, --active-passive or --local"
_MODE_ADVICE = {"--mode": _MODES}
_SIZE_ADVICE = {SURPLUS_WORD: "one name, and then the size as one word, such as 64M"}
_TEST_SETTING_ADVICE = {
    f"--{name}": f"the setting {name} of pairvol serve --volume, or of a [[volumes]] section"
    for name in ("memory", "removable", "emulate", "revision", "max-transfer")
}
# The setting "encrypted" of a test disk keeps its key beside the file, and so protects no data.
_ENCRYPTION_ADVICE = {"--encrypted": "--file, with a store on an encrypted device such as LUKS"}
_IDENTITY_ADVICE = dict.fromkeys(
    ("--vendor", "--product", "--serial"), "--identity for a migrated disk, or pairvol serve --volume for a test disk"
)
_ADD_EPILOG = """\
--quorum, --auto-failover and --fence need two sites, and imply --active-passive unless you give another mode.
A volume without a mode takes that of an existing --group. Otherwise a single site adds a local volume, and joined sites
require --active-active, --active-passive or --local, unless the volume is --write-protected, which implies --local.
An existing local volume of that name is replicated, and keeps its data. An interrupted command completes by itself.
An active/passive volume inherits automatic failover or the fence level from its group. By default, a new group has
automatic failover if it starts with a quorum disk, and otherwise the fence level never.

Each site creates the store in its default place, which pairvol site set --store chooses. For a particular file or
device at the other site, first add the volume there with --file and --local.

examples:
  pairvol volume add db 100G --active-active --group shop
  pairvol volume add quorum 16M --quorum --group cluster
  pairvol volume add vm --file /srv/vm.img --active-passive
  pairvol volume add old --file /dev/vg0/old --local"""

_SET_EPILOG = """\
--local keeps the volume at this site, and removes the other replica but not its file. It also works if the other site
is lost. A change between --active-active and --active-passive copies the volume again; its WWID stays, and the primary
replica keeps serving hosts. The other options copy nothing, and keep all reservations.
--auto-failover and --fence change the whole group. Except with --group and --new-wwid, NAME may be a group.

examples:
  pairvol volume set db --group shop
  pairvol volume set shop --auto-failover
  pairvol volume set db --copy-rate 20M --verify-every 7d
  pairvol volume set db --active-active"""

_GROW_EPILOG = """\
Enlarge a block device or an NBD export first, at both sites; SIZE is then optional.
The command reads the added space there, and asks before it erases any data in it.
Volumes cannot shrink.

example:
  pairvol volume grow db 200G"""

_MOVE_EPILOG = """\
The replica gets a new backing store, and is copied from the other site. The WWID and the reservations stay, and the old
file is left as it is. Moving an intact replica needs a confirmation, as the volume has one copy meanwhile.

If you have moved the store of an offline volume yourself, --file only records its new path, NBD URL or rbd:POOL/IMAGE.
That also works for a local volume, and keeps the snapshots.

example:
  pairvol volume move db --site paris"""


def _add_setting_arguments(parser: argparse.ArgumentParser, group_default: str) -> None:
    """Add the options that ``volume add`` and ``volume set`` share."""
    replication = parser.add_argument_group("replication")
    modes = replication.add_mutually_exclusive_group()
    for mode, text in (
        (Mode.ACTIVE_ACTIVE, "at both sites, which both serve hosts"),
        (Mode.ACTIVE_PASSIVE, "at both sites, of which only the primary serves hosts"),
        (Mode.LOCAL, "at this site only"),
    ):
        modes.add_argument(mode.option, dest="mode", action="store_const", const=mode, help=text)

    failover = replication.add_mutually_exclusive_group()
    text = "let an active/passive group fail over without an operator"
    failover.add_argument("--auto-failover", dest="fence", action="store_const", const=Fence.AUTO, help=text)
    text = "fence level of an active/passive group that only an operator fails over"
    failover.add_argument("--fence", choices=[fence.value for fence in Fence if fence is not Fence.AUTO], help=text)

    text = "read mode with automatic failover; lease is unsafe on a machine that can pause (default: confirmed)"
    replication.add_argument("--reads", choices=[mode.value for mode in ReadMode], help=text)
    replication.add_argument("--group", metavar="GROUP", help=f"consistency group (default: {group_default})")

    background = parser.add_argument_group("background work")
    for name, option in list_options().items():
        background.add_argument(
            spell_option(name), metavar=option.metavar, help=f"{option.help}; '{DEFAULT}' resets it"
        )


def _read_settings(args: argparse.Namespace) -> dict[str, Any]:
    """Return the given options that ``volume add`` and ``volume set`` share, as fields of their requests."""
    tuning = {name: text for name in list_options() if (text := getattr(args, name)) is not None}
    settings = {
        "mode": args.mode,
        "group": args.group,
        "fence": args.fence and Fence(args.fence),
        "reads": args.reads and ReadMode(args.reads),
        "tuning": tuning or None,
    }
    return {name: value for name, value in settings.items() if value is not None}


def _build_set_request(args: argparse.Namespace) -> VolumeSetRequest:
    settings = _read_settings(args)
    if not settings and not args.new_wwid:
        fix = "add --active-active, --active-passive, --local, --group or another option of pairvol volume set --help"
        raise UserError(f"volume set {args.name}: no setting is given", fix=fix)
    return VolumeSetRequest(args.name, new_wwid=args.new_wwid, **settings)


def _add_set_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the volume or group")
    _add_setting_arguments(parser, "the current one, or NAME")
    parser.add_argument("--new-wwid", action="store_true", help="give a local volume another WWID, and keep its data")


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``volume add``."""
    parser.add_argument("name", metavar="NAME", help="name of the volume")
    parser.add_argument("size", metavar="SIZE", nargs="?", help="size, such as 100G (default: that of the store)")
    _add_setting_arguments(parser, "the volume's name")

    disk = parser.add_argument_group("disk properties")
    disk.add_argument("--lun", type=int, metavar="N", help="LUN (default: the first that is unused at both sites)")
    disk.add_argument("--full", action="store_true", help="allocate all space now (default: thin provisioning)")
    disk.add_argument("--quorum", action="store_true", help="make it a quorum disk")
    disk.add_argument("--block", metavar="512|4096", help="block size (default: 512)")
    disk.add_argument("--physical", metavar="SIZE", help="physical block size")

    store = parser.add_argument_group("backing store")
    store.add_argument("--file", metavar="PATH", help="file or block device (default: in the site's default store)")
    store.add_argument("--nbd", metavar="URI", help="NBD export, such as nbd://HOST/NAME")
    store.add_argument("--rbd", metavar="POOL/IMAGE", help="Ceph RBD image")
    store.add_argument("--ceph-conf", metavar="FILE", help="Ceph configuration file")
    store.add_argument("--ceph-user", metavar="NAME", help="Ceph user")
    store.add_argument("--write-protected", action="store_true", help="serve an existing store read-only")

    migration = parser.add_argument_group("migration")
    text = "with --file, keep the WWID, vendor, product, serial number and block sizes that the disk had at another"
    text += " target; PROFILE is the output of pairvol capture --keep-identifiers"
    migration.add_argument("--identity", metavar="PROFILE", help=text)
    migration.add_argument("--wwid", help="with --file, keep only the disk's WWID, as multipath -ll shows it")


def _build_add_request(args: argparse.Namespace) -> VolumeAddRequest:
    """Return the request of ``volume add``. An option overrides the value from ``--identity``. Raises UserError."""
    if args.size and args.size[0].isalpha() and args.name[:1].isdigit():
        raise UserError(f"{args.size!r} is not a size", fix=f"put the name {args.size} before the size {args.name}")

    given = {name: value for name, value in vars(args).items() if value is not None} | _read_settings(args)
    given |= {name: find_stable_path(given[name]) for name in ("file", "ceph_conf") if given.get(name)}
    if args.identity is not None:
        from target.cli.migration import read_identity_options  # slow to import

        captured = read_identity_options(given.pop("identity"), None if args.size else args.file)
        given = captured | given

    # Without the mode, the array would leave an existing local volume as it is. A group may have another mode.
    if args.quorum and args.group is None:
        given.setdefault("mode", Mode.ACTIVE_PASSIVE)

    fields = {name: given.pop(name) for name in VolumeAddRequest.__struct_fields__ if name in given}
    return VolumeAddRequest(**fields)


def _get_exit_status(result: VolumeResult) -> int:
    return OK if result.state in (None, PairState.PAIR.label, ARMED) else NOT_REACHED


def _describe_replication(result: VolumeResult) -> str:
    text = "at this site only" if result.mode is Mode.LOCAL else str(result.mode)
    if result.group and not result.group_volumes:
        text += f", group {result.group}"
    if result.mode is Mode.ACTIVE_PASSIVE and result.fence is not None:
        text += f", {Fence(result.fence).describe()}"
    if result.reads is ReadMode.LEASE:
        text += ", reads by lease"
    if tuning := result.tuning.describe():
        text += f", {tuning}"
    return text


def _list_details(result: VolumeResult) -> list[str]:
    rows = [("LUN", result.lun), ("WWID", result.wwid)]
    rows += [(site.site, url) for site in result.sites for url in site.urls]
    rows += [("store", f"{site.file} at {site.site}") for site in result.sites]
    width = max(len(label) for label, _ in rows)
    return [f"  {label:{width}}  {value}" for label, value in rows]


def _format_volume(result: VolumeResult, changed: str, unchanged: str) -> str:
    """Return the output of ``volume add`` or ``set``. ``changed`` and ``unchanged`` are the verbs of its title."""
    outcome = changed if result.is_changed else unchanged
    kind = _describe_replication(result)
    if result.group_volumes:
        lines = [f"group {result.group} {outcome}: {kind}", f"  volumes  {', '.join(result.group_volumes)}"]
    else:
        lines = [f"volume {result.name} {outcome}: {format_bytes(result.size_bytes)}, {kind}", *_list_details(result)]

    if result.has_new_group:
        lines.append(f"created the new group {result.group}, which has only this volume")
    if result.new_hosts:
        lines.append(f"given to the hosts of group {result.group}: {', '.join(result.new_hosts)}")
    lines += result.wwid_changes.list_steps()

    if result.state == ARMED:
        lines.append(f"{result.state}: the next RESERVE through a shim wins the quorum disk")
    if result.warning:
        lines.append(f"warning: {result.warning}")
    elif result.is_protected:
        lines.append("protected: if either site is lost, the other takes over")
    elif result.state == PairState.PAIR.label:
        lines.append(f"{result.state}: both sites have all data")
    return join_lines(lines)


def _note_manual_failover(result: VolumeResult) -> list[str]:
    """Return a line if the group has no automatic failover. For a quorum disk, the array's warning says that."""
    if result.mode is not Mode.ACTIVE_PASSIVE or result.fence == Fence.AUTO or (result.quorum and result.warning):
        return []
    command = format_command("pairvol volume set {} --auto-failover", result.group)
    return [escape_controls(f"note: group {result.group} does not fail over by itself; to change that, run {command}")]


def _format_changed(args: argparse.Namespace, result: VolumeResult) -> str:
    notes = [] if args.mode is None else _note_manual_failover(result)
    return "\n".join([_format_volume(result, "changed", "is unchanged"), *notes])


def _format_added(args: argparse.Namespace, result: VolumeResult) -> str:
    lines = [_format_volume(result, "added", "exists")]
    if args.wwid and result.is_changed:
        lines.append("warning: the disk's by-id links without this WWID change; --identity would keep them all")
    lines += _note_manual_failover(result)
    if result.read_delay_seconds is not None:
        round_trip = f"{1000 * result.read_delay_seconds:.1f} ms"
        lines.append(f"note: each read waits for the other site, a round trip of {round_trip}")
    return "\n".join(lines)


def _add_remove_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the volume")
    parser.add_argument("--erase", action="store_true", help="also delete the volume's files")


def _format_removed(result: VolumeRemoveResult) -> str:
    lines = [f"volume {result.name} {'removed' if result.sites else 'was already removed'}"]
    for site in result.sites:
        outcome = f"erased {site.file}" if site.is_erased else f"the data is kept in {site.file}"
        lines.append(f"  {site.site}: {outcome}")
    if result.absent_site:
        lines.append(
            f"  {result.absent_site}: not connected; it removes its replica when it connects, and keeps the file"
        )
    return join_lines(lines)


def _describe_state(volume: ListedVolume) -> str:
    if volume.pending:
        return "being removed" if volume.pending == "remove" else "being added"
    return "offline" if volume.is_offline else volume.pair_state or "not replicated"


def _format_used(volume: ListedVolume) -> str:
    return "unknown" if volume.used_bytes is None else format_bytes(volume.used_bytes)


def _add_list_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", nargs="?", help="name of a volume or a group (default: all)")


def _format_list(result: VolumeListResult) -> Output:
    if not result.volumes:
        return f"{result.site} has no volumes; add one with pairvol volume add NAME SIZE (joined sites need {_MODES})"
    rows = [
        (
            each.name,
            str(each.lun),
            format_bytes(each.size_bytes),
            _format_used(each),
            each.mode,
            each.group or "-",
            each.wwid,
            style_state(_describe_state(each)),
        )
        for each in result.volumes
    ]
    table = Table(("NAME", "LUN", "SIZE", "USED", "MODE", "GROUP", "WWID", "STATE"), rows, details=("LUN", "WWID"))
    tuned = [each for each in result.volumes if each.tuning != NO_TUNING]
    return [table, *(Paragraph(f"{each.name}: ", each.tuning.describe()) for each in tuned)]


def _add_grow_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the volume")
    parser.add_argument("size", metavar="SIZE", nargs="?", help="new total size (default: that of the backing store)")
    parser.add_argument("--keep-data", action="store_true", help="give hosts the data that the added space has")


def _format_grown(result: VolumeGrowResult) -> str:
    size = format_bytes(result.size_bytes)
    old_size = format_bytes(result.old_size_bytes)
    change = f"has grown from {old_size} to {size}" if result.is_changed else f"already has {size}"
    later = f"; {result.absent_site} follows when it connects, and needs the space" if result.absent_site else ""
    return join_lines(
        (
            f"volume {result.name} {change} at {' and '.join(result.sites)}{later}",
            "# Run this line for each Linux host that has the volume, even a standby. Then grow the file system:",
            format_setup_line(),
        )
    )


def _add_name_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the volume or group")


def _format_flattened(result: VolumeFlattenResult) -> str:
    zeroed = f"; zeros have replaced {result.zeroed}" if result.zeroed else ""
    return f"{result.name} depends on no recovery point: {format_bytes(result.copied_bytes)} copied{zeroed}"


def _format_cleared(result: UnreserveResult) -> str:
    lines = [f"volume {name}: its registrations and its reservation are cleared" for name in result.volumes]
    return join_lines(lines) if lines else f"{result.name} has no registrations"


def _add_move_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the volume")
    parser.add_argument("--site", help="the site whose store moves (default with --file: this site)")
    parser.add_argument(
        "--file", metavar="PATH", help="new file or block device; only on that site's machine (default: NAME.N.img)"
    )
    parser.add_argument("--no-wait", action="store_true", help="return as soon as the copy has started")


def _build_move_request(args: argparse.Namespace) -> VolumeMoveRequest:
    if not (args.site or args.file):
        raise UserError("--site or --file is missing", fix="name the site whose replica moves, or the new path here")
    file = find_stable_path(args.file) if args.file and not is_url(args.file) else args.file
    return VolumeMoveRequest(args.name, args.site or "", file, args.no_wait)


def _format_moved(result: VolumeMoveResult) -> str:
    if not result.is_copied:
        file = escape_controls(result.file)
        return f"volume {result.name} at {result.site} has its store at {file}, and is {result.state}"
    outcome = "replaced" if result.is_changed else "was already replaced (to move it again, give --file)"
    lines = [f"volume {result.name} at {result.site} {outcome}: {result.file}, {result.state}"]
    if result.old not in (None, result.file):
        lines.append(f"  {result.old} is no longer used, and was not erased")
    return join_lines((*lines, *result.wwid_changes.list_steps()))


def _add_accept_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "name",
        metavar="NAME",
        help="an offline volume, one whose file was touched or changed, or a local one that has lost writes",
    )
    parser.add_argument(
        "--same-data",
        action="store_true",
        help="the store has the right data: keep the WWID, and also the snapshots unless the array has found a change",
    )


def _format_accepted(result: AcceptResult) -> str:
    state = f"is not in service: {result.problem}" if result.problem else f"is online, with WWID {result.wwid}"
    lines = [f"volume {result.name} at {result.site} {state}", *result.wwid_changes.list_steps()]
    if result.suspect_snapshots:
        lines += (
            f"Its snapshots may still have wrong data, and cannot be exported: {', '.join(result.suspect_snapshots)}",
            format_command("  Delete them or, to use them anyway: pairvol volume accept {} --same-data", result.name),
        )
    return join_lines(lines)


def _add_activate_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("volumes", nargs="+", metavar="VOLUME", help="names of volumes or groups, or LUNs")


def _format_activated(result: ActivateResult) -> str:
    return "\n".join(f"volume {name}: this gateway is now active" for name in result.volumes)


COMMANDS = [
    choosing_command(
        VOLUME_ADD.name,
        "add a volume at this site or at both, and print its LUN, WWID and URLs",
        lambda args: Call(VOLUME_ADD, partial(_format_added, args), _build_add_request, _get_exit_status),
        _add_arguments,
        epilog=_ADD_EPILOG,
        replaced_options=_MODE_ADVICE | _SIZE_ADVICE | _TEST_SETTING_ADVICE | _ENCRYPTION_ADVICE | _IDENTITY_ADVICE,
    ),
    array_command(VOLUME_LIST, "list the volumes of this site", _format_list, _add_list_arguments, sites=SiteRule.ANY),
    choosing_command(
        VOLUME_SET.name,
        "start or stop replicating a volume, or change its mode, group, failover or tuning",
        lambda args: Call(VOLUME_SET, partial(_format_changed, args), _build_set_request, _get_exit_status),
        _add_set_arguments,
        epilog=_SET_EPILOG,
        replaced_options=_MODE_ADVICE | {SURPLUS_WORD: _MODES},
    ),
    array_command(
        VOLUME_GROW,
        "enlarge a volume while hosts use it, at both sites",
        _format_grown,
        _add_grow_arguments,
        epilog=_GROW_EPILOG,
        replaced_options=_SIZE_ADVICE,
    ),
    array_command(
        VOLUME_FLATTEN,
        "copy the data that a promoted volume still reads from its recovery point",
        _format_flattened,
        _add_name_argument,
    ),
    array_command(
        VOLUME_MOVE,
        "move one site's replica to a new disk, or replace a failed disk",
        _format_moved,
        _add_move_arguments,
        _build_move_request,
        epilog=_MOVE_EPILOG,
    ),
    VERIFY,
    array_command(
        VOLUME_ACCEPT,
        "serve a volume from a different disk, without its snapshots, or despite lost writes",
        _format_accepted,
        _add_accept_arguments,
        exit_status=lambda result: NOT_REACHED if result.problem else OK,
        sites=SiteRule.CHOSEN,
    ),
    array_command(
        VOLUME_ACTIVATE,
        "make this array the active gateway of Ceph volumes, without stopping host I/O",
        _format_activated,
        _add_activate_arguments,
        lambda args: ActivateRequest(tuple(args.volumes)),
        run_at_portal=run_with_cdbs(VOLUME_ACTIVATE, activate, _format_activated),  # for a scratch gateway
        sites=SiteRule.CHOSEN,
    ),
    array_command(
        VOLUME_UNRESERVE,
        "clear the persistent reservation and all registered keys, at both sites",
        _format_cleared,
        _add_name_argument,
    ),
    array_command(VOLUME_REMOVE, "remove a volume, at both sites", _format_removed, _add_remove_arguments),
]
