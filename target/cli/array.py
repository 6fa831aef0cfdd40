"""The process of an array: its configuration, its services and its signals. [IO]"""

import argparse
import asyncio
import logging
import os
import resource
import signal
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

from initiator_shim.pair_control.exit_codes import OK, USER_ERROR
from storage_model import checksum
from storage_model.errors import UserError
from storage_model.options.address import Address, is_loopback
from storage_model.options.secret import Secret, SecretSource, is_env_var_name
from storage_model.process.locations import default_state_dir, is_witness_dir
from storage_model.process.secret_files import read_secret
from storage_model.process.service import configure_logging, sd_notify
from storage_model.process.standard_streams import non_blocking_streams, print_checked
from storage_model.process.tcp import log_accept_failures
from storage_model.volume import VolumeError
from target.array.array import Array
from target.array.fault_control.control import Testbed
from target.cli.command import print_error
from target.configuration.config import ArrayConfig, assign_default_files, parse_document, parse_toml
from target.configuration.device_profiles.files import attach_device_profile
from target.configuration.drop_ins import label_drop_in_keys, merge_drop_ins
from target.configuration.lun_history import assign_numbers
from target.configuration.monitoring import WebConfig
from target.configuration.options import apply_options
from target.configuration.schema import Document, parse_address, write_table
from target.configuration.volume_files import load_volume_option
from target.management.context import Context
from target.management.monitoring import fetch_peer_report
from target.management.service import ManagementService
from target.runtime.event_loop import new_event_loop
from target.runtime.memory_tuning import tune_gc, tune_malloc
from target.runtime.signals import handle_signals
from target.state.drop_in_store import DropInStore
from target.state.metadata_store import check_state_format
from target.volumes.system_modules import NATIVE_CALLBACK_SOURCES

DEFERRED_MODULES = (
    "target.ceph.gateway_unit",
    "target.ceph.rbd_snapshots",
    "target.management.catalog.reconciler",
    "target.management.join_service",
    "target.management.table",
    "target.array.served_pair",
    "target.array.snapshots.pairs",
    "target.array.peer",
)

log = logging.getLogger("pairvol.array")

MAX_DESCRIPTORS = 1 << 16
"""The RLIMIT_NOFILE soft limit that the array requests. Each volume and each connection needs a file descriptor."""


def import_deferred_modules() -> None:
    """The modules that an array imports only when it needs them, because imports are most of its start time.

    A *scratch array* has neither a configuration file nor a state directory, and is typically started for one test. It
    never has a peer or pairs, and imports the management commands when the first one arrives, and CRC32C at the first
    digest.

    Every other array imports all of these modules before it serves hosts. A later import would block the event loop,
    and after an in-place upgrade it would mix the code of two versions.
    """
    checksum.load()
    for name in DEFERRED_MODULES:
        import_module(name)


def build_configuration(
    options: argparse.Namespace, file: Document | None = None, drop_ins: Mapping[str, Document] | None = None
) -> ArrayConfig:
    """Return the configuration for the parsed arguments. Raises UserError.

    The ``drop_ins`` override the parsed ``--config`` ``file``, and options override both. By default, both are read.
    """
    if options.config and options.volume:
        raise UserError(
            "--volume: volumes come from the file when --config is given", fix="omit one of the two options"
        )
    document = _read_file(options) if file is None else deepcopy(file)
    return apply_options(_merge_files(options, document, drop_ins), vars(options))


def _merge_files(
    options: argparse.Namespace, document: Document, drop_ins: Mapping[str, Document] | None
) -> ArrayConfig:
    """Parse the drop-ins merged over ``--config`` or ``--volume``. With ``--access``, omit the file's access rules."""
    state_dir = _find_state_dir(options, document)
    if drop_ins is None and state_dir is not None:
        check_state_format(Path(state_dir))
        drop_ins = DropInStore(Path(state_dir)).read_all()
    drop_ins = drop_ins or {}
    source = options.config or f"{state_dir}/config.d"
    if options.volume:
        config = _config_from_options(options, state_dir)
        if not drop_ins:
            return config
        document["volumes"] = [write_table(volume) for volume in config.volumes]
    elif not (options.config or drop_ins):  # a blank array would report that it is healthy
        if state_dir and is_witness_dir(Path(state_dir)):
            raise UserError(
                f"{state_dir} belongs to a witness", fix=f"start it with pairvol witness serve -a {state_dir}"
            )
        raise UserError(
            f"nothing to serve: give --volume SIZE or --config FILE, or set up {state_dir} with pairvol init or"
            " pairvol join (see --help)"
        )
    if options.access:
        document.pop("access", None)
    if state_dir is not None and isinstance(document.get("array"), dict):
        document["array"]["state_dir"] = state_dir = os.path.abspath(state_dir)
        document = merge_drop_ins(document, drop_ins, state_dir)
        history = DropInStore(Path(state_dir)).read_lun_history()
        document["volumes"] = assign_numbers(document.get("volumes", []), history)
    credentials = os.environ.get("CREDENTIALS_DIRECTORY")
    labels = label_drop_in_keys(drop_ins, state_dir or "")
    config = parse_document(document, source, os.path.abspath(credentials) if credentials else None, labels)
    return replace(config, volumes=tuple(map(attach_device_profile, config.volumes)))


def _read_file(options: argparse.Namespace) -> Document:
    if not (name := options.config):
        return {"array": {}}
    try:
        return parse_toml(Path(name).read_text(encoding="utf-8"), name)
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "not UTF-8"
        raise UserError(
            f"{name}: {reason}", fix="give --config a TOML file, as pairvol config example prints"
        ) from None


def _find_state_dir(options: argparse.Namespace, document: Document) -> str | None:
    if options.state_dir or options.volume:
        return os.path.abspath(options.state_dir) if options.state_dir else None
    match document:
        case {"array": {"state_dir": str(state_dir)}}:
            return str(Path(options.config).parent / state_dir)
    return None if options.config else str(default_state_dir())


def _config_from_options(options: argparse.Namespace, state_dir: str | None) -> ArrayConfig:
    volumes = tuple(load_volume_option(text, lun) for lun, text in enumerate(options.volume))
    names: set[str] = set()
    for volume in volumes:
        if volume.name in names:
            raise UserError(f"--volume: name={volume.name} is used twice", fix="give each volume its own name")
        names.add(volume.name)
    return assign_default_files(ArrayConfig(state_dir=state_dir, volumes=volumes))


@dataclass
class RunningArray:
    """An array that serves. ``control_url`` is the URL of ``--fault-control``, or empty."""

    array: Array
    testbed: Testbed
    control_url: str
    stops_gracefully: bool = False
    """Whether initiators get a logout request when the array stops."""


@asynccontextmanager
async def running_array(
    options: argparse.Namespace, config: ArrayConfig, hang_up: asyncio.Event
) -> AsyncIterator[RunningArray]:
    """Run an array and its services until the block ends. ``hang_up`` triggers a reload. Raises UserError."""
    control = parse_fault_control(options, config.allow_faults)
    if options.config or config.state_dir:
        import_deferred_modules()
    log_accept_failures(log)
    testbed = Testbed(records=control is not None)
    running = RunningArray(array := Array.open(config, testbed.faults, testbed.checks), testbed, "")
    testbed.attach(array, partial(build_configuration, options), partial(_read_file, options))
    reloader = testbed.reloader
    management = ManagementService(array, reloader)
    await array.start(management.handlers)
    tune_gc()
    management.start()
    reloads = [asyncio.create_task(reloader.reload_on(hang_up)), asyncio.create_task(reloader.reopen_late_stores())]
    try:
        testbed.start()
        await reloader.record_luns()
        if management.scheduler is not None:
            await management.scheduler.start()
        async with (
            _serve_joins(management, config),
            _serve_web_ui(management.new_context("the web UI"), config.web),
            _serve_fault_control(testbed, control) as running.control_url,
        ):
            yield running
    finally:
        await testbed.stop()
        await management.stop()
        for task in reloads:
            task.cancel()
        await asyncio.gather(*reloads, return_exceptions=True)
        await array.stop(gracefully=running.stops_gracefully)


async def _serve(options: argparse.Namespace, config: ArrayConfig) -> None:
    stopped: asyncio.Future[signal.Signals] = asyncio.get_running_loop().create_future()
    hang_up = asyncio.Event()

    def stop(number: signal.Signals) -> None:
        if not stopped.done():
            stopped.set_result(number)

    stop_handlers = {number: partial(stop, number) for number in (signal.SIGINT, signal.SIGTERM)}
    with handle_signals({**stop_handlers, signal.SIGHUP: hang_up.set}):
        async with running_array(options, config, hang_up) as running:
            print_checked(*running.array.urls, *filter(None, [running.control_url]), "ready")
            sd_notify("READY=1")
            # Only SIGTERM (a service stop) requests an initiator logout. Ctrl-C should return to the prompt at once.
            running.stops_gracefully = await stopped is signal.SIGTERM
            sd_notify("STOPPING=1")


class FaultControl(NamedTuple):
    """The settings of the HTTP control interface."""

    address: Address
    token: Secret | None


def parse_fault_control(options: argparse.Namespace, allows_faults: bool) -> FaultControl | None:
    """Return the settings of ``--fault-control`` with the token read, or None without it. Raises UserError."""
    file, variable = options.fault_token_file, options.fault_token_env
    label = "--fault-token-file" if variable is None else "--fault-token-env"
    source = None if file is None and variable is None else SecretSource(file, variable, label, " ")
    if options.fault_control is None:
        if source is not None:
            raise UserError(f"{label} requires --fault-control", fix="add --fault-control HOST:PORT")
        return None
    if not allows_faults:
        raise UserError("--fault-control requires --allow-faults", fix="add --allow-faults")
    if variable is not None and not is_env_var_name(variable):
        raise UserError(f"{label} must be the name of an environment variable, not the token")
    address = parse_address(options.fault_control, "--fault-control")
    if source is None and address.host != "localhost" and not is_loopback(address.host):
        raise UserError(
            f"--fault-control {options.fault_control}: other hosts can reach it",
            fix="add --fault-token-env NAME or --fault-token-file FILE, or use a loopback address",
        )
    return FaultControl(address, None if source is None else read_secret(source, "token"))


def _serve_fault_control(testbed: Testbed, control: FaultControl | None) -> AbstractAsyncContextManager[str]:
    if control is None:
        return nullcontext("")
    from target.array.fault_control import http_control  # imported lazily: aiohttp is slow to import

    return http_control.serving_http_control(http_control.ArrayResources(testbed).list_routes(), *control)


@asynccontextmanager
async def _serve_joins(management: ManagementService, config: ArrayConfig) -> AsyncIterator[None]:
    """Take part in ``pairvol join``, which needs a state directory, until the block ends. Raises UserError."""
    if config.state_dir is None:
        yield
        return
    from target.management.join_service import JoinService  # see import_deferred_modules

    joins = JoinService(management.new_context)
    try:
        await joins.start()
        yield
    finally:
        await joins.stop()


@asynccontextmanager
async def _serve_web_ui(context: Context, config: WebConfig | None) -> AsyncIterator[None]:
    """Serve the web UI, if it is configured, until the block ends. Raises UserError."""
    if config is None:
        yield
        return
    from target.management.web.server import WebServer  # imported lazily: aiohttp is slow to import

    server = WebServer(context.array, config.peer_url, partial(fetch_peer_report, context))
    try:
        log.info("web UI: listening at %s", await server.start(config.address))
        yield
    finally:
        await server.stop()


def _raise_descriptor_limit() -> None:
    """Raise the soft limit on file descriptors to the hard limit, but at most to ``MAX_DESCRIPTORS``.

    The usual limit of 1024 is too low for a thousand sessions. It exists for ``select``, which the array does not use.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = MAX_DESCRIPTORS if hard == resource.RLIM_INFINITY else min(hard, MAX_DESCRIPTORS)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def serve(options: argparse.Namespace) -> int:
    """Run the array until a signal stops it, and return the exit status."""
    with non_blocking_streams():
        status = OK
        try:
            config = build_configuration(options)
            configure_logging(options.log_level)
            _raise_descriptor_limit()
            tune_malloc()
            with asyncio.Runner(loop_factory=new_event_loop) as runner:
                runner.run(_serve(options, config))
        except (UserError, VolumeError, OSError) as error:  # including backing store errors at start or stop
            print_error(str(error))
            status = USER_ERROR
    # If an RBD image did not close in time, a librbd callback could abort the interpreter's shutdown, so skip that.
    if NATIVE_CALLBACK_SOURCES:
        os._exit(status)
    return status
