"""One of two sites in the test process: its array, and its hosts with their shims. [IO]"""

import asyncio
import logging
from concurrent.futures import Future
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import NamedTuple, NoReturn

from initiator_shim.config import DEFAULT_DEADLINE_SECONDS, ShimConfig, TraceLevel
from initiator_shim.device import Device
from initiator_shim.service import serve_shim
from storage_model.errors import UserError
from storage_model.formats import Request
from storage_model.options.address import Address, split_address
from storage_model.options.token import ShimToken
from storage_model.protocol.pair_status import PairStatus
from target.api.client import ApiClient
from target.api.command import CommandSpec
from target.api.commands.hosts import HOST_ADD, HostAddRequest
from target.array.peering.peer import Peer
from target.assembly.config_source import ConfigSource
from target.emulator.control.lookup import find_unit
from target.emulator.control.testbed import Testbed
from target.iscsi.trace_output import Trace
from target.replication.control.control import PairControl
from target.testing.addresses import publishing
from target.testing.array import IscsiArray, expand_host_name
from target.testing.network import Uplink

log = logging.getLogger("pairvol.faults")

_REQUEST_TIMEOUT_SECONDS = 30.0
_ANY_PORT = Address("127.0.0.1", 0)
REMOTE_SOURCE = "127.0.0.254"
"""The address from which a site's shared shim relays the hosts at its given portal."""


class _Login(NamedTuple):
    """The URL without a LUN at which a host logs in, and its CHAP user and secret."""

    target_url: str
    chap: tuple[str, str]


class Site(IscsiArray):
    """The array at site ``name``, ``"a"`` or ``"b"``. It can be killed, restarted, frozen and isolated.

    ``urls`` and :meth:`device` address the array directly. In an :class:`ArrayPair`, ``shim_urls`` address the same
    LUNs through a shim. These admit any initiator without an account, whereas :meth:`host` logs in as a real host does.
    """

    def __init__(self, name: str, source: ConfigSource, trace: Trace, uplink: Uplink) -> None:
        self.name = name
        self._uplink = uplink
        self._shim_trace = TraceLevel.ANSWERS if trace.logs_commands else TraceLevel.OFF
        self.is_running = False
        self.shim_urls: tuple[str, ...] = ()
        self._logins: dict[str, _Login] = {}  # by initiator name
        super().__init__(source, trace=trace)

    async def _start(self) -> None:
        await super()._start()
        self.is_running = True

    async def _stop(self) -> None:
        if self.is_running:
            self.is_running = False
            await super()._stop()

    async def _crash(self) -> None:
        log.info("array: killed, as by SIGKILL")
        await self.array.crash()
        await self._stop()

    async def _leave(self) -> None:
        log.info("array: stopping, as on SIGTERM")
        self._running.stops_gracefully = True
        await self.array.prepare_stop(lambda progress: None)
        await self._stop()

    def __repr__(self) -> str:
        return f"<site {self.name}>"

    def close(self) -> None:
        """Thaw the site, and close it as :meth:`IscsiArray.close` does."""
        self.thaw()
        super().close()

    @property
    def public_urls(self) -> tuple[str, ...]:
        """The URL of each volume for an initiator under test: through the shim if the site has one."""
        return self.shim_urls or self.urls

    def kill(self) -> None:
        """Crash the array, as SIGKILL would. Does nothing if it is not running.

        Hosts and the peer only see their connections close. Writes in the page cache survive.
        """
        if self.is_frozen:
            self.thread.thaw(self._crash())
        elif self.is_running:
            self.thread.run(self._crash())

    def stop(self) -> None:
        """Hand over to the peer and stop, as for ``systemctl stop``. Does nothing if the array is not running."""
        self.thaw()
        if self.is_running:
            self.thread.run(self._leave())

    def restart(self) -> None:
        """Kill the array if it is running, and start it from its files with the same URLs. Does not await the peer.

        A local volume loses its persistent reservations unless they have APTPL.
        Raises UserError, VolumeError or OSError if the array cannot start.
        """
        self.kill()
        self.thread.run(self._start())
        self.thread.run(self._testbed.lose_volatile_reservations())

    def freeze(self) -> None:
        """Stop the array and the shims of its URLs, as SIGSTOP would. Their connections stay open, but get no reply.

        Until :meth:`thaw`, :meth:`kill` or :meth:`stop`, the members that need the array raise UserError. Its devices
        and :meth:`pairvol` time out, as real clients do.
        """
        if not self.is_frozen:
            self._check_running()
            self.thread.freeze()
            log.info("site %s: frozen, as by SIGSTOP", self.name)

    def thaw(self) -> None:
        """Let a frozen site continue. Does nothing for another site."""
        if self.is_frozen:
            log.info("site %s: thawed", self.name)
            self.thread.thaw()

    @property
    def is_frozen(self) -> bool:
        """True from :meth:`freeze` until :meth:`thaw`."""
        return self.thread.is_frozen

    @property
    def is_responsive(self) -> bool:
        """True if the array is running, and not frozen."""
        return self.is_running and not self.is_frozen

    def isolate(self) -> None:
        """Silently cut the site off from its peer and the witness. It keeps running, and hosts still reach it.

        Returns at once, and the arrays have to time out. The isolation outlasts a restart of the array.
        Raises UserError if the site uses another witness than that of its fixture.
        """
        self._uplink.check_is_routed(self.array.config)
        self._uplink.set_isolated(True)

    def reconnect(self) -> None:
        """End :meth:`isolate`. Does not wait for the arrays to connect, and does not end a cut of the link."""
        self._uplink.set_isolated(False)

    @property
    def is_isolated(self) -> bool:
        """True from :meth:`isolate` until :meth:`reconnect`."""
        return self._uplink.is_isolated

    def power_cut(self, seed: int | None = None) -> NoReturn:
        """Raise UserError, because the loss of unflushed writes cannot be simulated for a replicated volume."""
        raise UserError(f"site {self.name}: power_cut() is not available for replicated volumes", fix="use kill()")

    def status(self, lun: int = 0) -> PairStatus:
        """Return this array's status of the pair at ``lun``.

        Raises UserError if the array is not running, or if ``lun`` has no replicated volume.
        """
        self._check_running()
        pair = self.thread.call(partial(find_unit, self._testbed.array, lun)).pair
        if pair is None:
            raise UserError(f"LUN {lun} is not replicated", fix="give the LUN of a replicated volume")
        return self.thread.call(pair.status)

    def list_statuses(self) -> list[PairStatus]:
        """Return this array's status of each pair, or an empty list if the array is not responsive."""

        def collect() -> list[PairStatus]:
            if not self.is_running:
                return []
            return [pair.status() for pair in self.pairs]

        return [] if self.is_frozen else self.thread.call(collect)

    def host(self, lun: int = 0, name: str | None = None) -> Device:
        """Log in as a host from ``pairvol host add``: with CHAP, and through its own shim if there is a quorum disk.

        Each call opens a new session. The device retries after a unit attention, as an operating system does. ``name``
        is ``node-a`` or ``node-b`` by default, and another one adds a host. Raises UserError or SessionError.
        """
        initiator_name = self.add_host(name)
        login = self._logins[initiator_name]

        device = Device(
            f"{login.target_url}/{lun}",
            initiator_name,
            chap=login.chap,
            clear_unit_attention=self._clear_unit_attentions,
            retry_unit_attention=True,
            block_size=partial(self._get_block_size, lun),
        )
        return self._exit_stack.enter_context(device)

    def add_host(self, name: str | None = None) -> str:
        """Give a new host at this site all volumes and start its shim. Return its initiator name. Raises UserError."""
        initiator_name = expand_host_name(name or f"node-{self.name}")
        if initiator_name in self._logins:
            return initiator_name

        config = self.array.config
        if any(rule.initiator == initiator_name and rule.near is False for rule in config.access):
            raise UserError(f"host {initiator_name} is at site {config.peer_site_name}", fix="choose another name")

        volumes = tuple(volume.name for volume in config.volumes)
        added = self.submit(HOST_ADD, HostAddRequest(initiator_name, volumes, near=self.name, chap=True)).result()
        assert added.chap is not None

        url = self.url
        if added.shim is not None:
            shim_config = ShimConfig.from_token(ShimToken.decode(added.shim.token), _ANY_PORT)
            url = self._start_shim(shim_config)[0]

        target_url, _, _lun = url.rpartition("/")
        self._logins[initiator_name] = _Login(target_url, (added.chap.user, added.chap.secret))
        return initiator_name

    def start_shared_shim(self, portal: Address | None) -> None:
        """Start the shim of ``shim_urls``. It has no token, because that would admit only one initiator name."""
        array = split_address(self.address)
        config = ShimConfig(portal or _ANY_PORT, array, DEFAULT_DEADLINE_SECONDS, f"site-{self.name}")
        if portal is not None:  # a connection from loopback may be a forwarded one, as from QEMU's user network
            config = replace(config, source_address=REMOTE_SOURCE)
        self.shim_urls = self._start_shim(config)

    def _start_shim(self, config: ShimConfig) -> tuple[str, ...]:
        """Run a shim until the site is closed, and return its URLs."""
        config = replace(config, broker=self.array.config.broker, trace=self._shim_trace)
        shim = AsyncExitStack()
        self._exit_stack.callback(lambda: self.thread.run(shim.aclose()))
        urls = self.thread.run(shim.enter_async_context(serve_shim(config, listen_option="--portal")))
        self._exit_stack.enter_context(publishing(split_address(urls[0].split("/")[2]), self))
        return urls

    def submit[RequestT: Request, ResultT](
        self, command: CommandSpec[RequestT, ResultT], request: RequestT
    ) -> Future[ResultT]:
        """Start a management command on the admin socket, without the process that :meth:`pairvol` needs.

        Raises UserError if the array is not running. The future raises the error of the command.
        """
        self._check_running()
        assert self.state_dir is not None
        api = ApiClient.on_admin_socket(self.state_dir, _REQUEST_TIMEOUT_SECONDS)
        return self.thread.submit(api.call(command, request))

    async def write_as_primary(self, pair_name: str, offset_bytes: int, data: bytes) -> None:
        """Write to a pair for the other site, which awaits this in its own thread. Raises UserError or VolumeError."""
        self._check_running()
        await asyncio.wrap_future(self.thread.submit(self._testbed.volumes.write_pair(pair_name, offset_bytes, data)))

    def _check_running(self) -> None:
        if not self.is_running:
            raise UserError(f"site {self.name} has been killed", fix="call restart() first")
        if self.is_frozen:
            raise UserError(f"site {self.name} is frozen", fix="call thaw() first")

    @property
    def testbed(self) -> Testbed:
        """The site's faults and history, which outlive a restart. Use it only in :attr:`thread`."""
        return self._testbed

    @property
    def peer(self) -> Peer:
        """The array's connection to the other site. Use it only in :attr:`thread`."""
        self._check_running()
        assert self.array.peer is not None
        return self.array.peer

    @property
    def pairs(self) -> list[PairControl]:
        """The controllers of this site's replicas, in LUN order. Run their coroutines in :attr:`thread`."""
        return sorted(self.peer.controls.values(), key=lambda pair: pair.replica.identity.ldev)
