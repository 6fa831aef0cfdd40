"""Command-line parser and help texts of ``pairctl``. [IO]"""

import argparse
import math
import os
from pathlib import PurePath
from typing import NoReturn, TypeAlias

from initiator_shim.chap_arguments import add_chap_arguments
from initiator_shim.pairctl.cci import parse_instance, translate_cci_options
from initiator_shim.pairctl.display import STATES
from initiator_shim.pairctl.exit_codes import EX_ENORMT, STATUS_CODE_VERBS, USER_ERROR
from storage_model import __version__
from storage_model.errors import UserError
from storage_model.pair.states import FenceLevel
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut

_DEFAULT_ARRAY_URL = "iscsi://127.0.0.1:3260"
ALIASES = {
    "display": ("status", "pairdisplay"),
    "create": ("paircreate",),
    "split": ("pairsplit",),
    "resync": ("pairresync",),
    "delete": (),
    "takeover": ("horctakeover",),
    "volchk": ("pairvolchk",),
    "evtwait": ("pairevtwait",),
    "wait": (),
    "watch": (),
    "verify": (),
    "rate": (),
    "curchk": ("paircurchk",),
    "fault": (),
    "array": (),
    "activate": (),
}
"""Aliases of each verb. An alias also works as the program name (a symbolic link to pairctl)."""

EPILOG = """\
NAME is a pair or a group; what is asked of a group is one decision: none of its pairs is changed if one of them is not
in a state for it. -g GROUP and -d PAIR say which of the two it is.
--array names the array that is asked: either one of a pair, but for resync and verify the one with the P-VOL. --array,
--timeout-seconds and the options about CHAP may also come behind the verb.
CCI's names (paircreate, pairsplit ...) are the same verbs, also as names of symbolic links to pairctl.

exit status:
  0    done
  2    wrong arguments, no such pair, or the array cannot be reached
  3    wait: the state was not reached in time
  130  Ctrl-C
  221  the array rejects the command (CCI's EX_CMDRJE, command rejected)
  228  the pair is not in a state for it (EX_INVSTP, invalid state)
volchk, evtwait and takeover answer by their exit status (pairctl VERB --help), with 242 in the place of 2.
"""
_FORCE_DELETE_HELP = (
    "also where the pair has an owner or registered hosts, or its S-VOL alone is complete; it ends at both arrays, at"
    " this one alone only while the other cannot be reached"
)
_VOLCHK_EPILOG = """\
exit status:
  1  SMPL, 2  P-VOL, 3  S-VOL
with -ss:
  11  SMPL
  22  P-VOL in COPY, 23 PAIR, 24 PSUS, 25 PSUE, 26 PDUB (a group's pairs are in different states)
  32  S-VOL in COPY, 33 PAIR, 34 PSUS (SSUS), 35 PSUE, 36 PDUB
  236 the volumes of the group are in different roles (EX_ENQVOL)
  242 nobody to ask: wrong arguments, no such pair, or the array cannot be reached (EX_ENORMT)
"""
_CURCHK_EPILOG = """\
exit status (of a group: the highest):
  0    the S-VOL has all that the P-VOL has
  225  it may lack something, or is no S-VOL (EX_VOLCUR)
  242  nobody to ask: wrong arguments, no such pair, or the array cannot be reached (EX_ENORMT)
"""
_EVTWAIT_EPILOG = """\
exit status:
  0    every pair is in the state
  233  not in time (EX_EWSTOT)
  234  a pair is suspended by an error, and will not reach the state by itself (EX_EWSUSE)
  242  nobody to ask: wrong arguments, no such pair, or the array cannot be reached (EX_ENORMT)
"""
_TAKEOVER_EPILOG = """\
Give it to the array that shall have the P-VOL. A pair in PAIR is split and swapped, one in PSUS is swapped. Without the
other array it needs --force, which asks for the name to be typed in. By force, what the other array wrote since then
stays there, outdated, until a resync names the good side: pairctl resync NAME --good p or --good s.

exit status (of a group: the highest):
  0    nop: the volume is the P-VOL already
  1    swap: P-VOL and S-VOL have changed places
  2    SVOL: the S-VOL was made the P-VOL by force
  3    PVOL-SMPL: never given here
  4    PVOL-PSUE: the P-VOL takes writes again, by force
  5    SVOL-SSUS: the pair is suspended, but the places were not changed
  221  the array rejects the command
  223  both volumes were written (EX_VOLCRE): resync --swap --good p or --good s
  225  the S-VOL is not current, or the other array cannot be asked (EX_VOLCUR)
  228  the pair is not in a state for it
  242  nobody to ask: wrong arguments, not confirmed, no such pair, or the array cannot be reached
"""
_VERIFY_EPILOG = """\
Digests of both copies travel, not the data. What differs is marked, and stays as it is until the next resync copies it
from the good side: pairctl split NAME; pairctl resync NAME. A region that is being written whenever it is looked at is
not compared, and counts as busy.

exit status with --wait (of a group: the highest):
  0    compared, and equal
  225  regions differ (EX_VOLCUR)
  228  broken off: the pair has changed, or the link went down
"""
_RATE_EPILOG = """\
Of the array that is asked: it counts while that array has the P-VOL. It holds until the array ends, or until another
copy_rate of the pair is read from its configuration (SIGHUP).
"""
_FAULT_EPILOG = """\
FAULT is KIND[,on=read|write|flush][,lba=N][,blocks=N][,sense=KEY/ASC/ASCQ][,times=N], and KIND one of
  fail           MEDIUM ERROR, which names the block; or that sense code
  full           no space is left for a write
  busy           the command ends with BUSY
  delay=SECONDS  it begins later
"""


def build_pair_command(args: argparse.Namespace) -> PairControlOut:
    """Return the PAIR CONTROL OUT command for a parsed create, split, resync or delete."""
    options = PairOption.NONE
    match args.verb:
        case "create":
            options |= PairOption.REMOTE_P_VOL if args.remote_p_vol else PairOption.NONE
            options |= PairOption.NO_COPY if args.no_copy else PairOption.NONE
            fence = FenceLevel[args.fence.upper()] if args.fence else None
            return PairControlOut(PairOut.CREATE, options, fence)
        case "split" if not args.simplex:
            return PairControlOut(PairOut.SPLIT, PairOption.S_VOL_WRITABLE if args.writable else PairOption.NONE)
        case "resync":
            if args.good is not None:
                options = PairOption.GOOD_P_VOL if args.good == "p" else PairOption.GOOD_S_VOL
            options |= PairOption.FORCE if args.force else PairOption.NONE
            return PairControlOut(PairOut.SWAP_RESYNC if args.swap or args.swapp else PairOut.RESYNC, options)
        case "delete" | "split":
            return PairControlOut(PairOut.DELETE, PairOption.FORCE if args.force else PairOption.NONE)
    raise AssertionError(args.verb)


class _Parser(argparse.ArgumentParser):
    """An argument parser that exits with ``failure_status`` on usage errors, because some verbs use 2 as a result."""

    failure_status = USER_ERROR

    def exit(self, status: int = 0, message: str | None = None) -> NoReturn:
        super().exit(self.failure_status if status == USER_ERROR else status, message)


def parse_arguments(arguments: list[str], program: str = "pairctl") -> argparse.Namespace:
    """Parse the command line. If ``program`` is named like a verb's alias, that verb is implied.

    Raises SystemExit on a usage error, --help or --version.
    """
    name = PurePath(program).name
    if any(name in names for names in ALIASES.values()):
        arguments = [name, *arguments]
    verb = next((verb for verb in ALIASES if {verb, *ALIASES[verb]} & set(arguments)), "")
    parser = argument_parser(EX_ENORMT if verb in STATUS_CODE_VERBS else USER_ERROR, _default_array_url(arguments))
    return parser.parse_args(translate_cci_options(arguments, verb))


def _default_array_url(arguments: list[str]) -> str:
    """Return the default for --array: $PAIRCTL_ARRAY_<instance>, else $PAIRCTL_ARRAY, else the local array.

    The CCI instance number comes from -I or $HORCMINST. In CCI it selects a file such as /etc/horcm0.conf.
    """
    instance = parse_instance(arguments) or os.environ.get("HORCMINST", "")
    default = os.environ.get("PAIRCTL_ARRAY", _DEFAULT_ARRAY_URL)
    return os.environ.get(f"PAIRCTL_ARRAY_{instance}", default)


def selected_name(args: argparse.Namespace) -> str:
    """Return the selected pair or group name, for messages.

    Raises UserError unless there is exactly one of NAME, -g and -d, or -g together with -d.
    """
    names = [name for name in (args.name, args.group, args.pair) if name is not None]
    if len(names) == 2 and args.name is None:
        return f"{args.group} -d {args.pair}"
    if len(names) != 1:
        raise UserError(f"{args.verb}: one of NAME, -g GROUP and -d PAIR must say which pairs")
    return str(names[0])


def argument_parser(
    failure_status: int = USER_ERROR, default_array: str = _DEFAULT_ARRAY_URL
) -> argparse.ArgumentParser:
    parser = _Parser(
        prog="pairctl",
        description="Controls the pair volumes of an array, in-band over iSCSI.",
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    _add_session_options(parser, default_array, 10.0)
    add_chap_arguments(parser)
    parser.add_argument("--version", action="version", version=f"%(prog)s {__version__}")
    verbs = parser.add_subparsers(dest="verb", required=True, metavar="VERB")
    _add_display(_add_verb(verbs, "display", "show the pairs of the array (pairdisplay)"))
    _add_state_change_verbs(verbs)
    _add_takeover(_add_verb(verbs, "takeover", "make this array's volume the P-VOL (horctakeover)", _TAKEOVER_EPILOG))
    volchk = _add_verb(verbs, "volchk", "tell the role, and the state, by the exit status (pairvolchk)", _VOLCHK_EPILOG)
    volchk.add_argument("-ss", dest="with_state", action="store_true", help="the state as well")
    volchk.add_argument("--json", action="store_true", help="a JSON object instead of a line")
    _add_verb(verbs, "curchk", "tell by the exit status whether the S-VOL here is current (paircurchk)", _CURCHK_EPILOG)
    evtwait = _add_verb(verbs, "evtwait", "wait until the pairs are in a state (pairevtwait)", _EVTWAIT_EPILOG)
    evtwait.add_argument("-s", dest="state", required=True, metavar="STATE", help=f"one of {', '.join(STATES)}")
    evtwait.add_argument(
        "-t", dest="timeout", type=_parse_seconds, default=60.0, metavar="N", help="seconds (default 60)"
    )
    wait = verbs.add_parser("wait", help="wait until the pair is in a state: evtwait, with the exit status of pairctl")
    wait.add_argument("name", metavar="NAME", help="a pair or a group")
    wait.add_argument("state", metavar="STATE", help=f"one of {', '.join(STATES)}")
    wait.add_argument("--timeout", type=_parse_seconds, default=60.0, metavar="S", help="seconds (default %(default)s)")
    wait.set_defaults(verb="wait", group=None, pair=None)
    _add_verify_and_rate(verbs)
    _add_array_verbs(verbs)
    _add_watch(_add_verb(verbs, "watch", "show how far the pairs are with copying, until none copies"))
    parser.failure_status = failure_status
    for verb in set(verbs.choices.values()):
        # No defaults here: they would override options given before the verb.
        _add_session_options(verb, argparse.SUPPRESS, argparse.SUPPRESS)
        add_chap_arguments(verb, argparse.SUPPRESS)
        verb.failure_status = failure_status
    return parser


Subparsers: TypeAlias = "argparse._SubParsersAction[_Parser]"


def _add_state_change_verbs(verbs: Subparsers) -> None:
    """Add the verbs create, split, resync and delete."""
    create = _add_verb(verbs, "create", "make a pair: SMPL to COPY (paircreate)")
    p_vol_side = create.add_mutually_exclusive_group()
    p_vol_side.add_argument(
        "-vl", dest="remote_p_vol", action="store_false", help="this array's volume becomes the P-VOL"
    )
    p_vol_side.add_argument(
        "--remote-p-vol", "-vr", action="store_true", help="the other array's volume becomes the P-VOL"
    )
    create.set_defaults(remote_p_vol=False)
    levels = ["never", "data", "status"]
    create.add_argument("--fence", "-f", choices=levels, help="fence level (default: as configured)")
    _add_wait(create)
    create.add_argument("--no-copy", "-nocopy", action="store_true", help="both volumes are known to be equal")
    split = _add_verb(verbs, "split", "suspend: COPY or PAIR to PSUS (pairsplit)")
    mode = split.add_mutually_exclusive_group()
    mode.add_argument("-r", dest="writable", action="store_false", help="the S-VOL can be read (the default)")
    mode.add_argument("-rw", dest="writable", action="store_true", help="open the S-VOL for writes")
    mode.add_argument("-S", dest="simplex", action="store_true", help="end the pair: back to SMPL, as delete does")
    split.set_defaults(writable=False)
    split.add_argument("--force", action="store_true", help=f"with -S: {_FORCE_DELETE_HELP}")
    resync = _add_verb(verbs, "resync", "resynchronise: PSUS to COPY (pairresync)")
    swaps = resync.add_mutually_exclusive_group()
    swaps.add_argument("--swap", "-swaps", action="store_true", help="given at the S-VOL: exchange the roles")
    swaps.add_argument("-swapp", action="store_true", help="given at the P-VOL: exchange the roles; needs --peer")
    resync.add_argument(
        "--good", choices=["p", "s"], help="this half is right, discard what the other has of its own (also from PSUE)"
    )
    _add_wait(resync)
    resync.add_argument("--force", action="store_true", help="with --good: even if that half was never complete")
    _add_peer(resync, "with -swapp: the S-VOL's array, which is told")
    delete = _add_verb(verbs, "delete", "end the pair: back to SMPL (pairsplit -S)")
    delete.add_argument("--force", action="store_true", help=_FORCE_DELETE_HELP)


def _add_array_verbs(verbs: Subparsers) -> None:
    """Add the verbs fault, array and activate."""
    fault = verbs.add_parser(
        "fault",
        help="errors on demand, of an array that was started with --allow-faults",
        description="Have the commands of a LUN meet these faults, in the place of any others.",
        epilog=_FAULT_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    fault.add_argument("lun", type=int, metavar="LUN", help="of the volume, with a pair or without")
    fault.add_argument("faults", nargs="+", metavar="FAULT", help="as fail,on=read,lba=100; or none")
    array = verbs.add_parser(
        "array",
        help="show the array, its volumes and the hosts that are logged in",
        description="Shows the array, its volumes and the hosts that are logged in: what this initiator may see.",
    )
    _add_follow_options(array)
    array.add_argument("--json", action="store_true", help="a JSON object; with --follow one a line")
    text = "make this array the active gateway of volumes on Ceph, while hosts use them"
    activate = verbs.add_parser("activate", help=text, description=text)
    activate.add_argument("luns", nargs="+", type=int, metavar="LUN", help="as pairctl array shows them")


def _add_wait(verb: argparse.ArgumentParser) -> None:
    verb.add_argument("--wait", action="store_true", help="until all is copied, and show how far it is")


def _add_takeover(takeover: argparse.ArgumentParser) -> None:
    takeover.add_argument("--force", action="store_true", help="without the other array, which cannot be reached")
    takeover.add_argument("--yes-i-know", metavar="NAME", help="with --force: the name once more, instead of typing it")
    takeover.add_argument(
        "--incomplete", action="store_true", help="with --force: even if this half is outdated or was never complete"
    )
    takeover.add_argument(
        "--owner",
        metavar="IQN[,i,0xISID[,t,0xTAG]]",
        help="with --force, of a quorum pair: the initiator that shall own it; if several sessions have its name, also"
        " the ISID of the one that is meant, and the portal group of this array that it is logged in to (0x1)",
    )
    takeover.add_argument("--json", action="store_true", help="a JSON list, one object for each pair")


def _add_verify_and_rate(verbs: Subparsers) -> None:
    """Add the verbs verify and rate."""
    verify = _add_verb(
        verbs, "verify", "compare both copies while hosts write; at the P-VOL's array, in PAIR", _VERIFY_EPILOG
    )
    verify.add_argument("--wait", action="store_true", help="until it has ended, and tell the outcome")
    verify.add_argument("--json", action="store_true", help="a JSON list, one object for each pair")
    rate = _add_verb(
        verbs, "rate", "limit how fast the pairs are copied and compared, also while they are", _RATE_EPILOG
    )
    rate.add_argument("rate", metavar="RATE", help="bytes a second (20MiB), or unlimited")


def _add_follow_options(verb: argparse.ArgumentParser) -> None:
    verb.add_argument("--interval", type=_parse_seconds, default=1.0, metavar="S", help="seconds (default %(default)s)")
    verb.add_argument("--follow", action="store_true", help="go on until Ctrl-C")


def _add_watch(watch: argparse.ArgumentParser) -> None:
    _add_follow_options(watch)
    watch.add_argument("--json", action="store_true", help="one JSON object a line, for each pair that has changed")


def _parse_seconds(text: str) -> float:
    """Parse a duration in seconds for argparse, rejecting negative values, NaN and infinity."""
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not (math.isfinite(seconds) and seconds >= 0):
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of seconds, 0 or more")
    return seconds


def _add_session_options(parser: argparse.ArgumentParser, array: str, timeout_seconds: float | str) -> None:
    """Add --array and --timeout-seconds with the given defaults."""
    default = "" if array == argparse.SUPPRESS else " (default %(default)s)"
    parser.add_argument(
        "-a",
        "--array",
        default=array,
        metavar="iscsi://HOST:PORT[/IQN]",
        help=f"the array to ask{default}; IQN only where it has several targets",
    )
    parser.add_argument(
        "--timeout-seconds",
        type=_parse_seconds,
        default=timeout_seconds,
        metavar="S",
        help=f"for each command to the array{default}",
    )


def _add_display(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", action="store_true", help="a JSON list, one object for each pair")
    parser.add_argument("-CLI", dest="cli", action="store_true", help="columns between spaces, for scripts")
    parser.add_argument("-l", dest="local", action="store_true", help="with -CLI: the halves of this array alone")
    parser.add_argument("--columns", default="", metavar="cx", help="with -CLI, also as -fcx: percentage, LDEVs in hex")
    parser.add_argument(
        "-v",
        "--verbose",
        action="store_true",
        help="also epoch and owner, copies and verification",
    )
    _add_peer(parser, "ask the other array for the (R) lines, instead of implying")


def _add_peer(parser: argparse.ArgumentParser, text: str) -> None:
    parser.add_argument("--peer", metavar="iscsi://HOST:PORT[/IQN]", help=text)


def _add_verb(verbs: Subparsers, name: str, text: str, epilog: str | None = None) -> "_Parser":
    parser = verbs.add_parser(
        name,
        aliases=ALIASES[name],
        help=text,
        description=text,
        epilog=epilog,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("name", nargs="?", metavar="NAME", help="a pair or a group")
    parser.add_argument("-g", dest="group", metavar="GROUP", help="the pairs of this group")
    parser.add_argument("-d", dest="pair", metavar="PAIR", help="this pair (with -g: of the group)")
    parser.set_defaults(verb=name)
    return parser
