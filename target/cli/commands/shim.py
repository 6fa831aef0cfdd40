"""The command ``pairvol shim``. [IO]"""

import argparse
import asyncio
import re
import socket

from initiator_shim.chap_arguments import add_chap_arguments, load_chap_credentials
from initiator_shim.config import ShimConfig, parse_address
from initiator_shim.service import run
from storage_model import checksum
from storage_model.options.broker import BROKER_KEYS, FORBIDDEN_KEY, broker_flag, broker_from_arguments
from storage_model.process.service import configure_logging
from storage_model.process.standard_streams import non_blocking_streams
from target.cli.command import LocalCommand

_EPILOG = """\
Point the host's iSCSI initiator at --listen instead of the array. All commands pass through unchanged, except that a
RESERVE of a quorum volume is arbitrated between the two arrays: at most one host across both sites gets GOOD, and
all others get RESERVATION CONFLICT.

exit status: 0 after SIGINT or SIGTERM; 2 for invalid arguments, or if the array is unreachable at startup
"""


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--listen",
        default="127.0.0.1:3261",
        metavar="HOST:PORT",
        help="address on which to accept the host's initiator (default %(default)s; port 0 picks a free port)",
    )
    parser.add_argument(
        "--advertise",
        metavar="HOST:PORT",
        help="address to return in discovery and redirects, for NAT and containers (default: the local address)",
    )
    parser.add_argument(
        "--array", default="127.0.0.1:3260", metavar="HOST:PORT", help="the array's portal (default %(default)s)"
    )
    parser.add_argument(
        "--deadline",
        type=float,
        default=3.0,
        metavar="SECONDS",
        help="time limit for arbitrating a RESERVE, after which it fails with RESERVATION CONFLICT"
        " (default %(default)s; keep it below the "
        "initiator's ping timeout)",
    )
    parser.add_argument("--broker", metavar="mqtt://HOST:PORT", help="MQTT broker for heartbeats and RESERVE events")
    for key, (metavar, text) in BROKER_KEYS.items():
        parser.add_argument(broker_flag(key), metavar=metavar, help=text)
    parser.add_argument(broker_flag(FORBIDDEN_KEY), help=argparse.SUPPRESS)
    parser.add_argument(
        "--name",
        default=re.sub(r"[^0-9A-Za-z.-]", "-", socket.gethostname()) or "host",
        metavar="NAME",
        help="node name, used in MQTT topics and in the shim's initiator name (default: the host name)",
    )
    add_chap_arguments(parser)
    parser.add_argument("--quiet", action="store_true", help="log only warnings and errors")


def build_configuration(args: argparse.Namespace) -> ShimConfig:
    """Return the configuration for the parsed arguments. Raises UserError."""
    broker = broker_from_arguments(vars(args))
    listen, array = parse_address(args.listen, "--listen"), parse_address(args.array, "--array")
    advertise = None if args.advertise is None else parse_address(args.advertise, "--advertise")
    return ShimConfig(listen, array, args.deadline, args.name, broker, load_chap_credentials(args), advertise)


def _run(args: argparse.Namespace) -> int:
    with non_blocking_streams():
        config = build_configuration(args)
        configure_logging("warning" if args.quiet else "info")
        checksum.load()
        asyncio.run(run(config))
    return 0


COMMANDS = [
    LocalCommand(
        "shim", "run the proxy on a host that arbitrates RESERVE of a quorum disk", _run, _add_arguments, epilog=_EPILOG
    )
]
