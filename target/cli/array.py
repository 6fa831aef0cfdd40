"""The process of an array: its signals, its limits and its fault control. [IO]"""

import argparse
import asyncio
import logging
import os
import resource
import signal
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from functools import partial
from typing import NamedTuple

from storage_model.errors import UserError
from storage_model.options.address import Address, is_loopback, parse_address
from storage_model.options.secret import Secret, SecretSource, is_env_var_name
from storage_model.process.memory_pressure import become_io_flusher, lock_loaded_code
from storage_model.process.secret_files import read_http_token
from storage_model.process.service import configure_logging, sd_notify
from storage_model.process.standard_streams import non_blocking_streams, print_checked
from storage_model.process.tcp import log_accept_failures
from storage_model.volume import VolumeError
from target.array.array import Array
from target.assembly.config_source import ConfigSource
from target.assembly.running_array import RunningArray, running_array
from target.command_framework.command import print_error
from target.configuration.config import ArrayConfig
from target.emulator.control.testbed import Testbed
from target.iscsi import trace_output
from target.management.pair_control.exit_codes import OK, USER_ERROR
from target.runtime.background_tasks import RunningTasks
from target.runtime.event_loop import new_event_loop
from target.runtime.memory_tuning import reclaiming_memory, tune_gc, tune_malloc
from target.runtime.signals import handle_signals
from target.volumes.system_modules import NATIVE_CALLBACK_SOURCES

log = logging.getLogger("pairvol.array")

MAX_DESCRIPTORS = 1 << 16
"""The RLIMIT_NOFILE soft limit that the array requests. Each volume and each connection needs a file descriptor."""
STOP_EXTENSION_SECONDS = 70
"""The time that each progress report of a stop requests from systemd. It leaves over a minute for the flush."""


class FaultControl(NamedTuple):
    """The settings of the HTTP control interface."""

    address: Address
    token: Secret | None


@asynccontextmanager
async def serving(
    source: ConfigSource,
    config: ArrayConfig,
    testbed: Testbed | None,
    control: FaultControl | None,
    *,
    should_wait_for_ports: bool = True,
) -> AsyncIterator[tuple[RunningArray, str]]:
    """Run the only array of this process. Yield it, and the URL of its fault control or "". Raises UserError."""
    log_accept_failures(log)
    assembly = running_array(source, config, testbed, should_wait_for_ports=should_wait_for_ports)
    async with assembly as running, _serve_fault_control(testbed, control) as url:
        tune_gc()
        async with reclaiming_memory():
            yield running, url


async def _serve(source: ConfigSource, config: ArrayConfig, control: FaultControl | None) -> None:
    """Run the array, reload it at each SIGHUP, and stop it at SIGINT or SIGTERM."""
    testbed = Testbed(records=control is not None) if config.allow_faults else None
    stop_signals: asyncio.Queue[signal.Signals] = asyncio.Queue(2)
    hang_up = asyncio.Event()

    def stop(number: signal.Signals) -> None:
        if not stop_signals.full():
            stop_signals.put_nowait(number)

    # A shutdown script and systemd may each send SIGTERM, which must therefore never prevent the flush.
    stop_handlers = {number: partial(stop, number) for number in (signal.SIGINT, signal.SIGTERM)}
    with handle_signals({**stop_handlers, signal.SIGHUP: hang_up.set}, lambda number: number is signal.SIGINT):
        async with serving(source, config, testbed, control) as (running, control_url), AsyncExitStack() as cleanup:
            reloads = RunningTasks()
            cleanup.push_async_callback(reloads.stop)
            reloads.add(asyncio.create_task(running.reloader.reload_on(hang_up)))

            lock_loaded_code()
            print_checked(*running.array.urls, *filter(None, [control_url]), "ready")
            sd_notify("READY=1")

            # Only SIGTERM (a service stop) waits for the peer and the hosts. Ctrl-C should return at once.
            running.stops_gracefully = await stop_signals.get() is signal.SIGTERM
            sd_notify("STOPPING=1")
            if running.stops_gracefully:
                await _prepare_stop(running.array, stop_signals)


async def _prepare_stop(array: Array, stop_signals: asyncio.Queue[signal.Signals]) -> None:
    """Keep serving until the peer has taken over as far as it can, or until the next signal."""
    if array.peer is None:
        return

    def report(progress: str) -> None:
        sd_notify(f"STATUS={progress}\nEXTEND_TIMEOUT_USEC={STOP_EXTENSION_SECONDS * 1_000_000}")

    waiting = asyncio.create_task(array.prepare_stop(report))
    next_signal = asyncio.create_task(stop_signals.get())
    await asyncio.wait([waiting, next_signal], return_when=asyncio.FIRST_COMPLETED)

    next_signal.cancel()
    if waiting.done():
        waiting.result()
    else:
        waiting.cancel()
        log.warning("stop: a second signal has ended the wait for %s", array.peer.sites.peer)


def parse_fault_control(options: argparse.Namespace, allows_faults: bool) -> FaultControl | None:
    """Return the settings of ``--fault-control`` with the token read, or None without it. Raises UserError."""
    file = options.fault_token_file
    variable = options.fault_token_env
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
    # Only a listener on loopback may go without a token.
    if source is None and address.host != "localhost" and not is_loopback(address.host):
        raise UserError(
            f"--fault-control {options.fault_control}: other hosts can reach it",
            fix="add --fault-token-env NAME or --fault-token-file FILE, or use a loopback address",
        )
    return FaultControl(address, None if source is None else read_http_token(source))


def _serve_fault_control(testbed: Testbed | None, control: FaultControl | None) -> AbstractAsyncContextManager[str]:
    if testbed is None or control is None:
        return nullcontext("")
    from target.emulator.control import http_control  # imported lazily: aiohttp is slow to import

    resources = http_control.ArrayResources(testbed)
    return http_control.serving_http_control(resources.list_routes(), *control, resources.is_private)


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
    tune_malloc()
    become_io_flusher()
    with non_blocking_streams():
        status = OK
        try:
            source = ConfigSource.from_options(options)
            configure_logging(options.log_level, always=trace_output.log)
            config = source.prepare()
            _raise_descriptor_limit()
            with asyncio.Runner(loop_factory=new_event_loop) as runner:
                runner.run(_serve(source, config, parse_fault_control(options, config.allow_faults)))
        except (UserError, VolumeError, OSError) as error:  # including backing store errors at start or stop
            print_error(str(error))
            status = USER_ERROR

    # If an RBD image did not close in time, a librbd callback could abort the interpreter's shutdown, so skip that.
    if NATIVE_CALLBACK_SOURCES:
        os._exit(status)
    return status
