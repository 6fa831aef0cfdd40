"""Entry point of ``pairvol-shim``, the host-side iSCSI proxy that arbitrates RESERVE across sites. [IO]"""

import argparse
import asyncio
import logging
import re
import secrets
import signal
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from initiator_shim.arbitration import Decision
from initiator_shim.chap_arguments import add_chap_arguments, load_chap_credentials
from initiator_shim.config import ShimConfig, parse_address
from initiator_shim.control_session import ControlSession
from initiator_shim.event_bus import EventBus
from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.session_errors import SessionError, access_rule_hint
from initiator_shim.initiator.transport import discover
from initiator_shim.portal import DecisionListener, ShimPortal
from storage_model import __version__, checksum
from storage_model.errors import PairvolError, UserError
from storage_model.nexus import ITNexus
from storage_model.options.address import Address
from storage_model.options.broker import BROKER_KEYS, FORBIDDEN_KEY, broker_flag, broker_from_arguments
from storage_model.process.service import configure_logging, sd_notify
from storage_model.process.standard_streams import non_blocking_streams, print_checked
from storage_model.process.tcp import log_accept_failures
from storage_model.protocol.pair_cdb import SHIM_INITIATOR_NAME

_log = logging.getLogger("pairvol-shim")

_EPILOG = """\
Point the host's iSCSI initiator at --listen instead of the array. All commands pass through unchanged, except that a
RESERVE of a quorum volume is arbitrated between the two arrays: at most one host across both sites gets GOOD, and
all others get RESERVATION CONFLICT.

exit status: 0 after SIGINT or SIGTERM; 2 for invalid arguments, or if the array is unreachable at startup
"""


def argument_parser() -> argparse.ArgumentParser:
    """Return the argument parser, which is also the source of the manual page and shell completion."""
    parser = argparse.ArgumentParser(
        prog="pairvol-shim",
        description="Host-side iSCSI proxy that arbitrates SCSI RESERVE on a quorum disk across two sites.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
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
    parser.add_argument("--version", action="version", version=f"%(prog)s {__version__}")
    parser.add_argument("--quiet", action="store_true", help="log only warnings and errors")
    return parser


def parse_arguments(arguments: list[str] | None = None) -> tuple[ShimConfig, bool]:
    """Parse the command line, and return the configuration and the --quiet flag. Raises UserError."""
    args = argument_parser().parse_args(arguments)
    broker = broker_from_arguments(vars(args))
    listen, array = parse_address(args.listen, "--listen"), parse_address(args.array, "--array")
    advertise = None if args.advertise is None else parse_address(args.advertise, "--advertise")
    config = ShimConfig(listen, array, args.deadline, args.name, broker, load_chap_credentials(args), advertise)
    return config, args.quiet


@asynccontextmanager
async def serve_shim(config: ShimConfig) -> AsyncIterator[tuple[str, ...]]:
    """Run the shim for the duration of the block, and yield the URLs of its logical units.

    Raises UserError if the shim cannot start.
    """
    name = SHIM_INITIATOR_NAME.format(config.name.lower())
    isid = b"\x80" + secrets.token_bytes(5)  # RFC 7143 §11.12.5, type 10b: random, new for each start

    def new_control(target_name: str) -> ControlSession:
        return ControlSession(config.array, target_name, name, isid, config.chap)

    controls: dict[str, ControlSession] = {}
    bus = EventBus(config.broker, config.name) if config.broker else None
    portal = ShimPortal(
        config.array, config.deadline, controls, new_control, _make_decision_publisher(bus), config.advertise
    )
    async with AsyncExitStack() as cleanup:
        cleanup.push_async_callback(_stop_all, controls)
        for target_name in await _discover_targets(config.array, name, config.chap):
            controls[target_name] = new_control(target_name)
            try:
                await controls[target_name].start(must_connect=True)
            except SessionError as error:
                raise UserError(f"--array {config.array}: {target_name}: {error}") from None
        address = await portal.listen(config.listen)
        cleanup.push_async_callback(portal.stop)
        if bus is not None:
            cleanup.push_async_callback(_cancel_and_wait, asyncio.create_task(bus.run()))
        units = ((target_name, lun) for target_name, control in controls.items() for lun in control.luns)
        yield tuple(f"iscsi://{address}/{target_name}/{lun}" for target_name, lun in units)


async def run(config: ShimConfig) -> None:
    """Serve until SIGINT or SIGTERM. Raises UserError if the shim cannot start."""
    log_accept_failures(_log)
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(signal_number, stop.set)
    async with serve_shim(config) as urls:
        print_checked(*urls, "ready")
        sd_notify("READY=1")
        await stop.wait()
        sd_notify("STOPPING=1")


async def _discover_targets(array: Address, initiator_name: str, chap: ChapCredentials | None) -> list[str]:
    try:
        targets = await discover(array.host, array.port, initiator_name, chap=chap)
    except SessionError as error:
        raise UserError(f"--array {array}: {error}") from None
    if not targets:
        raise UserError(f"--array {array}: discovery returned no targets: {access_rule_hint(initiator_name)}")
    return [target_name for target_name, _ in targets]


def _make_decision_publisher(bus: EventBus | None) -> DecisionListener | None:
    if bus is None:
        return None

    def publish(decision: Decision, nexus: ITNexus, lun: int) -> None:
        event: dict[str, object] = {
            "event": "won" if decision.has_won else "refused",
            "lun": lun,
            "nexus": nexus.initiator_port_name,
            "epoch": decision.epoch,
            "reason": decision.reason,
        }
        bus.publish(event, decision.epoch)

    return publish


async def _stop_all(controls: dict[str, ControlSession]) -> None:
    """Stop all control sessions, including those that the portal opened after startup."""
    await asyncio.gather(*(control.stop() for control in controls.values()))


async def _cancel_and_wait(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait([task])


def main() -> int:
    """Run ``pairvol-shim`` and return its exit status."""
    with non_blocking_streams():
        try:
            config, quiet = parse_arguments()
            configure_logging("warning" if quiet else "info")
            checksum.load()
            asyncio.run(run(config))
        except PairvolError as error:
            print(f"pairvol-shim: {error}", file=sys.stderr)
            return 2
        return 0


if __name__ == "__main__":
    sys.exit(main())
