"""The command ``pairvol shim``. [IO]"""

import argparse
import asyncio
import re
import socket
from dataclasses import replace
from pathlib import Path

from initiator_shim import tracing
from initiator_shim.chap_arguments import add_chap_arguments, load_chap_credentials
from initiator_shim.config import DEFAULT_DEADLINE_SECONDS, DEFAULT_LISTEN, ShimConfig, TraceLevel
from initiator_shim.port_holder import hold_port
from initiator_shim.resource_agent.launcher import AGENT_MODULES, render_launcher
from initiator_shim.service import run, serve_shim
from storage_model import checksum
from storage_model.errors import UserError
from storage_model.options.address import ISCSI_PORT, Address, parse_address
from storage_model.options.broker import BROKER_KEYS, FORBIDDEN_KEY, broker_flag, broker_from_arguments
from storage_model.options.secret import SecretSource
from storage_model.options.token import ShimToken
from storage_model.process.memory_pressure import become_io_flusher
from storage_model.process.secret_files import read_secret_file
from storage_model.process.service import configure_logging
from storage_model.process.standard_streams import non_blocking_streams
from storage_model.process.user_files import require_text
from target.api.prompt import read_token
from target.cli.systemd import INSTALLED_UNITS, SHIM_SERVICE, install_file
from target.command_framework.command import LocalCommand

_LOCAL_ARRAY = Address("127.0.0.1", ISCSI_PORT)
_SERVICE_TOKEN = Path("/etc/pairvol/shim.token")
_SERVICE_SETTINGS = Path("/etc/systemd/system/pairvol-shim.service.d/10-token.conf")
_PACEMAKER_DROP_IN = INSTALLED_UNITS / "pacemaker.service.d/50-pairvol.conf"
_PACEMAKER_ORDER = """\
# Written by pairvol shim --systemd. Pacemaker starts after the services that provide the disks, and stops before them.
[Unit]
After=pairvol-shim.service open-iscsi.service iscsi.service multipathd.service
"""
_AGENT_DIRECTORY = Path("/usr/lib/ocf/resource.d/pairvol")

_EPILOG = """\
The script of pairvol host add --script runs this command, and plain host add prints it with its token. An array with
hand-written access rules needs no token, but --array and any CHAP options. --systemd also installs the resource agents
for Pacemaker, and makes Pacemaker start after the shim.

Log the host in at --listen instead of the array or, with --quorum-only, at both. All commands pass through unchanged,
except that a RESERVE of a quorum volume is arbitrated between the two arrays: at most one host across both sites gets
GOOD, and all others get RESERVATION CONFLICT. If the array is down, the shim keeps its port and waits.

exit status: 0 after SIGINT or SIGTERM; 2 for invalid arguments, or if the array refuses the shim
"""


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``pairvol shim``."""
    parser.add_argument(
        "token",
        nargs="?",
        metavar="TOKEN",
        help="this host's token, from pairvol host add; - reads it from standard input",
    )
    parser.add_argument(
        "--token-file", metavar="FILE", help="read the token from this file, to keep it out of the process list"
    )
    SHIM_SERVICE.add_option(parser)

    parser.add_argument(
        "--listen",
        default=str(DEFAULT_LISTEN),
        metavar="HOST:PORT",
        help="address on which to accept the host's initiator (default %(default)s; port 0 picks a free port)",
    )
    parser.add_argument(
        "--advertise",
        metavar="HOST:PORT",
        help="address to return in discovery and redirects, for NAT and containers (default: the local address)",
    )
    parser.add_argument(
        "--array", metavar="HOST:PORT", help=f"the array's portal (default: that of the token, or {_LOCAL_ARRAY})"
    )
    parser.add_argument(
        "--deadline",
        type=float,
        default=DEFAULT_DEADLINE_SECONDS,
        metavar="SECONDS",
        help="time limit for arbitrating a RESERVE, after which it fails with RESERVATION CONFLICT"
        " (default %(default)s; keep it below the "
        "initiator's ping timeout)",
    )

    parser.add_argument(
        "--quorum-only",
        action="store_true",
        help="relay only the quorum disks; the host logs in to the array directly for its other volumes",
    )

    add_chap_arguments(parser.add_argument_group("CHAP without a token"))

    events = parser.add_argument_group("MQTT")
    events.add_argument("--broker", metavar="mqtt://HOST:PORT", help="MQTT broker for heartbeats and RESERVE events")
    for key, (metavar, text) in BROKER_KEYS.items():
        events.add_argument(broker_flag(key), metavar=metavar, help=text)
    events.add_argument(broker_flag(FORBIDDEN_KEY), help=argparse.SUPPRESS)
    events.add_argument(
        "--name",
        default=re.sub(r"[^0-9A-Za-z.-]", "-", socket.gethostname()) or "host",
        metavar="NAME",
        help="node name in MQTT topics and, without a token, in the shim's initiator name (default: the host name)",
    )

    parser.add_argument(
        "--trace", choices=["cdb"], help="log each RESERVE with its pair commands and its answer, and each reset"
    )
    parser.add_argument("--quiet", action="store_true", help="log only warnings and errors")
    parser.add_argument("--hold-port", action="store_true", help=argparse.SUPPRESS)  # for pairvol-shim-port@.service


def build_configuration(args: argparse.Namespace) -> ShimConfig:
    """Return the configuration for the parsed arguments. Raises UserError."""
    token = _read_token(args)
    chap = load_chap_credentials(args)
    if token is None:
        base = ShimConfig(DEFAULT_LISTEN, _LOCAL_ARRAY, args.deadline, args.name, chap=chap)
    elif chap is None:
        base = ShimConfig.from_token(token)
    else:
        raise UserError("--chap-user cannot be combined with a token, which has the account", fix="omit the option")

    return replace(
        base,
        listen=parse_address(args.listen, "--listen"),
        array=base.array if args.array is None else parse_address(args.array, "--array"),
        advertise=None if args.advertise is None else parse_address(args.advertise, "--advertise"),
        deadline=args.deadline,
        name=args.name,
        broker=broker_from_arguments(vars(args)),
        trace=TraceLevel.STEPS if args.trace else TraceLevel.OFF,
        is_quorum_only=args.quorum_only,
    )


def _read_token(args: argparse.Namespace) -> ShimToken | None:
    if args.token_file is None:
        return None if args.token is None else ShimToken.decode(read_token(args.token))
    if args.token is not None:
        raise UserError("--token-file cannot be combined with TOKEN", fix="omit one of them")
    source = SecretSource(args.token_file, key_label="--token-file", separator=" ")
    return ShimToken.decode(require_text(read_secret_file(source), source.location))


def _install_service(config: ShimConfig, *, is_quiet: bool) -> None:
    """Run the shim as a system service. A running one is restarted only if its settings change. Raises UserError."""
    if config.token is None:
        raise UserError("--systemd requires a token", fix="pairvol host add IQN at an array prints the whole command")
    if config.broker is not None:
        raise UserError(
            "--broker cannot be combined with --systemd",
            fix="omit it, and then add it to OPTIONS with systemctl edit pairvol-shim",
        )
    SHIM_SERVICE.check()
    asyncio.run(_try_token(config))

    has_new_token = install_file(_SERVICE_TOKEN, config.token.encode(), mode=0o600)
    has_new_settings = install_file(_SERVICE_SETTINGS, _render_settings(config, is_quiet=is_quiet))
    for kind in AGENT_MODULES:
        install_file(_AGENT_DIRECTORY / kind, render_launcher(kind), mode=0o755)
    install_file(_PACEMAKER_DROP_IN, _PACEMAKER_ORDER)

    SHIM_SERVICE.start(should_restart=has_new_token or has_new_settings)
    print(f"{SHIM_SERVICE.name}.service is running: {config.token.host} can log in at {config.listen}")


async def _try_token(config: ShimConfig) -> None:
    """Raise UserError if the array refuses the shim, so that a wrong token cannot replace one that works."""
    async with serve_shim(replace(config, listen=Address(config.listen.host, 0))):
        pass


def _render_settings(config: ShimConfig, *, is_quiet: bool) -> str:
    """Return the drop-in of the service. In a unit, %d is the directory of its credentials."""
    options = f"--token-file %d/token --deadline {config.deadline:g} --name {config.name}"
    if config.advertise is not None:
        options += f" --advertise {config.advertise}"
    if config.trace is not TraceLevel.OFF:
        options += " --trace cdb"
    if config.is_quorum_only:
        options += " --quorum-only"
    if is_quiet:
        options += " --quiet"
    return (
        "# Written by pairvol shim --systemd.\n"
        "[Service]\n"
        f"LoadCredential=token:{_SERVICE_TOKEN}\n"
        f'Environment=LISTEN={config.listen} ARRAY={config.array} "SETUP={options}"\n'
    )


def _run(args: argparse.Namespace) -> int:
    config = build_configuration(args)
    if args.hold_port:
        configure_logging("info")
        hold_port(config.listen)
    if args.systemd:
        _install_service(config, is_quiet=args.quiet)
        return 0
    become_io_flusher()
    with non_blocking_streams():
        configure_logging("warning" if args.quiet else "info", always=tracing.log)
        checksum.load()
        asyncio.run(run(config))
    return 0


COMMANDS = [
    LocalCommand(
        "shim", "run the proxy on a host that arbitrates RESERVE of a quorum disk", _run, _add_arguments, epilog=_EPILOG
    )
]
