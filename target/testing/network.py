"""The parts between two test sites: the replication link, the witness and reserved TCP ports. [IO]"""

import logging
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.process.loop_thread import LoopThread
from target.configuration.config import ArrayConfig
from target.emulator.faults.proxy import CutMode, LinkProxy
from target.replication.witness.server import WitnessServer
from target.replication.witness.store import WitnessEndpoint
from target.testing.addresses import publishing

log = logging.getLogger("pairvol.faults")

MAX_DELAY_SECONDS = 60.0


@contextmanager
def reserve_port() -> Iterator[Address]:
    """Yield a free loopback address, which the kernel assigns to no other socket while its server is down.

    The reserving socket does not listen. A server can therefore bind the address too, and without a server,
    connections are refused.
    """
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        yield Address(*reservation.getsockname())


class Link:
    """The replication link between two sites. Its faults affect neither hosts nor the witness.

    It is a proxy at ``address`` that forwards to ``target``. ``wait_for_loss`` blocks until the arrays have detected a
    cut. A new link holds its connections until :meth:`restore`, so that the first one waits for the second site.
    """

    def __init__(self, target: Address, wait_for_loss: Callable[[], None]) -> None:
        self.target = target
        self._cut_mode: CutMode | None = None
        self._isolated_sites: set[str] = set()
        self._wait_for_loss = wait_for_loss

        with ExitStack() as stack:
            self._proxy = LinkProxy(target)
            self._proxy.hold()
            self._thread = LoopThread("replication link")
            stack.callback(self._thread.stop)

            self.address = Address(*self._thread.run(self._proxy.listen()))
            stack.callback(lambda: self._thread.run(self._proxy.close()))
            stack.callback(self._thread.call, partial(self._proxy.cut, CutMode.RESET))
            self._exit_stack = stack.pop_all()

    def close(self) -> None:
        """Stop the proxy. May be called more than once."""
        self._exit_stack.close()

    @property
    def is_cut(self) -> bool:
        """True from :meth:`cut` until :meth:`restore`."""
        return self._cut_mode is not None

    def delay(self, seconds: float) -> None:
        """Delay the traffic in each direction by at least ``seconds``; 0 ends the delay. Raises UserError."""
        if not (isinstance(seconds, int | float) and 0 <= seconds <= MAX_DELAY_SECONDS):
            raise UserError(f"link.delay({seconds!r}): give 0 to {MAX_DELAY_SECONDS:g} seconds, such as 0.02")
        log.info("replication link: delayed by %g s", seconds)
        self._proxy.delay = seconds

    def cut(self, *, silent: bool = False) -> None:
        """Close the link's connections and reject new ones. Returns once the arrays report the link as down.

        With ``silent``, the traffic vanishes instead. The call returns at once, and the arrays have to time out.
        Without it, TimeoutError is raised if the arrays do not report the loss.
        """
        log.info("replication link: cut%s", " silently" if silent else "")
        self._cut_mode = CutMode.SILENT if silent else CutMode.RESET
        self._apply_faults(self._proxy.restore)
        if not silent:
            self._wait_for_loss()

    def restore(self) -> None:
        """End a cut. Does not wait for the arrays to reconnect, and ends neither a delay nor an isolation."""
        if self.is_cut:
            log.info("replication link: restored")
        self._cut_mode = None
        self._apply_faults(self._proxy.restore)

    def set_isolated(self, site: str, is_isolated: bool) -> None:
        """Stall the traffic while either site is isolated. Connections that have not timed out then continue."""
        self._isolated_sites = self._isolated_sites | {site} if is_isolated else self._isolated_sites - {site}
        self._apply_faults(self._proxy.release)

    def _apply_faults(self, resume: Callable[[], None]) -> None:
        """Cut the proxy, or call ``resume`` if no fault is left. Not even a reset reaches an isolated site."""
        mode = CutMode.SILENT if self._isolated_sites else self._cut_mode
        self._thread.call(resume if mode is None else partial(self._proxy.cut, mode))


class Witness:
    """The built-in witness at ``url``, without TLS. It persists its keys in ``directory``. Raises UserError.

    Each of the ``sites`` reaches it through a proxy of its own, at ``site_addresses``.
    """

    def __init__(self, directory: Path, sites: Sequence[str] = ()) -> None:
        with ExitStack() as stack:
            self._server = WitnessServer(directory, stack.enter_context(reserve_port()))
            stack.enter_context(publishing(self._server.address, self))
            self.site_addresses = {site: stack.enter_context(reserve_port()) for site in sites}
            self._proxies = {site: LinkProxy(self._server.address) for site in sites}
            self._thread = LoopThread("witness")
            stack.callback(self._thread.stop)
            self.url = self._server.url
            self.is_running = False
            self.start()
            stack.callback(self.stop)
            self._exit_stack = stack.pop_all()

    def close(self) -> None:
        """Stop the witness for good. May be called more than once."""
        self._exit_stack.close()

    def start(self) -> None:
        """Start the witness again, with the same URL and keys. Does nothing if it is running."""
        if not self.is_running:
            self._thread.run(self._server.start())
            for site, proxy in self._proxies.items():
                self._thread.run(proxy.listen(self.site_addresses[site].port))
            self.is_running = True

    def stop(self) -> None:
        """Close the witness's connections and refuse new ones. Does nothing if it is stopped."""
        if self.is_running:
            log.info("witness: stopping")
            for proxy in self._proxies.values():
                self._thread.run(proxy.close())
        self._thread.run(self._server.stop())
        self.is_running = False

    def set_isolated(self, site: str, is_isolated: bool) -> None:
        """Stall or resume the traffic of one site."""
        proxy = self._proxies[site]
        self._thread.call(partial(proxy.cut, CutMode.SILENT) if is_isolated else proxy.release)


class Uplink:
    """The way from the site ``site`` to its peer, and to the witness if there is one."""

    def __init__(self, site: str, link: Link, witness: Witness | None) -> None:
        self.is_isolated = False
        self._site = site
        self._link = link
        self._witness = witness

    def route(self, config: ArrayConfig) -> ArrayConfig:
        """Return ``config`` with the addresses of the proxies in place of those of the peer and the witness."""
        if config.remote_copy is not None and config.remote_copy.peer == self._link.target:
            config = replace(config, remote_copy=replace(config.remote_copy, peer=self._link.address))

        if config.witness is not None and self._witness is not None and config.witness.urls == [self._witness.url]:
            endpoint = WitnessEndpoint(*self._witness.site_addresses[self._site])
            config = replace(config, witness=replace(config.witness, endpoints=(endpoint,)))
        return config

    def check_is_routed(self, config: ArrayConfig) -> None:
        """Raise UserError if ``config`` has a witness that the site would still reach."""
        own = () if self._witness is None else (WitnessEndpoint(*self._witness.site_addresses[self._site]),)
        if config.witness is not None and config.witness.endpoints != own:
            raise UserError(
                f"site {self._site} cannot be isolated from the witness {', '.join(config.witness.urls)}",
                fix="use the witness of the fixture, as in array_pair_factory(witness=True)",
            )

    def set_isolated(self, is_isolated: bool) -> None:
        """Stall or resume all traffic."""
        if is_isolated != self.is_isolated:
            log.info("site %s: %s", self._site, "isolated" if is_isolated else "no longer isolated")
        self.is_isolated = is_isolated
        if self._witness is not None:
            self._witness.set_isolated(self._site, is_isolated)
        self._link.set_isolated(self._site, is_isolated)


@contextmanager
def running_witness(directory: Path) -> Iterator[str]:
    """Run the built-in witness in a thread, without TLS, on a free port of 127.0.0.1, and yield its URL.

    The keys are persisted in ``directory``. Raises UserError.
    """
    with closing(Witness(directory)) as witness:
        yield witness.url
