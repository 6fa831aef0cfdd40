"""The ``pairvol`` command, which sets up two sites, or runs a command against a temporary array. [IO]"""

import argparse
import json
import shlex
import signal
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from storage_model import __version__
from storage_model.errors import UserError
from storage_model.options.address import ISCSI_PORT
from storage_model.process.locations import default_state_dir
from storage_model.protocol.management import JsonObject
from storage_model.volume import VolumeError
from target.cli.parser import OneLineParser
from target.management.setup.options import LINK_PORT, WITNESS_OPTIONS

_EPILOG = """\
example:
  a$ pairvol init berlin --address 192.0.2.1 --witness https://192.0.2.9:2379 --witness-ca ca.pem
  b$ pairvol join paris --address 192.0.2.2 TOKEN
  Then start pairvol-array at both sites, and add volumes and hosts with pairctl.

init, join and token can be repeated. A token works once, and expires after 24 hours.

exit status:
  0  success; for join, also if the first site does not answer and the array will complete the join
  2  invalid arguments, or a refused token or state directory
"""
_RUN_EPILOG = """\
OPTION is any option of pairvol-array. The defaults are --volume 64MiB --portal 127.0.0.1:0 --log-level error.

example:
  pairvol run --volume 64M -- sh -c 'curl -d fail,on=read,lba=100 "$PAIRVOL_CONTROL/faults" && make test'

environment of COMMAND:
  ISCSI_URL        the first LUN at the first portal, as iscsi://HOST:PORT/TARGET/LUN
  ISCSI_URLS       every LUN at every portal, separated by spaces
  ISCSI_PORTAL     HOST:PORT of the first portal
  ISCSI_TARGET     the target name
  PAIRVOL_CONTROL  the URL of the HTTP control interface; a GET request lists its resources

exit status:
  that of COMMAND, or 128 plus the number of the signal that ended it
  2    invalid options, or the array did not start
  126  COMMAND cannot be executed
  127  COMMAND was not found
"""


def argument_parser() -> argparse.ArgumentParser:
    """Build the argument parser, which is also the source of the manual page and the shell completion."""
    parser = OneLineParser(
        "pairvol",
        allow_abbrev=False,
        description="Set up two replicating sites, or run a command against a temporary array.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action="version", version=f"%(prog)s {__version__}")
    verbs = parser.add_subparsers(required=True, metavar="COMMAND", dest="verb")
    helps = {
        "init": "set up the first site, and print a join token",
        "join": "set up the second site, or a replacement for a lost site",
        "token": "print a new join token at the first site",
    }
    init, join, token = (verbs.add_parser(name, help=text, description=text) for name, text in helps.items())
    for verb in (init, join):
        _add_site_arguments(verb)
    init.add_argument("--target-name", metavar="IQN", help="one iSCSI target name for both sites (default: one each)")
    init.add_argument("--witness", action="append", metavar="URL", help="a member of an etcd cluster; repeatable")
    for key, (option, metavar, text) in WITNESS_OPTIONS.items():
        init.add_argument(option, dest=key, metavar=metavar, help=text)
    join.add_argument("token", metavar="TOKEN", help="the join token, or - to read it from standard input")
    join.add_argument(
        "--file",
        action="append",
        default=[],
        metavar="VOLUME=PATH",
        help="for a replacement: overwrite this file or block device with the volume; repeatable"
        " (default: a file in the state directory)",
    )
    join.add_argument("--force", action="store_true", help="overwrite a --file even if it has data")
    for verb in (init, join, token):
        verb.add_argument(
            "--state-dir", metavar="DIR", help="default: /var/lib/pairvol for root, else ~/.local/state/pairvol"
        )
        verb.add_argument("--json", action="store_true", help="print the result as a JSON object")
    _add_run_verb(verbs.add_parser)
    return parser


def _add_run_verb(add_parser: Callable[..., argparse.ArgumentParser]) -> None:
    """Add ``run`` for the help text. ``main`` splits its arguments, which belong to the array and to the command."""
    add_parser(
        "run",
        help="run a command against a temporary array with fault injection",
        usage="pairvol run [OPTION ...] -- COMMAND [ARGUMENT ...]",
        description="Start an array with fault injection, run COMMAND, and stop the array.",
        epilog=_RUN_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )


def _run_command(arguments: list[str]) -> int:
    """Execute ``pairvol run`` with the arguments after the verb, and return the exit status. Raises UserError."""
    end = arguments.index("--") if "--" in arguments else len(arguments)
    if {"-h", "--help"}.intersection(arguments[:end]):
        argument_parser().parse_args(["run", "--help"])
    if not any(arguments[end + 1 : end + 2]):
        raise UserError("run: give the command after --, as in pairvol run --volume 64M -- make test")
    from target.cli.run import run  # imported lazily, because the other verbs need no array

    return run(arguments[:end], arguments[end + 1 :])


def _add_site_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("site", metavar="SITE", help="the name of this site, such as berlin")
    parser.add_argument(
        "--address", required=True, metavar="IP", help="the address at which hosts and the other site reach this one"
    )
    parser.add_argument("--iscsi-port", type=_parse_port, metavar="N", help=f"default: {ISCSI_PORT}")
    parser.add_argument(
        "--link-port", type=_parse_port, metavar="N", help=f"for replication and joins (default: {LINK_PORT})"
    )
    parser.add_argument("--http", metavar="HOST:PORT", help="serve the web UI and metrics here; needs the web extra")


def _parse_port(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) <= 5 and 0 < int(text) <= 0xFFFF):
        raise argparse.ArgumentTypeError(f"{text!r} is not a port number (1 to 65535)")
    return int(text)


def _run(args: argparse.Namespace) -> JsonObject:
    from target.management.setup.command_line import run_command  # slow to import, and only the setup commands need it

    return run_command(args)


def _format_settings(result: JsonObject) -> Iterator[str]:
    yield f"  state    {result['state_dir']}"
    yield f"  iSCSI    {result['portal']}, {result['iqn']}"
    yield f"  link     {result['link']}, TLS"
    if result.get("status") != "pending":
        yield f"  witness  {', '.join(result['witness']) or 'none; automatic failover needs pairctl witness set URL'}"
    if result["http"]:
        password = f", password in {file}" if (file := result["http_password_file"]) else ""
        yield f"  web UI   http://{result['http']}/{password}"
    if result.get("volumes"):
        yield f"  volumes  {', '.join(result['volumes'])}; {result['peer_site']} copies them once this array runs"


def _format_headline(result: JsonObject) -> str:
    site, peer = result["site"], result["peer_site"]
    if result.get("status") == "pending":
        return f"Site {site} is set up, but has not joined yet: {result['reason']}."
    if result.get("status") == "joined":
        return f"Site {site} has joined {peer}."
    if result.get("reason"):
        return f"Site {site} is already joined with {peer}.\n{result['reason']}"
    return f"Site {site} is set up." if peer is None else f"Site {site} is already joined with {peer}."


def _format_result(result: JsonObject) -> Iterator[str]:
    if "site" in result:
        yield _format_headline(result)
        yield from _format_settings(result)
        if not result["is_running"]:
            is_default = Path(result["state_dir"]) == default_state_dir()
            yield "Start the array:"
            yield "  pairvol-array" + ("" if is_default else f" --state-dir {shlex.quote(result['state_dir'])}")
    if result.get("status") == "pending":
        yield f"The array completes the join as soon as {result['peer_site']} answers. Check with pairctl health."
    if result.get("token"):
        expiry = time.strftime("%Y-%m-%d %H:%M %Z", time.localtime(result["expires_at"]))
        yield f"At the second site, run this with its name and address. The token works once, until {expiry}:"
        yield f"  pairvol join SITE --address IP {result['token']}"


def main(arguments: list[str] | None = None) -> int:
    """Run ``pairvol`` with these arguments (None: ``sys.argv``) and return its exit status."""
    arguments = sys.argv[1:] if arguments is None else arguments
    try:
        if arguments[:1] == ["run"]:
            return _run_command(arguments[1:])
        args = argument_parser().parse_args(arguments)
        result = _run(args)
        print(json.dumps(result, indent=2) if args.json else "\n".join(_format_result(result)))
    except (UserError, VolumeError, OSError) as error:
        print(f"pairvol: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    return 0


if __name__ == "__main__":
    sys.exit(main())
