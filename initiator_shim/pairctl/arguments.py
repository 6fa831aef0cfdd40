"""Command-line parser and help texts of ``pairctl``. [IO]"""

import argparse
import math
import os
from pathlib import PurePath
from typing import NoReturn, TypeAlias

from initiator_shim.chap_arguments import add_chap_arguments
from initiator_shim.pairctl.cci import parse_instance, translate_cci_options
from initiator_shim.pairctl.commands.registry import NOUNS, add_commands
from initiator_shim.pairctl.commands.table import COMMANDS
from initiator_shim.pairctl.display import STATES
from initiator_shim.pairctl.exit_codes import EX_ENORMT, STATUS_CODE_VERBS, USER_ERROR
from initiator_shim.pairctl.profile import find_profile
from storage_model import __version__
from storage_model.errors import UserError
from storage_model.pair.states import FenceLevel
from storage_model.process.locations import default_state_dir
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut

_DEFAULT_ARRAY_URL = "iscsi://127.0.0.1:3260"
FROM_PROFILE = "the profile's arrays"
"""The default of --array if a profile applies."""
ALIASES = {
    "health": (),
    "status": (),
    "display": ("pairdisplay",),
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
PAIR_LIST_VERBS = ("create", "split", "resync", "delete", "rate", "wait", "evtwait")
"""The verbs for which ``--json`` prints the selected pairs as they are after the command, even if it has failed."""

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
_FORCE_DELETE_HELP = (
    "delete even if the pair has an owner or registered hosts, or only its S-VOL is complete; if the peer is"
    " unreachable, delete the pair on this array only. Drops the owner and all reservations, so that fenced hosts can"
    " write again; after the loss of a site or disk, use site replace or volume replace instead"
)
_HEALTH_EPILOG = """\
exit status:
  0  healthy
  1  at risk: hosts are served, but redundancy is reduced or a failure is foreseeable
  2  no service: hosts are refused at this site, a volume is served at neither site, or the array is unreachable
"""
_STATUS_EPILOG = """\
The exit status does not depend on the health; use pairctl health for that. With --json, -CLI or --peer, the output is
that of pairctl display.
"""
_VOLCHK_EPILOG = """\
exit status:
  1  SMPL, 2  P-VOL, 3  S-VOL
with -ss:
  11  SMPL
  22  P-VOL in COPY, 23 PAIR, 24 PSUS, 25 PSUE, 26 PDUB (a group's pairs are in different states)
  32  S-VOL in COPY, 33 PAIR, 34 PSUS (SSUS), 35 PSUE, 36 PDUB
  236 the volumes of the group are in different roles (EX_ENQVOL)
  242 invalid arguments, no such pair, or the array is unreachable (EX_ENORMT)
"""
_CURCHK_EPILOG = """\
exit status (for a group, the highest):
  0    the S-VOL has all of the P-VOL's data
  225  the S-VOL may lack data, or the volume is not an S-VOL (EX_VOLCUR)
  242  invalid arguments, no such pair, or the array is unreachable (EX_ENORMT)
"""
_EVTWAIT_EPILOG = """\
exit status:
  0    every pair has reached the state
  233  timed out (EX_EWSTOT)
  234  a pair is suspended by an error, and will not reach the state by itself (EX_EWSUSE)
  242  invalid arguments, no such pair, or the array is unreachable (EX_ENORMT)
"""
_TAKEOVER_EPILOG = """\
Run this on the array that should get the P-VOL. A pair in PAIR is split and swapped; a pair in PSUS is swapped. A
failover-ready stretched pair swaps without leaving PAIR, together with its consistency group. If the peer is
unreachable, --force is required and prompts for the name. A forced takeover supersedes the peer's replica, which keeps
its data until you choose the resync source: pairctl resync NAME --good p or --good s.

exit status (for a group, the highest):
  0    nop: the volume is the P-VOL already
  1    swap: the P-VOL and the S-VOL swapped roles
  2    SVOL: the S-VOL was promoted by a forced takeover
  3    PVOL-SMPL: never returned by pairvol
  4    PVOL-PSUE: the P-VOL accepts writes again after a forced takeover
  5    SVOL-SSUS: the pair was split, but the swap failed
  221  the array rejected the command
  223  split brain: both replicas were written (EX_VOLCRE); run resync --swap --good p or --good s
  225  the S-VOL is not current, or the peer is unreachable (EX_VOLCUR)
  228  the pair's state does not allow the command
  242  invalid arguments, not confirmed, no such pair, or the array is unreachable
"""
_VERIFY_EPILOG = """\
The arrays exchange digests, not data. Regions that differ are marked out of sync but not repaired; to repair them, run
pairctl split NAME, then pairctl resync NAME. A region that hosts are writing at every attempt is skipped and counted
as busy.

exit status with --wait (for a group, the highest):
  0    the replicas are identical
  225  regions differ (EX_VOLCUR)
  228  aborted: the pair changed state, the link went down or a disk failed
"""
_RATE_EPILOG = """\
The limit is set on the --array only, and applies while that array has the P-VOL. It lasts until the array exits or
reloads a different copy_rate for the pair from its configuration (SIGHUP).
"""
_FAULT_EPILOG = """\
FAULT is EFFECT[,OPTION...], such as fail,on=read,lba=100 or 'hang,on=TEST UNIT READY,times=1'.

effects:
  fail                       fail with MEDIUM ERROR, or with sense=KEY/ASC/ASCQ or status=NAME
  full, busy                 fail writes as if the disk were full; return BUSY status
  delay=SECONDS, hang        start the request late; start it when the fault is removed
  ignore, lose-reply         neither execute nor answer the request; execute it without an answer
  short=BYTES, corrupt       transfer less data; return or store wrong data
  disconnect[=before|after]  reset the TCP connection before or after the execution
  bad-digest=header|data     answer with a wrong digest
  redirect=HOST:PORT         redirect the login
  power-cut[=SECONDS]        lose sessions, reservations and unflushed writes

options that select requests:
  on=NAME[+NAME...]          read, write, flush, any, a command, an operation code, a task management function,
                             login, discovery, nop, nop-reply or logout (default: read+write)
  lba=N, blocks=N, host=NAME, port=N

options that schedule the fault:
  times=N, after=N, every=N, duration=SECONDS, probability=P, seed=N
"""


def build_pair_command(args: argparse.Namespace) -> PairControlOut:
    """Return the PAIR CONTROL OUT command for a parsed create, split, resync or delete."""
    options = PairOption.NONE
    match args.verb:
        case "create":
            options |= PairOption.REMOTE_P_VOL if args.remote_p_vol else PairOption.NONE
            options |= PairOption.NO_COPY if args.no_copy else PairOption.NONE
            options |= PairOption.FORCE if args.force else PairOption.NONE
            options |= PairOption.OVERWRITE if args.overwrite else PairOption.NONE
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
    """An argument parser whose exit status for usage errors is configurable (``failure_status``).

    argparse normally exits with 2, but some pairctl verbs use exit status 2 to report a result.
    """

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
    verbs = {alias: verb for verb in ALIASES for alias in (verb, *ALIASES[verb])}
    verbs |= {command.name.split()[0]: "" for command in COMMANDS}
    verb = next((verbs[argument] for argument in arguments if argument in verbs), "")
    parser = argument_parser(EX_ENORMT if verb in STATUS_CODE_VERBS else USER_ERROR, _default_array_url(arguments))
    return parser.parse_args(translate_cci_options(arguments, verb))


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


def selected_name(args: argparse.Namespace) -> str:
    """Return the selected pair or group name, for messages.

    Raises UserError unless the command line has one of these: NAME, -g GROUP, -d PAIR, or both -g and -d.
    """
    names = [name for name in (args.name, args.group, args.pair) if name is not None]
    if len(names) == 2 and args.name is None:
        return f"{args.group} -d {args.pair}"
    if len(names) != 1:
        raise UserError(f"{args.verb}: select the pairs with either NAME, or -g GROUP and/or -d PAIR")
    return str(names[0])


def argument_parser(
    failure_status: int = USER_ERROR, default_array: str = _DEFAULT_ARRAY_URL
) -> argparse.ArgumentParser:
    parser = _Parser(
        prog="pairctl",
        description="Manage pairvol arrays: their health, volumes, hosts and replicated pairs.",
        epilog=EPILOG,
        allow_abbrev=False,  # otherwise a verb's --mutual would be an ambiguous abbreviation of these options
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    _add_session_options(parser, default_array, 10.0)
    add_chap_arguments(parser)
    parser.add_argument("--version", action="version", version=f"%(prog)s {__version__}")
    verbs = parser.add_subparsers(dest="verb", required=True, metavar="VERB")
    health = _add_verb(verbs, "health", "report the problems of both sites, and the commands to run", _HEALTH_EPILOG)
    health.add_argument("--json", action="store_true", help="print a JSON object")
    _add_display(
        _add_verb(verbs, "status", "show the sites, the witness, the volumes and their health", _STATUS_EPILOG)
    )
    management_parsers = add_commands(verbs, COMMANDS)
    _add_display(_add_verb(verbs, "display", "show the pairs of the array in CCI's table (pairdisplay)"))
    _add_state_change_verbs(verbs)
    _add_takeover(_add_verb(verbs, "takeover", "make this array's volume the P-VOL (horctakeover)", _TAKEOVER_EPILOG))
    volchk = _add_verb(verbs, "volchk", "report the role and state as the exit status (pairvolchk)", _VOLCHK_EPILOG)
    volchk.add_argument("-ss", dest="with_state", action="store_true", help="include the pair state in the exit status")
    volchk.add_argument("--json", action="store_true", help="print a JSON object")
    _add_verb(verbs, "curchk", "check whether the local S-VOL is current (paircurchk)", _CURCHK_EPILOG)
    evtwait = _add_verb(verbs, "evtwait", "wait until the pairs reach a state (pairevtwait)", _EVTWAIT_EPILOG)
    evtwait.add_argument("-s", dest="state", required=True, metavar="STATE", help=f"one of {', '.join(STATES)}")
    evtwait.add_argument(
        "-t", dest="timeout", type=_parse_seconds, default=60.0, metavar="N", help="timeout in seconds (default 60)"
    )
    wait = verbs.add_parser("wait", help="wait until the pairs reach a state; like evtwait, but exit 3 on timeout")
    wait.add_argument("name", metavar="NAME", help="name of a pair or a consistency group")
    wait.add_argument(
        "state",
        metavar="STATE",
        help=f"one of {', '.join(STATES)}; or protected, to wait until a stretched pair would survive a site loss",
    )
    wait.add_argument(
        "-t", "--timeout", type=_parse_seconds, default=60.0, metavar="S", help="seconds to wait (default %(default)s)"
    )
    wait.set_defaults(verb="wait", group=None, pair=None)
    _add_verify_and_rate(verbs)
    _add_array_verbs(verbs)
    _add_watch(_add_verb(verbs, "watch", "show copy and verify progress until all have finished"))
    pair_verbs = {verb for name, verb in verbs.choices.items() if name not in NOUNS}
    for name in (*PAIR_LIST_VERBS, "curchk", "fault", "activate"):
        verbs.choices[name].add_argument("--json", action="store_true", help="print the result as JSON")
    parser.failure_status = failure_status
    parser.set_defaults(management=None)
    for verb in {*pair_verbs, *management_parsers}:
        # No defaults here: they would override options given before the verb.
        _add_session_options(verb, argparse.SUPPRESS, argparse.SUPPRESS)
        add_chap_arguments(verb, argparse.SUPPRESS)
        verb.failure_status = failure_status
    return parser


Subparsers: TypeAlias = "argparse._SubParsersAction[_Parser]"


def _add_state_change_verbs(verbs: Subparsers) -> None:
    """Add the verbs create, split, resync and delete."""
    create = _add_verb(verbs, "create", "create a pair: SMPL to COPY (paircreate)")
    p_vol_side = create.add_mutually_exclusive_group()
    p_vol_side.add_argument(
        "-vl", dest="remote_p_vol", action="store_false", help="make the local volume the P-VOL (default)"
    )
    p_vol_side.add_argument("--remote-p-vol", "-vr", action="store_true", help="make the peer's volume the P-VOL")
    create.set_defaults(remote_p_vol=False)
    levels = ["never", "data", "status"]
    create.add_argument("--fence", "-f", choices=levels, help="fence level (default: as configured)")
    _add_wait(create)
    create.add_argument(
        "--no-copy", "-nocopy", action="store_true", help="skip the initial copy; the volumes must be identical"
    )
    create.add_argument(
        "--overwrite", action="store_true", help="copy even if the future S-VOL has data, or hosts are using it"
    )
    create.add_argument("--force", action="store_true", help="copy even from an array that has lost its pair record")
    split = _add_verb(verbs, "split", "suspend replication: COPY or PAIR to PSUS (pairsplit)")
    mode = split.add_mutually_exclusive_group()
    mode.add_argument("-r", dest="writable", action="store_false", help="make the S-VOL read-only (default)")
    mode.add_argument("-rw", dest="writable", action="store_true", help="make the S-VOL writable")
    mode.add_argument("-S", dest="simplex", action="store_true", help="delete the pair; same as the delete verb")
    split.set_defaults(writable=False)
    split.add_argument("--force", action="store_true", help=f"with -S: {_FORCE_DELETE_HELP}")
    resync = _add_verb(verbs, "resync", "resume replication: PSUS to COPY (pairresync)")
    swaps = resync.add_mutually_exclusive_group()
    swaps.add_argument("--swap", "-swaps", action="store_true", help="swap roles; run on the S-VOL's array")
    swaps.add_argument("-swapp", action="store_true", help="swap roles; run on the P-VOL's array, with --peer")
    resync.add_argument(
        "--good",
        choices=["p", "s"],
        help="resync source, P-VOL or S-VOL; writes that only the other replica has are discarded (required in PSUE)",
    )
    _add_wait(resync)
    resync.add_argument(
        "--force",
        action="store_true",
        help="with --good: accept a source that is inconsistent, rolled back or on a failed disk",
    )
    _add_peer(resync, "with -swapp: the S-VOL's array, to which the command is sent")
    delete = _add_verb(verbs, "delete", "delete the pair: back to SMPL (pairsplit -S)")
    delete.add_argument("--force", action="store_true", help=_FORCE_DELETE_HELP)


def _add_array_verbs(verbs: Subparsers) -> None:
    """Add the verbs fault, array and activate."""
    fault = verbs.add_parser(
        "fault",
        help="inject or list faults (the array must run with --allow-faults)",
        description="Replace the injected faults of a LUN. Without FAULT, list them with their hits.",
        epilog=_FAULT_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    fault.add_argument("lun", type=int, metavar="LUN", help="LUN of the volume, paired or not")
    fault.add_argument(
        "faults", nargs="*", metavar="FAULT", help="for example fail,on=read,lba=100; none clears all faults"
    )
    array = verbs.add_parser(
        "array",
        help="show the array, its volumes and its host sessions",
        description="Show the array, its volumes and its host sessions, as far as the access rules allow. READ and"
        " WRITTEN count commands and bytes since the first such query, or since startup if the array runs with --http.",
    )
    _add_follow_options(array)
    array.add_argument("--json", action="store_true", help="print a JSON object; with --follow, one per line")
    text = "make this array the active gateway of Ceph volumes, without stopping host I/O"
    activate = verbs.add_parser("activate", help=text, description=text)
    activate.add_argument("luns", nargs="+", type=int, metavar="LUN", help="LUNs, as listed by pairctl array")


def _add_wait(verb: argparse.ArgumentParser) -> None:
    verb.add_argument("--wait", action="store_true", help="wait for the copy to finish, and show its progress")


def _add_takeover(takeover: argparse.ArgumentParser) -> None:
    takeover.add_argument(
        "--force", action="store_true", help="take over while the peer is unreachable; its latest writes may be lost"
    )
    takeover.add_argument(
        "--yes-i-know", metavar="NAME", help="with --force: confirm by repeating the name, without a prompt"
    )
    takeover.add_argument(
        "--incomplete",
        action="store_true",
        help="with --force: promote even a superseded, stale or inconsistent replica as it is, and discard its resync"
        " image",
    )
    takeover.add_argument(
        "--owner",
        metavar="IQN[,i,0xISID[,t,0xTAG]]",
        help="with --force, for a quorum pair: the initiator that becomes the owner; if it has several sessions, add"
        " the session's ISID and its portal group tag on this array (default 0x1); ignored for a stretched pair",
    )
    takeover.add_argument("--json", action="store_true", help="print a JSON list with one object per pair")


def _add_verify_and_rate(verbs: Subparsers) -> None:
    """Add the verbs verify and rate."""
    verify = _add_verb(verbs, "verify", "compare both replicas online (on the P-VOL's array, in PAIR)", _VERIFY_EPILOG)
    verify.add_argument("--wait", action="store_true", help="wait for the verify to finish, and print the result")
    verify.add_argument("--json", action="store_true", help="print a JSON list with one object per pair")
    rate = _add_verb(verbs, "rate", "limit the copy and verify rate, with immediate effect", _RATE_EPILOG)
    rate.add_argument("rate", metavar="RATE", help="bytes per second, such as 20MiB, or unlimited")


def _add_follow_options(verb: argparse.ArgumentParser) -> None:
    verb.add_argument(
        "--interval",
        type=_parse_seconds,
        default=1.0,
        metavar="S",
        help="refresh interval in seconds (default %(default)s)",
    )
    verb.add_argument("--follow", action="store_true", help="keep running until Ctrl-C")


def _add_watch(watch: argparse.ArgumentParser) -> None:
    _add_follow_options(watch)
    watch.add_argument("--json", action="store_true", help="print one line of JSON for each pair that changes")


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
        type=_parse_seconds,
        default=timeout_seconds,
        metavar="S",
        help=f"timeout for each command to the array{default}",
    )


def _add_display(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", action="store_true", help="print a JSON list with one object per pair")
    parser.add_argument("-CLI", dest="cli", action="store_true", help="print space-separated columns, for scripts")
    parser.add_argument("-l", dest="local", action="store_true", help="with -CLI: show only the local replicas")
    parser.add_argument(
        "--columns",
        default="",
        metavar="cx",
        help="with -CLI: c adds the percentage, x prints LDEVs in hex (also as -fcx)",
    )
    parser.add_argument(
        "-v",
        "--verbose",
        action="store_true",
        help="also show the epoch, owner, arbiter, and copy and verify progress",
    )
    _add_peer(parser, "query the peer for the (R) lines instead of inferring them")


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
    parser.add_argument("name", nargs="?", metavar="NAME", help="name of a pair or a consistency group")
    parser.add_argument("-g", dest="group", metavar="GROUP", help="select the pairs of this consistency group")
    parser.add_argument("-d", dest="pair", metavar="PAIR", help="select this pair (with -g: within that group)")
    parser.set_defaults(verb=name)
    return parser
