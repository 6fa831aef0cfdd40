"""Two complete arrays and a vault, management included, on the simulator's loop, network and witness.

The state directories are real, and come from ``pairvol init`` and ``join``. The link and the vault have TLS, hosts use
CHAP, and the operator runs ``pairvol`` on the admin socket. :meth:`World.installed` replaces the threads and the syncs,
and hides the state of the real page cache and the real free space, which would make two runs of a seed differ.
"""

import asyncio
import io
import json
import os
import shlex
import sqlite3
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

import target.array.array
import target.array.reload
import target.health.monitor
import target.iscsi.portal
from storage_model.errors import PairvolError
from storage_model.process.locations import ADMIN_SOCKET, ISCSI_SOCKET
from target.array.array import Array
from target.array.verify_schedule import VerifySchedule
from target.assembly.config_source import ConfigSource
from target.assembly.running_array import running_array
from target.cli.arguments import parse_arguments
from target.cli.main import report_error
from target.health.monitor import HealthMonitor
from target.iscsi.portal import AdminConnection, IscsiPortal
from target.management.commands import listener_probe
from target.management.pair_control.exit_codes import USER_ERROR
from target.management.services.api import server as api_server
from target.management.services.api.server import ApiServer
from target.management.services.join_service import JoinService
from target.network.listener import Client
from target.runtime.eager import EagerFuture
from target.runtime.worker_threads import WorkerThreads
from target.volumes import file_volume, store_access
from target.volumes.companions import volume_identity
from target.volumes.file_io import blocking_io, inline_io, threaded_io
from target.volumes.linux import file_system
from target.volumes.linux.file_system import PAGE_BYTES, RWF_DSYNC, FileExtents, PageCache
from target.volumes.opening import open_file
from tests.campaigns.simulation.arrays import substituted
from tests.campaigns.simulation.event_loop import PROCESS, Process
from tests.campaigns.simulation.management.state_disk import Image, StateDisk, read_image
from tests.campaigns.simulation.network import UNIX_SOCKET_PORTS
from tests.campaigns.simulation.run import surroundings
from tests.campaigns.simulation.sites import Environment
from tests.campaigns.simulation.witness import SimulatedEtcd

ADDRESSES = {"berlin": "127.0.0.1", "paris": "127.0.0.2"}
"""The address of each site, which is also the name of its simulated machine."""
VAULT = "oslo"
MACHINES = ADDRESSES | {VAULT: "127.0.0.7", "rome": "127.0.0.8"}
"""The address of every machine that can have an array. rome is for a new installation."""
START_SECONDS = 2.0
"""The time after which a started array serves, and has reached its peer."""
_SOCKET_PORTS = dict(zip((ADMIN_SOCKET, ISCSI_SOCKET), UNIX_SOCKET_PORTS, strict=True))
_THREAD_SECONDS = 0.001
_FILE_SYSTEM_BYTES = 128 << 30


@dataclass(frozen=True, slots=True)
class Backup:
    """The state directories of the stopped machines and the witness's keys, as of the Unix time ``taken_at``."""

    images: dict[str, Image]
    witness: dict[str, str]
    taken_at: float


@dataclass(frozen=True, slots=True)
class Reply:
    """The exit status and the output of ``pairvol``."""

    status: int
    output: str
    error: str


class Site:
    """The machine of one site, and its array."""

    def __init__(self, world: World, name: str, root: Path, image: Image) -> None:
        self.name = name
        self.machine = world.network.machine(MACHINES[name])
        self.disk = StateDisk(root / name, image)
        record = self.disk.root / "secrets" / "site.json"
        self.original_record = record.read_text() if record.exists() else ""
        """The site record with which the machine has entered this world."""
        self.databases: dict[sqlite3.Connection, int] = {}
        """The open databases of the running array, with the number of their changes that were reported as steps."""
        self._world = world
        self._should_stop = asyncio.Event()
        self.array: Array
        self.joins: JoinService
        """The array's service for joins, which does not listen."""
        self.process: Process
        self._main: asyncio.Task[None] | None = None

    @property
    def is_running(self) -> bool:
        return self._main is not None and not self._main.done() and self.process.alive

    def start(self) -> None:
        """Boot the machine if it is off, and start the array as ``pairvol serve`` does."""
        if not self.machine.up:
            self._world.network.boot(self.machine)
        self.databases = {}
        self._should_stop = asyncio.Event()
        self.process = Process(self.name, self.machine, self._world.loop)
        self._main = self.process.start(self._serve())

    async def start_and_wait(self) -> None:
        self.start()
        await asyncio.sleep(START_SECONDS)

    async def _serve(self) -> None:
        process = self.process
        source = ConfigSource(state_dir=str(self.disk.root))
        try:
            async with running_array(source, source.build()) as running:
                self.array = running.array
                await self._should_stop.wait()
        except Exception as error:
            if process.alive:  # a kill closes the coroutine, which its cleanup does not expect
                self._world.journal.failed(f"the array of {self.name} has ended: {error!r}")

    async def stop(self) -> None:
        """Shut the array down, if it runs."""
        if self._main is not None and self.is_running:
            self._should_stop.set()
            await self._main
            self._world.network.kill(self.process, power=False)

    def freeze(self, *, loses_power: bool) -> Callable[[], None]:
        """Stop the array in the middle of its present callback. Return the function that completes its crash."""
        image = self.disk.read_durable_image() if loses_power else read_image(self.disk.root)
        self.process.pause()

        def crash() -> None:
            self._world.network.kill(self.process, power=loses_power)
            self.machine.up = not loses_power
            self.disk.replace_contents(image)  # last, because the ``finally`` blocks of the array have just run
            store_access._calls.clear()

        return crash


class World(Environment):
    """The machines of ``backup``, in ``root``. ``on_step`` is called after each durable step of any array.

    ``sites`` are the machines of the replicated installation, without the vault.

    A *durable step* is an fsync(2) or a metadata transaction. The syncs of host data and bitmaps use fdatasync(2).
    """

    def __init__(self, root: Path, backup: Backup, seed: int = 0) -> None:
        super().__init__(seed)
        self._seed = seed
        self.wall_offset = backup.taken_at + 60
        self.etcd = SimulatedEtcd(self.network, self.random, self.journal)
        self.etcd.data = dict(backup.witness)
        self.machines = {name: Site(self, name, root, image) for name, image in backup.images.items()}
        self.sites = {name: site for name, site in self.machines.items() if name in ADDRESSES}
        self.on_step: Callable[[], None] = lambda: None
        self.sites_with_storage_faults: set[str] = set()
        self._operator = self.network.machine("operator")

    def has_storage_fault(self, name: str) -> bool:
        return name in self.sites_with_storage_faults

    async def stop(self) -> Backup:
        """Stop all arrays at once, and return their state."""
        await asyncio.gather(*(site.stop() for site in self.machines.values()))
        images = {name: read_image(site.disk.root) for name, site in self.machines.items()}
        return Backup(images, self.etcd.data, time.time())

    async def start_vault(self) -> str:
        """Start the vault, which has the default retention, and return its token."""
        await self.machines[VAULT].start_and_wait()
        return str(json.loads(await self.must("backup vault --json", VAULT))["token"])

    def skip_time(self, seconds: float) -> None:
        """Advance every wall clock, and no timer. For the schedules, that is an idle period which costs nothing."""
        self.wall_offset += seconds

    def set_connected(self, one: str, other: str, *, is_connected: bool) -> None:
        """Cut or restore the network between two machines."""
        change = self.network.unblock if is_connected else self.network.block
        change(MACHINES[one], MACHINES[other])
        change(MACHINES[other], MACHINES[one])

    async def pairvol(self, line: str, site: str = "berlin") -> Reply:
        """Run a command line at ``site``. Only one may run at a time."""

        async def run() -> int:
            try:
                args = parse_arguments(["-a", str(self.machines[site].disk.root), *shlex.split(line)], "pairvol")
                args.command.prepare(args)
                return cast(int, await args.command.log_in_and_run(args))
            except PairvolError as problem:
                report_error(problem, is_json="--json" in line)
                return USER_ERROR

        output = io.StringIO()
        error = io.StringIO()
        with redirect_stdout(output), redirect_stderr(error):
            status = await Process("operator", self._operator, self.loop).start(run())
        self.journal.note("operator", site, f"pairvol {line}: exit status {status}", error.getvalue().strip())
        return Reply(status, output.getvalue(), error.getvalue())

    async def must(self, line: str, site: str = "berlin") -> str:
        """Run a command that must succeed, and return its output."""
        reply = await self.pairvol(line, site)
        assert reply.status == 0, f"{site}: pairvol {line}: {reply.output}{reply.error}"
        return reply.output

    @contextmanager
    def installed(self, *, verbose: bool) -> Iterator[None]:
        """Make the product run in this world for the duration of the block."""
        start_health = HealthMonitor.start
        replacements = (
            (HealthMonitor, "start", start_health),  # with real files, it can run
            (VerifySchedule, "start", VerifySchedule.start),
            (JoinService, "start", lambda service: self._keep_join_service(service)),  # it would peek at a real socket
            (listener_probe, "_probe", lambda *arguments: None),  # it would bind a real socket
            (IscsiPortal, "start_unix_socket", _listen_on_iscsi_socket),
            (ApiServer, "listen_on_admin_socket", _listen_on_admin_socket),
            (target.iscsi.portal, "find_peer_user", lambda socket: "root"),
            (api_server, "find_peer_user", lambda socket: "root"),
            (self.loop, "create_unix_connection", self._connect_to_socket),
            (target.array.array, "load_configured_witness", lambda config: config.witness and self._open_witness()),
            (target.array.reload, "load_witness", lambda config, peer_host: self._open_witness()),
            (WorkerThreads, "run", lambda threads, work: self._run_in_thread(work)),
            (self.loop, "run_in_executor", lambda _, work, *args: self._run_in_thread(partial(work, *args))),
            (self.loop, "_asyncgen_finalizer_hook", lambda generator: None),  # it would revive a killed array's code
            (store_access, "threading", SimpleNamespace(Thread=self._make_thread)),
            (volume_identity, "Thread", self._make_thread),
            *((each, "monotonic", self.loop.time) for each in (store_access, open_file)),
            *((each, "monotonic", self.loop.time) for each in (file_volume, inline_io, threaded_io, blocking_io)),
            (file_system, "read_cached", _read_as_if_cached),
            (PageCache, "is_clean", _has_no_data),
            (target.health.monitor, "count_allocated_bytes", lambda status: status.st_size),  # writeback changes it
            (os, "statvfs", partial(_report_constant_space, os.statvfs)),
            (os, "fsync", self._fsync),
            (os, "fdatasync", self._fdatasync),
            (os, "pwritev", partial(self._pwritev, os.pwritev)),
            (sqlite3, "connect", partial(self._open_database, sqlite3.connect)),
        )
        with substituted(Random(self._seed)), surroundings(self, self._seed, verbose=verbose), ExitStack() as patches:
            for owner, name, replacement in replacements:
                patches.enter_context(patch.object(owner, name, replacement))
            yield

    @property
    def _current_site(self) -> Site:
        process = PROCESS.get()
        assert process is not None
        return self.machines[process.name]

    async def _keep_join_service(self, service: JoinService) -> None:
        self._current_site.joins = service

    def _open_witness(self) -> object:
        return self.etcd.seen_by(self._current_site.machine.name)

    async def _connect_to_socket(self, factory: Callable[[], asyncio.BaseProtocol], path: str) -> object:
        return await self.network.connect(factory, *_find_port(Path(path).resolve()))

    def _make_thread(self, target: Callable[..., object], args: tuple[object, ...] = (), **_: object) -> object:
        return SimpleNamespace(start=lambda: self._run_in_thread(partial(target, *args)))

    def _run_in_thread(self, work: Callable[[], object]) -> asyncio.Future[Any]:
        future: EagerFuture[Any] = EagerFuture(loop=self.loop)

        def run() -> None:
            try:
                result = work()
            except Exception as error:
                result = error
            self.loop.call_soon(future.complete, result)
            if (process := PROCESS.get()) is not None and process.name in self.machines:  # a command has no database
                self._report_transactions()

        self.loop.call_later(_THREAD_SECONDS, run)
        return future

    def _open_database(self, connect: Callable[..., sqlite3.Connection], *args: Any, **named: Any) -> object:
        database = connect(*args, **named)
        database.execute("PRAGMA synchronous = OFF")  # the model counts each transaction as durable
        database.set_authorizer(_ignore_synchronous)
        if PROCESS.get() is not None:  # otherwise pairvol init is checking the format of its directory
            self._current_site.databases[database] = 0
        return database

    def _report_transactions(self) -> None:
        databases = self._current_site.databases
        for database, reported in list(databases.items()):
            try:
                databases[database] = database.total_changes
            except sqlite3.ProgrammingError:  # it has been closed
                del databases[database]
            if databases.get(database, reported) != reported:
                self.on_step()

    def _fsync(self, descriptor: int) -> None:
        self._current_site.disk.sync(descriptor, is_data_only=False)
        self.on_step()

    def _fdatasync(self, descriptor: int) -> None:
        self._current_site.disk.sync(descriptor, is_data_only=True)

    def _pwritev(self, pwritev: Callable[..., int], descriptor: int, data: object, offset: int, flags: int = 0) -> int:
        length_bytes = pwritev(descriptor, data, offset)
        if flags & RWF_DSYNC:
            self._fdatasync(descriptor)
        return length_bytes


def _read_as_if_cached(descriptor: int, buffers: Sequence[bytearray | memoryview], offset_bytes: int) -> int:
    return os.preadv(descriptor, buffers, offset_bytes)


def _has_no_data(cache: PageCache, size_bytes: int) -> bool:
    """Return whether a file has no dirty pages, as if the kernel never wrote any back."""
    return not FileExtents(cache._descriptor.value, PAGE_BYTES).find_allocated([(0, size_bytes)])


def _report_constant_space(statvfs: Callable[[Path], os.statvfs_result], path: Path) -> os.statvfs_result:
    """Return the status of the file system of ``path``, as if that were half full."""
    real = statvfs(path)
    blocks = _FILE_SYSTEM_BYTES // real.f_frsize
    return os.statvfs_result((real.f_bsize, real.f_frsize, blocks, blocks // 2, blocks // 2, *real[5:]))


def _ignore_synchronous(action: int, name: str | None, *details: str | None) -> int:
    return sqlite3.SQLITE_IGNORE if (action, name) == (sqlite3.SQLITE_PRAGMA, "synchronous") else sqlite3.SQLITE_OK


async def _listen_on_iscsi_socket(portal: IscsiPortal, path: Path) -> None:
    path.touch()
    factory = partial(AdminConnection, portal, min(portal.groups))
    portal._servers.append(await asyncio.get_running_loop().create_server(factory, *_find_port(path)))


async def _listen_on_admin_socket(server: ApiServer, path: Path) -> None:
    """Serve the real HTTP on the simulated network. The listener is left out, because it needs real sockets."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, EOFError):
            await server._serve(Client(reader, writer, "", lambda: True))
        writer.close()

    path.touch()
    server._local._server = await asyncio.start_server(serve, *_find_port(path))


def _find_port(socket_path: Path) -> tuple[str, int]:
    """Return the simulated TCP address that stands for a Unix socket in a state directory."""
    return MACHINES[socket_path.parent.name], _SOCKET_PORTS[socket_path.name]
