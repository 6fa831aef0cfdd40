"""The ``pairvol-array`` command: argument parsing, signal handling, and running the array until it is stopped. [IO]"""

import argparse
import asyncio
import logging
import os
import resource
import signal
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NoReturn

from storage_model import __version__
from storage_model.errors import UserError
from storage_model.options.address import is_loopback
from storage_model.options.broker import BROKER_KEYS, FORBIDDEN_KEY, broker_flag, broker_from_arguments
from storage_model.options.secret import Secret
from storage_model.options.suggestion import did_you_mean
from storage_model.process.accepting import log_accept_failures
from storage_model.process.secret_files import read_secret
from storage_model.process.service import configure_logging, sd_notify
from storage_model.process.standard_streams import non_blocking_streams, print_checked
from storage_model.volume import VolumeError
from target.array import Array
from target.configuration.access import check_luns, parse_access_option, parse_discovery_option
from target.configuration.config import (
    DEFAULT_PORTAL,
    ArrayConfig,
    assign_default_files,
    check_iqn,
    parse_background_rate,
    parse_config,
)
from target.configuration.credentials import load_access_rules, load_link_security, load_witness
from target.configuration.portals import parse_portal_option, replace_portals
from target.configuration.table import parse_address
from target.configuration.volume_files import make_paths_absolute
from target.configuration.volumes import parse_volume_option
from target.configuration.web import WebConfig, override_web
from target.control_socket import send_command, serving_commands
from target.fault_files import FaultFileWatcher, read_fault_files
from target.reload import Reloader
from target.runtime.event_loop import new_event_loop
from target.runtime.memory_tuning import tune_gc, tune_malloc
from target.runtime.signals import handle_signals
from target.volumes.system_modules import NATIVE_CALLBACK_SOURCES

log = logging.getLogger("pairvol.array")

MAX_DESCRIPTORS = 1 << 16
"""The RLIMIT_NOFILE soft limit that the array requests. Each volume and each connection needs a file descriptor."""

_EPILOG = """\
examples:
  pairvol-array --portal 127.0.0.1:3260 --volume 256MiB
  pairvol-array --volume 64MiB,file=disk.img,block=4096 --volume 1GiB
  pairvol-array --volume 10GiB,file=data.img,full --volume file=install.iso,write-protected,removable
  pairvol-array --example site-a >site-a.toml && pairvol-array --config site-a.toml --state-dir state-a

words of a volume (what fits it in a [[volumes]] section of the file, too):
  file=PATH        in this file, or block device. One that is there needs no SIZE
  rbd=POOL/IMAGE   in this image of Ceph, without a SIZE; with ceph-conf=FILE and ceph-user=NAME (as Ceph's own tools).
                   Arrays with different portal group TAGs may serve one image: one is active, the others stand by
  nbd=URI          at this NBD server, without a SIZE: nbd://HOST/NAME, nbd+unix://?socket=PATH
  memory           in memory, gone when the array ends. Without such a word: in --state-dir, if that is given
  block=512|4096   bytes of a logical block (512)
  thin | full      thin: space is taken as it is written, given back by UNMAP; full: taken at creation (thin)
  write-protected  read-only, also as a file: several arrays may serve it
  removable        can be ejected and loaded
  encrypted        on its medium, under a key beside it (PATH.key) that SANITIZE can replace; in memory, too
  physical=SIZE    what hosts are told to align to (as block)
  name=NAME        (volume0, volume1, ...)
  quorum           the quorum volume of a cluster
  faults=PATH      errors on demand, a line each: fail, full, busy or delay=SECONDS, with on=read|write|flush, lba=N,
                   blocks=N, sense=KEY/ASC/ASCQ, times=N; the file is read again when it changes

words of an access rule (with '_' for '-' and lists of addresses and luns, the keys of an [[access]] section):
  initiator=PATTERN      an iSCSI name, or a shell pattern for names (*)
  address=NETWORK        it comes from there, as 192.0.2.0/24 or ::1; repeatable (anywhere)
  lun=N                  and sees this LUN; repeatable (all)
  read-only              and may not write
  chap-user=NAME         it proves itself with CHAP, under this name,
  chap-secret-file=FILE  and the secret in a file that only its owner can read, or
  chap-secret-env=NAME   in a variable of the environment
  mutual-user=NAME, mutual-secret-file=FILE, mutual-secret-env=NAME
                         the array proves itself, too, when the initiator asks for it
words of --discovery (the keys of a [discovery] section): those with chap- and mutual-

Prints one iscsi:// URL per LUN, then a line "ready", and serves until SIGINT or SIGTERM; at SIGTERM, initiators are
asked to log out first. SIGHUP reads --config again: volumes that have grown, come or go, access rules, and the states
and redirections of portal groups change while the array serves. --reload does the same, returns when the reload is
complete, and prints the reason if it is refused.
Exit status: 0 ended by a signal, or reloaded; 2 wrong configuration or arguments, or reload refused.
"""


class _Parser(argparse.ArgumentParser):
    """An argument parser that raises a one-line UserError instead of printing the usage text."""

    def error(self, message: str) -> NoReturn:
        _, unknown, unrecognized = message.partition("unrecognized arguments: ")
        guess = did_you_mean(unrecognized.split()[0], self._option_string_actions) if unknown else ""
        raise UserError(f"{message}{guess} (see --help)")


def find_examples() -> dict[str, Path]:
    """Return the paths of the commented example configurations, by name."""
    here = Path(__file__).parent
    folder = here / "examples"  # in an installed package; a checkout has them in scripts/examples
    folder = folder if folder.is_dir() else here.parent / "scripts" / "examples"
    return {file.stem: file for file in folder.glob("*.toml")}


def argument_parser() -> argparse.ArgumentParser:
    """Build the argument parser, which is also the source of the manual page and the shell completion."""
    parser = _Parser(
        "pairvol-array",
        allow_abbrev=False,
        description="An iSCSI storage array in user space, with pair volumes mirrored to a second array.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--config", metavar="FILE", help="TOML file; the options below override what it says")
    names = sorted(find_examples())
    parser.add_argument("--example", choices=names, metavar="NAME", help=f"print a configuration: {', '.join(names)}")
    parser.add_argument(
        "--portal",
        action="append",
        metavar="HOST:PORT[,TAG]",
        help=f"listen here, for portal group TAG (1); repeatable; port 0: a free one ({DEFAULT_PORTAL})",
    )
    parser.add_argument(
        "--advertise",
        action="append",
        metavar="HOST:PORT[,TAG]",
        help="tell initiators this address of portal group TAG (1) instead of where it listens: for NAT, containers",
    )
    parser.add_argument(
        "--discovery",
        metavar="WORD[,WORD...]",
        help="initiators prove themselves before they are told of the target, words below (no: who may log in is told)",
    )
    parser.add_argument(
        "--volume",
        action="append",
        metavar="SIZE[,WORD...]",
        help="serve a volume, words below; repeatable, LUNs count from 0",
    )
    parser.add_argument(
        "--access",
        action="append",
        metavar="WORD[,WORD...]",
        help="who may log in, and to what, words below; repeatable, the first that fits holds (everybody, to all)",
    )
    parser.add_argument("--iqn", metavar="NAME", help="the target's iSCSI name (one of its own; see the URLs)")
    parser.add_argument("--state-dir", metavar="DIR", help="volumes and what the array must not forget live here")
    parser.add_argument("--copy-listen", metavar="HOST:PORT", help="with --config: listen here for the other array")
    parser.add_argument("--copy-peer", metavar="HOST:PORT", help="with --config: the other array listens here")
    parser.add_argument("--broker", metavar="mqtt://HOST:PORT", help="publish pair events to this MQTT broker")
    for key, (metavar, text) in BROKER_KEYS.items():
        parser.add_argument(broker_flag(key), metavar=metavar, help=text)
    parser.add_argument(broker_flag(FORBIDDEN_KEY), help=argparse.SUPPRESS)
    parser.add_argument(
        "--background-rate", metavar="SIZE", help="what SANITIZE and FORMAT UNIT write a second, at least 1MiB (128MiB)"
    )
    parser.add_argument(
        "--allow-faults", action="store_true", help="hosts may ask for errors on demand (pairctl fault): for tests"
    )
    _add_operation_arguments(parser)
    return parser


def _add_operation_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options for monitoring, tracing, checking and reloading."""
    parser.add_argument(
        "--http", metavar="HOST:PORT", help="serve the web UI and metrics here; needs pairvol[web] (http.listen)"
    )
    parser.add_argument("--http-token-file", metavar="FILE", help="the password of the web UI (http.token_file)")
    parser.add_argument("--http-other", metavar="URL", help="the peer's web UI, with the same password (http.other)")
    parser.add_argument(
        "--trace",
        action="append",
        metavar="cdb|FILE.pcapng",
        help="log a line for each SCSI command, or write all that hosts send and hear for Wireshark; repeatable",
    )
    parser.add_argument("--check", action="store_true", help="look at the configuration, and serve nothing")
    parser.add_argument("--control-socket", metavar="PATH", help="accept --reload requests on this Unix socket")
    parser.add_argument(
        "--reload", action="store_true", help="reload the array that runs with --control-socket; wait for the result"
    )
    parser.add_argument("--version", action="version", version=f"%(prog)s {__version__}")
    parser.add_argument("--log-level", choices=["debug", "info", "warning", "error"], default="info", help="(info)")


def load_configuration(arguments: list[str] | None) -> tuple[ArrayConfig, str]:
    """Return the configuration and the log level for these arguments (None: ``sys.argv``). Raises UserError.

    Options override the corresponding settings of the ``--config`` file.
    """
    options = argument_parser().parse_args(arguments)
    config = _config_from_file(options.config) if options.config else _config_from_options(options)
    if options.config and options.volume:
        raise UserError("--volume: volumes come from the file when --config is given")
    if options.portal or options.advertise:
        config = _override_portals(config, options)
    if options.access:
        access = tuple(parse_access_option(text, number) for number, text in enumerate(options.access))
        check_luns(access, {volume.lun for volume in config.volumes})
        config = replace(config, access=access)
    if options.discovery is not None:
        config = replace(config, discovery=parse_discovery_option(options.discovery))
    if options.iqn:
        config = replace(config, iqn=check_iqn(options.iqn, "--iqn"))
    if options.state_dir:
        config = assign_default_files(replace(config, state_dir=options.state_dir))
    if options.background_rate:
        rate = parse_background_rate(options.background_rate, "--background-rate")
        config = replace(config, background_rate=rate)
    config = replace(config, web=override_web(config.web, options.http, options.http_token_file, options.http_other))
    if options.trace:
        config = replace(config, trace=tuple(options.trace))
    if options.allow_faults:
        config = replace(config, allow_faults=True)
    if (broker := broker_from_arguments(vars(options))) is not None:
        config = replace(config, broker=broker)
    listen, peer = options.copy_listen, options.copy_peer
    if config.remote_copy is None and (listen or peer):
        where = f"{config.source} has none" if options.config else "they need --config"
        raise UserError(f"--copy-listen, --copy-peer change a [remote_copy] section: {where}")
    if config.remote_copy is not None and listen:
        config = replace(config, remote_copy=replace(config.remote_copy, listen=parse_address(listen, "--copy-listen")))
    if config.remote_copy is not None and peer:
        config = replace(config, remote_copy=replace(config.remote_copy, peer=parse_address(peer, "--copy-peer")))
    return config, options.log_level


def _override_portals(config: ArrayConfig, options: argparse.Namespace) -> ArrayConfig:
    """Apply ``--portal`` and ``--advertise``. Portal groups that they do not name keep the file's settings."""
    overrides = [parse_portal_option(text) for text in options.portal or ()]
    base_portals = config.portals if options.config or not overrides else ()
    portals, groups = replace_portals(base_portals, config.portal_groups, overrides, options.advertise or ())
    return replace(config, portals=portals, portal_groups=groups)


def _config_from_file(name: str) -> ArrayConfig:
    try:
        text = Path(name).read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "not UTF-8"
        raise UserError(f"{name}: {reason}") from None
    credentials = os.environ.get("CREDENTIALS_DIRECTORY")
    return parse_config(text, name, os.path.abspath(credentials) if credentials else None)


def _config_from_options(options: argparse.Namespace) -> ArrayConfig:
    if not options.volume:
        raise UserError("nothing to serve: give --volume SIZE or --config FILE (see --help)")
    volumes = tuple(make_paths_absolute(parse_volume_option(text, lun)) for lun, text in enumerate(options.volume))
    names: set[str] = set()
    for volume in volumes:
        if volume.name in names:
            raise UserError(f"--volume: name={volume.name} is used twice")
        names.add(volume.name)
    portals = (parse_address(DEFAULT_PORTAL, "--portal"),)
    return ArrayConfig(portals=portals, volumes=volumes)


def _check_config(config: ArrayConfig) -> None:
    """Run ``--check``: validate the secrets, certificates and fault files, but open no volume. Raises UserError."""
    load_access_rules(config.access, config.discovery)
    if config.remote_copy is not None:
        load_link_security(config.remote_copy)
        if config.witness is not None:
            load_witness(config.witness, config.remote_copy.peer.host)
    if config.web is not None:
        _load_web_token(config.web)
    read_fault_files(config)


def _load_web_token(config: WebConfig) -> Secret | None:
    """Read the web UI's password. Raises UserError if there is none and the listen address is not loopback."""
    if config.token is not None:
        return read_secret(config.token, "token")
    if not is_loopback(config.address.host):
        raise UserError(
            f"web UI at {config.address}: other hosts can reach it; set a password with http.token_file or"
            " --http-token-file"
        )
    return None


async def _serve(config: ArrayConfig, reread: Callable[[], ArrayConfig], control_socket: str | None) -> None:
    stopped: asyncio.Future[signal.Signals] = asyncio.get_running_loop().create_future()
    hang_up = asyncio.Event()

    def stop(number: signal.Signals) -> None:
        if not stopped.done():
            stopped.set_result(number)

    stop_handlers = {number: partial(stop, number) for number in (signal.SIGINT, signal.SIGTERM)}
    with handle_signals({**stop_handlers, signal.SIGHUP: hang_up.set}):
        log_accept_failures(log)
        read_fault_files(config)  # validate before any file is created
        array = Array(config)
        await array.start()
        tune_gc()
        faults = FaultFileWatcher(array)
        reloader = Reloader(array, faults, reread)
        reloading = asyncio.create_task(reloader.reload_on(hang_up))
        try:
            faults.watch(config)
            async with _serve_web_ui(array, config.web), serving_commands(control_socket, {"reload": reloader.reload}):
                print_checked(*array.urls, "ready")
                sd_notify("READY=1")
                await stopped
                sd_notify("STOPPING=1")
        finally:
            faults.stop()
            reloading.cancel()
            await asyncio.gather(reloading, return_exceptions=True)
            # Only SIGTERM (a service stop) requests an initiator logout. Ctrl-C should return to the prompt at once.
            await array.stop(gracefully=stopped.done() and stopped.result() is signal.SIGTERM)


@asynccontextmanager
async def _serve_web_ui(array: Array, config: WebConfig | None) -> AsyncIterator[None]:
    """Serve the web UI, if it is configured, until the block ends. Raises UserError."""
    if config is None:
        yield
        return
    try:
        from target.web.server import WebServer
    except ImportError as error:
        raise UserError(f"the web UI ([http], --http) needs {error.name}: pip install 'pairvol[web]'") from None
    server = WebServer(array, _load_web_token(config), config.peer_url)
    try:
        log.info("this array is shown at %s", await server.start(config.address))
        yield
    finally:
        await server.stop()


def _request_reload(options: argparse.Namespace) -> int:
    """Run ``--reload``, and return the exit status. Raises UserError."""
    if options.control_socket is None:
        raise UserError("--reload requires --control-socket PATH, with the path that the running array was given")
    defaults = vars(argument_parser().parse_args(["--reload", f"--control-socket={options.control_socket}"]))
    if vars(options) != defaults:
        raise UserError("--reload takes only --control-socket; the running array keeps the options it was started with")
    try:
        send_command(options.control_socket, "reload")
    except KeyboardInterrupt:  # the reload continues in the array
        return 128 + signal.SIGINT
    return 0


def _raise_descriptor_limit() -> None:
    """Raise the soft limit on file descriptors to the hard limit, but at most to ``MAX_DESCRIPTORS``.

    The usual limit of 1024 is too low for a thousand sessions. It exists for ``select``, which the array does not use.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = MAX_DESCRIPTORS if hard == resource.RLIM_INFINITY else min(hard, MAX_DESCRIPTORS)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def main(arguments: list[str] | None = None) -> int:
    """Run ``pairvol-array`` with these arguments (None: ``sys.argv``) and return its exit status."""
    status = _run(arguments)
    # If an RBD image did not close in time, a librbd callback could abort the interpreter's shutdown, so skip that.
    if NATIVE_CALLBACK_SOURCES and arguments is None:
        os._exit(status)
    return status


def _run(arguments: list[str] | None) -> int:
    with non_blocking_streams():
        try:
            options = argument_parser().parse_args(arguments)
            if options.example is not None:
                print(find_examples()[options.example].read_text(encoding="utf-8"), end="")
                return 0
            if options.reload:
                return _request_reload(options)
            config, log_level = load_configuration(arguments)
            if options.check:
                _check_config(config)
                print(f"{config.source}: nothing wrong")
                return 0
            configure_logging(log_level)
            _raise_descriptor_limit()
            tune_malloc()
            with asyncio.Runner(loop_factory=new_event_loop) as runner:
                runner.run(_serve(config, lambda: load_configuration(arguments)[0], options.control_socket))
        except (UserError, VolumeError, OSError) as error:  # including backing store errors at start or stop
            print(f"pairvol-array: {error}", file=sys.stderr)
            return 2
        return 0


if __name__ == "__main__":
    sys.exit(main())
