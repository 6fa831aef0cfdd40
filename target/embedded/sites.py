"""Two replicating arrays in threads of the test process. [IO]"""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import NoReturn, TypeVar

from initiator_shim.config import ShimConfig, parse_unit_url
from initiator_shim.device import Device
from initiator_shim.service import serve_shim
from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.pair.protection import Protection
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairState, PairVerb
from storage_model.protocol.pair_status import HostService, PairStatus, StatusFlag
from target.array.fault_control.control import Testbed
from target.array.peer import Peer
from target.assembly.config_source import ConfigSource
from target.configuration.config import ArrayConfig
from target.embedded.array import IscsiArray
from target.embedded.network import Link, Witness, reserve_port
from target.replication.control.control import PairControl

_T = TypeVar("_T")

WAIT_SECONDS = 20.0
"""The default time limit of the methods that wait for a state."""
_POLL_SECONDS = 0.002
_SERIALS = {"a": "30095", "b": "30096"}
_SITE_TEMPLATE = """
[array]
iqn = "iqn.2026-11.org.pairvol:site-{site}"
serial = "{serial}"
state_dir = "state-{site}"
portals = []
allow_faults = true
[[portal_groups]]
tag = {tag}
portals = ["{portal}"]
[remote_copy]
listen = "{listen}"
peer = "{peer}"
peer_serial = "{peer_serial}"
"""
_PAIR_TEMPLATE = """
[[volumes]]
name = "{name}"
size = "{size}"
file = "{name}.img"
quorum = {quorum}
[[pairs]]
name = "{name}"
volume = "{name}"
active_active = {stretched}
"""


class Site(IscsiArray):
    """The array at site ``name``, ``"a"`` or ``"b"``. It can be killed and restarted.

    ``urls`` address the array directly. In an :class:`ArrayPair`, ``shim_urls`` address the same LUNs through a shim.
    """

    def __init__(self, name: str, source: ConfigSource) -> None:
        self.name = name
        self.is_running = False
        self.shim_urls: tuple[str, ...] = ()
        super().__init__(source)

    async def _start(self) -> None:
        await super()._start()
        self.is_running = True

    async def _stop(self) -> None:
        if self.is_running:
            self.is_running = False
            await super()._stop()

    async def _crash(self) -> None:
        await self.array.crash()
        await self._stop()

    def __repr__(self) -> str:
        return f"<site {self.name}>"

    def kill(self) -> None:
        """Crash the array, as SIGKILL would. Does nothing if it is not running.

        Hosts and the peer only see their connections close. Writes in the page cache survive.
        """
        if self.is_running:
            self.thread.run(self._crash())

    def restart(self) -> None:
        """Kill the array if it is running, and start it from its files with the same URLs. Does not await the peer."""
        self.kill()
        self.thread.run(self._start())

    def power_cut(self, seed: int | None = None) -> NoReturn:
        """Raise UserError, because the loss of unflushed writes cannot be simulated for a replicated volume."""
        raise UserError(f"site {self.name}: power_cut() is not available for replicated volumes", fix="use kill()")

    def status(self, lun: int = 0) -> PairStatus:
        """Return this array's status of the pair at ``lun``. Raises UserError if the array is not running."""
        pairs = self.pairs
        if not 0 <= lun < len(pairs):
            raise UserError(f"no LUN {lun}: the array has LUNs 0 to {len(pairs) - 1}")
        return self.thread.call(pairs[lun].status)

    def start_shim(self) -> None:
        """Start the shim and set ``shim_urls``. Create the pairs first, because that changes the S-VOLs' WWIDs."""
        array = parse_unit_url(self.url, "").address
        shim = serve_shim(ShimConfig(Address("127.0.0.1", 0), array, 3.0, _SERIALS[self.name]))
        self.shim_urls = self.thread.run(shim.__aenter__())
        self._exit_stack.callback(lambda: self.thread.run(shim.__aexit__(None, None, None)))

    def host(self, lun: int = 0) -> Device:
        """Log in to ``lun`` through the shim as this site's host, and return a pyscsi device."""
        if not self.shim_urls:
            raise UserError(f"site {self.name} has no shim", fix="use device(), or call start_shim() first")
        name = f"iqn.2026-11.org.pairvol:host-{_SERIALS[self.name]}"
        return self._exit_stack.enter_context(Device(self.shim_urls[lun], name))

    @property
    def testbed(self) -> Testbed:
        """The site's faults and history, which outlive a restart. Use it only in :attr:`thread`."""
        return self._testbed

    @property
    def peer(self) -> Peer:
        """The array's connection to the other site. Use it only in :attr:`thread`."""
        if not self.is_running:
            raise UserError(f"site {self.name} has been killed", fix="call restart() first")
        assert self.array.peer is not None
        return self.array.peer

    @property
    def pairs(self) -> list[PairControl]:
        """The controllers of this site's replicas, in LUN order. Run their coroutines in :attr:`thread`."""
        return list(self.peer.controls.values())

    @property
    def link_address(self) -> tuple[str, int]:
        """The host and port on which this array listens for the replication link."""
        return self.peer.link.listen_address


class _TwoSites(ABC):
    """The sites ``a`` and ``b`` (each a :class:`Site`), and the :class:`Link` between them.

    Methods that wait raise TimeoutError with the states of both sites after ``timeout`` seconds. ``configure``
    receives the name and the configuration of each site, and returns the configuration to use.
    """

    def __init__(
        self, directory: Path, configure: Callable[[str, ArrayConfig], ArrayConfig] = lambda site, config: config
    ) -> None:
        self._configure = configure
        self._exit_stack = ExitStack()
        try:
            if used := [path for site in _SERIALS if (path := directory / f"state-{site}").exists()]:
                raise UserError(f"{used[0]} already exists", fix="give each pair of sites a new directory")
            sections = self._prepare(directory)
            listen = self._exit_stack.enter_context(reserve_port())
            self.link = self._exit_stack.enter_context(closing(Link(listen, self._wait_for_link_loss)))
            self.b = self._start_site("b", directory, listen, sections)  # first, because A connects to B
            self.a = self._start_site("a", directory, listen, sections)
            self.b.testbed.faults.falsified = self.a.testbed.faults.falsified  # hosts trust a reply on every path
            self._wait_for_link()
            self._create_pairs()
        except BaseException:
            self._exit_stack.close()
            raise

    def close(self) -> None:
        """Stop both sites. May be called more than once."""
        self._exit_stack.close()

    def wait_until(self, condition: Callable[[], _T], timeout: float = WAIT_SECONDS, *, what: str = "") -> _T:
        """Poll until ``condition`` returns a true value, and return that. ``what`` names it in the TimeoutError."""
        deadline = time.monotonic() + timeout
        while not (result := condition()):
            if time.monotonic() > deadline:
                raise TimeoutError(f"waited {timeout:g} s for {what or 'the condition'}; {self.describe()}")
            time.sleep(_POLL_SECONDS)
        return result

    def wait_until_mirrored(self, timeout: float = WAIT_SECONDS) -> None:
        """Wait until all pairs are in state PAIR at both sites. A quorum pair gets there once a host has won it."""
        self.wait_until(lambda: self._holds_at_both(_is_mirrored), timeout, what="state PAIR at both sites")

    @abstractmethod
    def _prepare(self, directory: Path) -> str:
        """Start anything that the arrays depend on, and return the configuration sections that both have."""

    def _create_pairs(self) -> None:
        for pair in self.a.pairs:
            self.a.thread.run(pair.request(PairRequest(PairVerb.CREATE, _SERIALS["a"], no_copy=True)))
        self.wait_until_mirrored()

    def _start_site(self, site: str, directory: Path, listen: Address, sections: str) -> Site:
        text = _SITE_TEMPLATE.format(
            site=site,
            tag=2 if site == "a" else 3,
            serial=_SERIALS[site],
            portal=self._exit_stack.enter_context(reserve_port()),
            listen=listen if site == "b" else "127.0.0.1:0",
            peer=self.link.address,
            peer_serial=_SERIALS["b" if site == "a" else "a"],
        )
        file = directory / f"site-{site}.toml"
        file.write_text(text + sections)
        source = ConfigSource(config_file=str(file), override=partial(self._configure, site))
        return self._exit_stack.enter_context(closing(Site(site, source)))

    def _list_statuses(self) -> list[PairStatus]:
        """Return the status of each pair at each running site."""
        return [site.status(lun) for site in (self.a, self.b) if site.is_running for lun in range(len(site.pairs))]

    def _holds_at_both(self, condition: Callable[[PairStatus], bool]) -> bool:
        return self.a.is_running and self.b.is_running and all(map(condition, self._list_statuses()))

    def _wait_for_link(self) -> None:
        self.wait_until(lambda: self._holds_at_both(_is_linked), what="the link to come up")

    def _wait_for_link_loss(self) -> None:
        self.wait_until(lambda: not any(map(_is_linked, self._list_statuses())), what="the link to go down")

    def describe(self) -> str:
        """Return the state of both sites in one line."""
        sites = "; ".join(f"site {site.name}: {_describe_site(site)}" for site in (self.a, self.b))
        return f"{sites}; the link is cut" if self.link.is_cut else sites


class ArrayPair(_TwoSites):
    """Two sites, each with a shim, and two active/passive pairs of 16 MiB volumes.

    LUN 0 is a quorum disk that is armed (split), so that the first host to send RESERVE wins it. LUN 1 is a data volume
    in state PAIR, with its P-VOL at ``a``. State and volume files are stored in ``directory``.
    """

    def cut_link(self) -> None:
        """Cut the replication link, and wait until the arrays have suspended their pairs."""
        self.link.cut()
        self.wait_until(lambda: all(map(_is_suspended, self._list_statuses())), what="the pairs to be suspended")

    def restore_link(self) -> None:
        """Restore the replication link and wait until the arrays have reconnected. Does not wait for a resync."""
        self.link.restore()
        self._wait_for_link()

    def _prepare(self, directory: Path) -> str:
        volumes = (("quorum", "true"), ("data", "false"))
        return "".join(_PAIR_TEMPLATE.format(name=n, size="16MiB", quorum=q, stretched="false") for n, q in volumes)

    def _create_pairs(self) -> None:
        super()._create_pairs()
        quorum, _ = self.a.pairs
        self.a.thread.run(quorum.request(PairRequest(PairVerb.SPLIT, _SERIALS["a"])))  # arm it for a RESERVE
        for site in (self.a, self.b):
            site.start_shim()


class StretchedPair(_TwoSites):
    """Two sites that serve one 64 MiB volume active/active at LUN 0, and their ``witness`` (a :class:`Witness`).

    The pair starts in state PAIR and protected: if either site is lost, the other takes over. The P-VOL is at ``a``,
    and moves to ``b`` if ``b`` takes over. The P-VOL's site wins a link cut. All files are stored in ``directory``.
    """

    @property
    def urls(self) -> tuple[str, str]:
        """The two paths to the volume: its ``iscsi://`` URL at site ``a``, and at site ``b``."""
        return self.a.url, self.b.url

    def wait_for_failover(self, timeout: float = WAIT_SECONDS) -> Site:
        """Wait until one site serves the volume alone, and return that site.

        Call this before the lost site or link returns, because the resync ends that state.
        """
        winner, *others = self.wait_until(self._list_standalone, timeout, what="a failover")
        assert not others, f"split brain: {self.describe()}"
        return winner

    def wait_until_protected(self, timeout: float = WAIT_SECONDS) -> None:
        """Wait until the pair is in state PAIR with the witness as its arbiter, so that either site can be lost."""
        self.wait_until(lambda: self._holds_at_both(_is_protected), timeout, what="the pair to be protected")

    def _list_standalone(self) -> list[Site]:
        statuses = {site: site.status() for site in (self.a, self.b) if site.is_running}
        serving = {site: each for site, each in statuses.items() if each.host_service is not HostService.NONE}
        is_decided = all(
            each.host_service is HostService.READ_WRITE and _is_suspended(each) for each in serving.values()
        )
        return list(serving) if is_decided else []

    def _prepare(self, directory: Path) -> str:
        self.witness = self._exit_stack.enter_context(closing(Witness(directory / "witness")))
        pair = _PAIR_TEMPLATE.format(name="data", size="64MiB", quorum="false", stretched="true")
        return f'{pair}[witness]\nendpoints = ["{self.witness.url}"]\n'

    def _create_pairs(self) -> None:
        self.wait_until(self._advance_enrolment, what="both arrays to enrol at the witness")
        super()._create_pairs()
        self.wait_until_protected()

    def _advance_enrolment(self) -> bool:
        """Make both arrays poll the witness now, and return True if both can use it.

        Enrolment takes several polls and heartbeats, which would add up to seconds at their normal intervals.
        """
        sites = self.a, self.b
        for site in sites:
            site.thread.call(site.peer.poll_witness_now)
        return all(site.peer.is_witness_shared for site in sites)

    def describe(self) -> str:
        return super().describe() + ("" if self.witness.is_running else "; the witness is stopped")


def _is_linked(status: PairStatus) -> bool:
    return StatusFlag.LINK_UP in status.flags


def _is_mirrored(status: PairStatus) -> bool:
    return _is_linked(status) and status.state is PairState.PAIR


def _is_suspended(status: PairStatus) -> bool:
    return status.state not in (PairState.COPY, PairState.PAIR)


def _is_protected(status: PairStatus) -> bool:
    return status.protection is Protection.PROTECTED


def _describe_site(site: Site) -> str:
    if not site.is_running:
        return "killed"
    return " and ".join(_describe_pair(site.status(lun)) for lun in range(len(site.pairs)))


def _describe_pair(status: PairStatus) -> str:
    facts = [
        f"{status.role.name.replace('_', '-')} in {status.state.name}",
        f"link {'up' if _is_linked(status) else 'down'}",
        f"host I/O {status.host_service.name.lower().replace('_', '-')}",
    ]
    if status.is_stretched:
        facts.append(status.protection.describe(status.sites.peer))
    return f"pair {status.pair_name} ({', '.join(facts)})"
