"""The options that configure an array: for ``pairvol serve``, ``run``, ``config check`` and the fixtures. [IO]"""

import argparse
from functools import cache

from target.command_framework.parser import OneLineParser
from target.configuration.config import DEFAULT_PORTAL


def add_array_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options that configure an array."""
    parser.add_argument("--config", metavar="FILE", help="read this TOML file; other options override its settings")

    target = parser.add_argument_group("iSCSI target")
    target.add_argument(
        "--portal",
        action="append",
        metavar="HOST:PORT[,TAG]",
        help=f"listen for iSCSI at this address (default: {DEFAULT_PORTAL}) in portal group TAG (default: 1);"
        " port 0 picks a free port; repeatable",
    )
    target.add_argument(
        "--advertise",
        action="append",
        metavar="HOST:PORT[,TAG]",
        help="address that discovery reports for portal group TAG (default: 1), for NAT and containers; repeatable",
    )
    target.add_argument(
        "--discovery",
        metavar="SETTING[,...]",
        help="require CHAP for discovery sessions; see the settings below (default: no authentication)",
    )

    target.add_argument(
        "--volume",
        action="append",
        metavar="SIZE[,SETTING...]",
        help="serve a volume; see the settings below; repeatable, with LUNs numbered from 0",
    )
    target.add_argument(
        "--access",
        action="append",
        metavar="SETTING[,...]",
        help="add an access rule; see the settings below; repeatable, and the first matching rule applies"
        " (default: volumes in memory are open to everybody, and others only to root and this user, on loopback)",
    )
    target.add_argument(
        "--login", action="append", metavar="KEY=VALUE", help="set a login key of the target; see below; repeatable"
    )
    target.add_argument("--iqn", metavar="NAME", help="iSCSI target name (default: generated)")

    parser.add_argument(
        "--background-rate",
        metavar="SIZE",
        help="bytes per second that SANITIZE and FORMAT UNIT may write; at least 1MiB (default: 128MiB)",
    )

    _add_fault_arguments(parser)
    _add_operation_arguments(parser)


def _add_fault_arguments(parser: argparse.ArgumentParser) -> None:
    faults = parser.add_argument_group("fault injection")
    faults.add_argument(
        "--allow-faults", action="store_true", help="let initiators inject faults with pairvol fault; for tests only"
    )
    faults.add_argument(
        "--fault-control",
        metavar="HOST:PORT",
        help="with --allow-faults: record requests, and serve the HTTP control interface at this address",
    )
    token = faults.add_mutually_exclusive_group()
    token.add_argument(
        "--fault-token-file", metavar="FILE", help="file with the token of --fault-control; required beyond loopback"
    )
    token.add_argument("--fault-token-env", metavar="NAME", help="environment variable with that token")


def _add_operation_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options for the state directory, monitoring, tracing and checking."""
    parser.add_argument(
        "-a",
        "--state-dir",
        metavar="DIR",
        help="directory for metadata, default volume files and the settings that commands make"
        " (default without --config and --volume: /var/lib/pairvol for root, else ~/.local/state/pairvol)",
    )

    monitoring = parser.add_argument_group("monitoring")
    monitoring.add_argument(
        "--broker", metavar="mqtt://HOST:PORT", help="publish pair events to this MQTT broker (events.broker)"
    )
    monitoring.add_argument(
        "--http", action="append", metavar="HOST:PORT", help="serve the web UI and metrics here (http.listen)"
    )
    monitoring.add_argument(
        "--trace",
        action="append",
        metavar="cdb|FILE.pcapng",
        help="cdb: log each SCSI command; FILE.pcapng: capture the iSCSI traffic for Wireshark; repeatable",
    )
    monitoring.add_argument(
        "--log-level",
        choices=["debug", "info", "warning", "error"],
        default="info",
        help="minimum severity to log (default: %(default)s)",
    )


def parse_array_arguments(arguments: list[str]) -> argparse.Namespace:
    """Parse the options of ``pairvol serve``. Raises UserError."""
    return _build_parser().parse(arguments)


@cache  # building it is a tenth of the start of a fixture's array
def _build_parser() -> OneLineParser:
    parser = OneLineParser("serve", {})
    add_array_arguments(parser)
    return parser
