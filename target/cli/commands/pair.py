"""The commands of ``pairvol pair``, and ``volume verify``. [IO]"""

import argparse
from collections.abc import Sequence
from typing import get_args

from storage_model.options.sizes import format_bytes, parse_copy_rate
from target.api.commands.pair import (
    PAIR_RESYNC,
    PAIR_SPLIT,
    PAIR_SWAP,
    PAIR_TAKEOVER,
    PAIR_THROTTLE,
    PAIR_UNFENCE,
    PAIR_WAIT,
    VOLUME_VERIFY,
    PairResult,
    PairVerifyResult,
    ResyncRequest,
    TakeoverRequest,
    ThrottleRequest,
    ThrottleResult,
    UnfenceResult,
    VolumeVerify,
    WaitState,
)
from target.api.health_report import VolumeHealth
from target.command_framework.client import add_name, array_command
from target.command_framework.command import SURPLUS_WORD
from target.command_framework.connection import SiteRule, parse_seconds
from target.command_framework.selection import add_owner
from target.management.pair_control.commands import check_resync
from target.management.pair_control.exit_codes import NOT_REACHED, OK
from target.management.pair_control.steps import parse_owner

_SPLIT_EPILOG = """\
The secondary replica keeps its data, so the split itself needs no confirmation. New writes have only one copy until you
resume replication with pairvol pair resync NAME.

Both replicas keep one WWID, so the secondary rejects reads and writes. With --readable or --writable, a host that has
paths to both sites can get old data. --writable needs a confirmation."""
_RESYNC_EPILOG = """\
A split volume resyncs from its primary site. After a failure, the arrays resync by themselves if that loses no
acknowledged write. Otherwise pairvol health names the valid sources: choose one with --from.

example:
  pairvol pair resync db --from berlin"""
_SWAP_EPILOG = """\
Both sites must be connected, and no data is lost. Hosts of an active/passive volume must then use the new primary site.
A group that has an active/passive quorum disk moves as a whole, unless you add --single.

example:
  pairvol pair swap db --to paris"""
_TAKEOVER_EPILOG = """\
Run this at the surviving site, once the other is certainly off. Writes that only the other site has are missing here.
If it returns with such writes, it keeps them until you choose the data to keep with pairvol pair resync --from SITE.
If both sites are connected, this command is the same as pairvol pair swap.

A group that has an active/passive quorum disk moves as a whole. An owner at this site keeps the disk. Otherwise the
hosts of this site race for it, unless you name the winner with --owner.

example:
  pairvol pair takeover cluster"""
_UNFENCE_EPILOG = """\
Only the host that has last won an active/passive quorum disk can write to the disk's group. Run this at either site if
another host must write, as for a restore of files or after the cluster has been retired. First stop the cluster, and
unmount its volumes on all nodes. The next win of the disk fences the other hosts again.

example:
  pairvol pair unfence shop --accept data:shop"""
_THROTTLE_EPILOG = """\
Each volume of a group gets this limit, in place of its --copy-rate or that of the site. The lowest limit is 64K.

The limit applies to both sites if they are connected. At each, it lasts until the array exits, or reloads a different
copy_rate for the pair from its configuration."""
_VERIFY_EPILOG = """\
Run this at either site, while the volume is in sync or armed. The arrays exchange digests, not data. Regions that
differ are reported, and not repaired. The exit status is 1 if regions differ, or if the comparison was aborted."""
_SITE_ADVICE = dict.fromkeys(("--site", "--to", SURPLUS_WORD), "this command at the site that is to be the primary")
_CCI_OPTIONS = {"-g": "NAME", "-d": "NAME --single"}


def _format_volumes(volumes: Sequence[VolumeHealth]) -> str:
    lines = []
    for volume in volumes:
        primary = f"; the primary site is {volume.primary}" if volume.primary else ""
        owner = f", and the owner is {volume.owner}" if volume.owner else ""
        lines.append(f"{volume.name}: {volume.state}{primary}{owner}")
    return "\n".join(lines)


def _format_result(result: PairResult) -> str:
    """Return the state of the volumes, and the steps for new WWIDs. A problem has already been printed as a note."""
    states = () if result.problem else (_format_volumes(result.volumes),)
    return "\n".join((*states, *result.wwid_changes.list_steps()))


def _get_exit_status(result: PairResult) -> int:
    return NOT_REACHED if result.problem else OK


def _add_split_arguments(parser: argparse.ArgumentParser) -> None:
    add_name(parser)
    access = parser.add_mutually_exclusive_group()
    access.add_argument("--readable", action="store_true", help="let hosts read the old data of the secondary replica")
    access.add_argument("--writable", action="store_true", help="let hosts read and write the secondary replica too")


def _add_resync_arguments(parser: argparse.ArgumentParser) -> None:
    add_name(parser)
    parser.add_argument("--from", dest="source", metavar="SITE", help="keep this site's data (default: the primary's)")
    text = "with --from: use that replica even if it is inconsistent, stale, rolled back or on a failed disk"
    parser.add_argument("--incomplete", action="store_true", help=text)
    parser.add_argument("--wait", action="store_true", help="wait for the copy to finish, and show its progress")


def _build_resync_request(args: argparse.Namespace) -> ResyncRequest:
    request = ResyncRequest(args.name, args.single, args.source, args.incomplete, args.wait)
    check_resync(request)
    return request


def _add_swap_arguments(parser: argparse.ArgumentParser) -> None:
    add_name(parser)
    parser.add_argument("--to", metavar="SITE", help="the new primary site (default: this one)")


def _add_takeover_arguments(parser: argparse.ArgumentParser) -> None:
    add_name(parser)
    text = "serve even a superseded, stale or inconsistent replica as it is, and discard its resync image"
    parser.add_argument("--incomplete", action="store_true", help=text)
    add_owner(parser)


def _build_takeover_request(args: argparse.Namespace) -> TakeoverRequest:
    parse_owner(args.owner)
    return TakeoverRequest(args.name, args.single, args.incomplete, args.owner)


def _add_unfence_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the group, or of one of its volumes")


def _format_unfenced(result: UnfenceResult) -> str:
    return f"all hosts can write to group {result.group} until the next win of its quorum disk"


def _add_throttle_arguments(parser: argparse.ArgumentParser) -> None:
    add_name(parser)
    parser.add_argument("rate", metavar="RATE", help="bytes per second, such as 20M, or unlimited")


def _build_throttle_request(args: argparse.Namespace) -> ThrottleRequest:
    parse_copy_rate(args.rate, "RATE")
    return ThrottleRequest(args.name, args.rate, args.single)


def _format_throttled(result: ThrottleResult) -> str:
    limit = f"at most {format_bytes(result.bytes_per_second)}/s" if result.bytes_per_second else "unlimited"
    if result.only_site is not None:
        limit += f" while {result.only_site} is the primary site"
    return f"copy rate of {result.name}: {limit}\n{_format_volumes(result.volumes)}"


def _add_wait_arguments(parser: argparse.ArgumentParser) -> None:
    add_name(parser)
    states = get_args(WaitState.__value__)
    text = f"{', '.join(states)} (default: in-sync). A protected volume survives the loss of either site"
    parser.add_argument("state", nargs="?", choices=states, default="in-sync", metavar="STATE", help=text)
    text = "exit with status 1 after this many seconds (default: no limit)"
    parser.add_argument("-t", "--timeout", type=parse_seconds, metavar="S", help=text)


def _add_verify_arguments(parser: argparse.ArgumentParser) -> None:
    add_name(parser)
    parser.add_argument(
        "--no-wait", action="store_true", help="return at once; status -v at the primary site shows the result"
    )


def format_verify(verify: VolumeVerify) -> str:
    """Return the summary line of a verify that is no longer running."""
    name = verify.volume
    compared = format_bytes(verify.compared_bytes)
    if verify.state != "ended":
        causes = "state change, link loss, disk error or job cancel"
        return f"{name}: verify aborted after {compared} of {format_bytes(verify.size_bytes)}: {causes}"

    busy = f", {format_bytes(verify.busy_bytes)} skipped (being written)" if verify.busy_bytes else ""
    if verify.is_equal:
        return f"{name}: {compared} compared, equal{busy}"
    return (
        f"{name}: {compared} compared, {format_bytes(verify.differing_bytes)} in regions that differ{busy};"
        f" to repair them with the data of SITE, run {verify.repair}"
    )


def _format_verified(result: PairVerifyResult) -> str:
    if result.has_waited:
        return "\n".join(map(format_verify, result.volumes))
    return "the verify runs at the primary site, where pairvol job list shows it, and pairvol status -v its result"


def _get_verify_status(result: PairVerifyResult) -> int:
    return NOT_REACHED if result.has_waited and not all(each.is_equal for each in result.volumes) else OK


VERIFY = array_command(
    VOLUME_VERIFY,
    "compare both replicas while hosts use them",
    _format_verified,
    _add_verify_arguments,
    exit_status=_get_verify_status,
    epilog=_VERIFY_EPILOG,
    sites=SiteRule.ANY,
    replaced_options=_CCI_OPTIONS,
)

COMMANDS = [
    array_command(
        PAIR_SPLIT,
        "suspend replication; only the primary site gets new writes",
        _format_result,
        _add_split_arguments,
        epilog=_SPLIT_EPILOG,
        sites=SiteRule.ANY,
        replaced_options={
            **_CCI_OPTIONS,
            "-r": "--readable",
            "-rw": "--writable",
            "-S": "pairvol volume set NAME --local",
        },
    ),
    array_command(
        PAIR_RESYNC,
        "resume replication, and copy what has changed",
        _format_result,
        _add_resync_arguments,
        _build_resync_request,
        _get_exit_status,
        epilog=_RESYNC_EPILOG,
        sites=SiteRule.ANY,
        replaced_options={
            **_CCI_OPTIONS,
            "--good": "--from SITE",
            "--swap": "pairvol pair swap",
            SURPLUS_WORD: "--from SITE",
        },
    ),
    array_command(
        PAIR_SWAP,
        "change the primary site, as for maintenance",
        _format_result,
        _add_swap_arguments,
        epilog=_SWAP_EPILOG,
        sites=SiteRule.ANY,
        needs_chosen_site=lambda args: args.to is None,
        replaced_options={**_CCI_OPTIONS, "--site": "--to SITE", SURPLUS_WORD: "--to SITE"},
    ),
    array_command(
        PAIR_TAKEOVER,
        "serve the volumes here without the other site, which is lost",
        _format_result,
        _add_takeover_arguments,
        _build_takeover_request,
        epilog=_TAKEOVER_EPILOG,
        sites=SiteRule.CHOSEN,
        replaced_options={**_CCI_OPTIONS, **_SITE_ADVICE, "--yes-i-know": "--accept"},
    ),
    array_command(
        PAIR_UNFENCE,
        "let all hosts write to the group of a quorum disk, until its next win",
        _format_unfenced,
        _add_unfence_arguments,
        epilog=_UNFENCE_EPILOG,
        sites=SiteRule.ANY,
    ),
    array_command(
        PAIR_THROTTLE,
        "limit the rate of resyncs and verification, with immediate effect",
        _format_throttled,
        _add_throttle_arguments,
        _build_throttle_request,
        epilog=_THROTTLE_EPILOG,
        sites=SiteRule.CHOSEN,
    ),
    array_command(
        PAIR_WAIT,
        "wait until the volumes are in sync or in another state, and show the progress",
        _format_result,
        _add_wait_arguments,
        exit_status=_get_exit_status,
        sites=SiteRule.ANY,
    ),
]
