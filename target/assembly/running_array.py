"""The assembly of a complete array, which ``pairvol serve``, ``pairvol run`` and the fixtures all use. [IO]

An ``Array`` serves hosts and replicates. This module adds the reloader, the management commands and their API, the
schedules, the join listener and the web UI. Signals and the tuning of the process are left to the caller.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from importlib import import_module

from storage_model import checksum
from storage_model.process.locations import ADMIN_SOCKET
from target.array.array import Array
from target.array.reload import Reloader
from target.assembly.config_source import ConfigSource
from target.configuration.config import ArrayConfig
from target.emulator.control.testbed import Testbed
from target.health.monitor import HealthMonitor
from target.management.execution.backups import Backups
from target.management.execution.context import Context, Handlers
from target.management.reconcile.shared_catalog import SharedCatalog
from target.management.services.command_service import ManagementService
from target.management.services.web_ui import serving_web_ui
from target.runtime.background_tasks import RunningTasks

DEFERRED_MODULES = (
    "target.ceph.gateway_unit",
    "target.ceph.rbd_pool",
    "target.management.execution.scheduler",
    "target.management.reconcile.reconciler",
    "target.management.services.api.server",
    "target.management.services.join_service",
    "target.management.commands.other_site",
    "target.assembly.command_table",
    "target.array.stores.backing_point",
    "target.store_identity.reopened_replica",
    "target.array.serving.served_pair",
    "target.array.restores.restore_pairs",
    "target.array.stop.departure",
    "target.array.peering.peer",
    "target.replication.witness.signing_key",
)


def import_deferred_modules() -> None:
    """Import the modules that a scratch array loads only on demand, because imports are most of its start time.

    A *scratch array* has neither a configuration file nor a state directory, and is typically started for one test. It
    never has a peer or pairs, nor the API, and imports CRC32C at the first digest.

    Every other array imports all of these modules before it serves hosts. A later import would block the event loop,
    and after an in-place upgrade it would mix the code of two versions.
    """
    checksum.load()
    for name in DEFERRED_MODULES:
        import_module(name)


@dataclass(slots=True)
class RunningArray:
    """An array that serves, with the reloader of its configuration."""

    array: Array
    reloader: Reloader
    stops_gracefully: bool = False
    """Whether initiators get a logout request when the array stops."""


@asynccontextmanager
async def running_array(
    source: ConfigSource, config: ArrayConfig, testbed: Testbed | None = None, *, should_wait_for_ports: bool = True
) -> AsyncIterator[RunningArray]:
    """Run an array and its services until the block ends. Raises UserError, VolumeError or OSError.

    ``config`` is the result of ``source.build()``. Only an array that allows faults has a ``testbed``. A service
    should wait for its ports, because hosts may have other paths. A test should not, because it would then reach the
    program that has the port.
    """
    if source.config_file or config.state_dir:
        import_deferred_modules()

    open_array = partial(Array.open, create_health=HealthMonitor, should_wait_for_ports=should_wait_for_ports)
    if testbed is None:
        running = _open(open_array, source, config)
    else:
        running = _open_on_testbed(open_array, source, config, testbed)

    management = create_management(running.array, running.reloader)
    await running.array.start(management.execute_call)

    # The services stop in reverse order, so the array outlives all of its users.
    async with AsyncExitStack() as services:
        services.push_async_callback(lambda: running.array.stop(gracefully=running.stops_gracefully))
        services.callback(running.reloader.close)
        await running.reloader.record_access_rules()

        tasks = RunningTasks()
        services.push_async_callback(tasks.stop)
        tasks.add(asyncio.create_task(running.reloader.retry_stores()))
        await services.enter_async_context(_serve_api(running, management))
        services.push_async_callback(management.stop)
        management.start()

        if testbed is not None:
            services.push_async_callback(testbed.stop)
            testbed.start()

        await running.reloader.record_luns()
        if management.scheduler is not None:
            await management.scheduler.start()
        await services.enter_async_context(_serve_joins(management, config))
        await services.enter_async_context(serving_web_ui(management.new_context("the web UI")))
        yield running


def create_management(array: Array, reloader: Reloader) -> ManagementService:
    """Return the management service with all commands and with backups. Raises UserError."""

    def load_handlers() -> Handlers:
        from target.assembly.command_table import HANDLERS  # see import_deferred_modules

        return HANDLERS

    def create_backups(catalog: SharedCatalog, new_context: Callable[[str], Context]) -> Backups:
        from target.backup.service import BackupService  # see import_deferred_modules

        return BackupService(array, reloader, catalog, new_context)

    return ManagementService(array, reloader, load_handlers, create_backups)


def _open(open_array: partial[Array], source: ConfigSource, config: ArrayConfig) -> RunningArray:
    array = open_array(config)
    return RunningArray(array, Reloader(array, source.build, source.read_file))


def _open_on_testbed(
    open_array: partial[Array], source: ConfigSource, config: ArrayConfig, testbed: Testbed
) -> RunningArray:
    """Open an array with the testbed's faults. Restarts and reloads keep the volumes as the test has changed them."""
    array = open_array(testbed.volumes.amend(config), faults=testbed.scsi_hooks, portal_hooks=testbed.portal_hooks)
    reloader = Reloader(array, lambda sources: testbed.volumes.amend(source.build(sources)), source.read_file)
    testbed.attach(array, reloader)
    return RunningArray(array, reloader)


@asynccontextmanager
async def _serve_api(running: RunningArray, management: ManagementService) -> AsyncIterator[None]:
    """Serve the HTTP API, which needs a state directory, until the block ends."""
    if (state_dir := running.array.storage.state_dir) is None:
        yield
        return
    from target.management.services.api.server import ApiServer  # see import_deferred_modules

    server = ApiServer(management)
    try:
        await server.listen_on_admin_socket(state_dir / ADMIN_SOCKET)
        await server.follow(running.reloader.config)
        with running.reloader.following(server.follow):
            yield
    finally:
        await server.stop()


@asynccontextmanager
async def _serve_joins(management: ManagementService, config: ArrayConfig) -> AsyncIterator[None]:
    """Take part in ``pairvol join``, which needs a state directory, until the block ends. Raises UserError."""
    if config.state_dir is None:
        yield
        return
    from target.management.services.join_service import JoinService  # see import_deferred_modules

    joins = JoinService(management.new_context)
    try:
        await joins.start()
        yield
    finally:
        await joins.stop()
