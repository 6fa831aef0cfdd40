"""Two replicating sites in threads of the test process. [IO]

They are set up as an operator would, with the code of ``pairvol init``, ``join``, ``volume add`` and ``host add``.
"""

import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from inspect import getfullargspec
from ipaddress import ip_network
from pathlib import Path
from typing import Literal, Never, TypedDict, Unpack

from storage_model.errors import UserError
from storage_model.options.address import Address, parse_address
from storage_model.options.token import JoinToken
from storage_model.pair.protection import Protection
from storage_model.pair.states import PairState
from storage_model.protocol.pair_status import HostService, PairStatus, StatusFlag
from target.api.commands.volumes import VOLUME_ADD, VolumeAddRequest
from target.assembly.config_source import ConfigSource
from target.catalog.settings import Fence, Mode
from target.catalog.witness import WitnessSettings
from target.configuration.access import AccessConfig
from target.configuration.config import ArrayConfig
from target.configuration.options import override_addresses
from target.configuration.portals import all_portal_groups
from target.iscsi import trace_output
from target.management.setup.commands import SiteOptions, init, join
from target.replication.replica import quorum_state
from target.testing.array import explain_unknown_argument
from target.testing.network import Link, Uplink, Witness, reserve_port
from target.testing.site import REMOTE_SOURCE, Site

SITE_NAMES = ("a", "b")
WAIT_SECONDS = 20.0
"""The default time limit of the methods that wait for a state."""
_POLL_SECONDS = 0.002
_LOOPBACK = (ip_network("127.0.0.0/8"), ip_network("::1"))
_OPEN_ACCESS = (
    AccessConfig(addresses=(ip_network(REMOTE_SOURCE),)),
    AccessConfig(addresses=_LOOPBACK, admin=True),
    AccessConfig(),
)
"""The rules for initiators that ``host add`` has not added. Those on this machine may also send pair-control CDBs."""


class TwoSitesOptions(TypedDict, total=False):
    """The keyword arguments of :class:`TwoSites`."""

    size: str | None
    access: Sequence[AccessConfig]
    configure: Callable[[str, ArrayConfig], ArrayConfig]
    portal: Sequence[str]
    trace: str | Path | Sequence[str | Path]
    broker: str | None
    http: str | Sequence[str]


class TwoSites(ABC):
    """The sites ``a`` and ``b`` (each a :class:`Site`), and the :class:`Link` between them. Raises UserError.

    All files are stored in ``directory``. ``size`` replaces the default size of the volume ``data``, and ``access`` the
    rules that admit everyone. ``configure`` receives the name and the configuration of each site, and returns the
    configuration to use. Methods that wait raise TimeoutError with the states of both sites after ``timeout`` seconds.

    The other arguments are the options of ``pairvol run``:

    - ``portal``: a ``HOST:PORT`` for each site, at which other machines log in. They get no administrator rights.
    - ``trace``: ``"cdb"`` for the logger ``pairvol.trace``, the path of a capture of both sites, or a list of both.
    - ``broker``: the ``mqtt://HOST:PORT`` to which the arrays and the shims publish their events.
    - ``http``: the ``HOST:PORT`` of the web UI of site ``a``, or one for each site.
    """

    def __init__(
        self,
        directory: Path,
        *,
        size: str | None = None,
        access: Sequence[AccessConfig] = (),
        configure: Callable[[str, ArrayConfig], ArrayConfig] = lambda site, config: config,
        portal: Sequence[str] = (),
        trace: str | Path | Sequence[str | Path] = (),
        broker: str | None = None,
        http: str | Sequence[str] = (),
        **unknown: Never,
    ) -> None:
        if unknown:
            own_arguments = getfullargspec(type(self).__init__).kwonlyargs
            raise explain_unknown_argument(min(unknown), sorted({*own_arguments, *TwoSitesOptions.__annotations__}))

        self._directory = Path(directory).absolute()
        self._access = access or _OPEN_ACCESS
        self._configure = configure
        self._portals = _parse_addresses("--portal", _as_list(portal), needs_both=True)
        self._web_addresses = _parse_addresses("--http", _as_list(http), needs_both=False)
        self._broker = broker
        self._exit_stack = ExitStack()

        try:
            self._trace = self._exit_stack.enter_context(closing(trace_output.Trace(_as_list(trace), SITE_NAMES)))
            self._trace.is_log_paused = True
            self._set_up_sites()
            self._add_volumes(size)
            for site in self.a, self.b:
                self._add_hosts(site)
                site.thread.call(site.testbed.clear_records)
                # Replace the health report that the peer received in the middle of the setup.
                site.thread.call(site.array.publish_health)
        except BaseException:
            self._exit_stack.close()
            raise

        self._trace.is_log_paused = False
        if self._trace.logs_commands and not trace_output.log.isEnabledFor(logging.INFO):
            trace_output.log.setLevel(logging.INFO)

    def close(self) -> None:
        """Stop both sites. May be called more than once."""
        self._trace.is_log_paused = True
        self.a.thaw()  # the other site's stop would wait for it
        self._exit_stack.close()

    @property
    def witness(self) -> Witness:
        """The :class:`Witness`. Raises UserError if the sites have none."""
        return self._require_witness()

    def wait_until[T](self, condition: Callable[[], T], timeout: float = WAIT_SECONDS, *, what: str = "") -> T:
        """Poll until ``condition`` returns a true value, and return that.

        Raises TimeoutError after ``timeout`` seconds. ``what`` names the condition in its message.
        """
        deadline = time.monotonic() + timeout
        while not (result := condition()):
            if time.monotonic() > deadline:
                raise TimeoutError(f"waited {timeout:g} s for {what or 'the condition'}; {self.describe()}")
            time.sleep(_POLL_SECONDS)
        return result

    def wait_until_mirrored(self, timeout: float = WAIT_SECONDS) -> None:
        """Wait until the link is up, and each pair is in sync or is an armed quorum disk.

        Raises TimeoutError after ``timeout`` seconds.
        """
        self.wait_until(lambda: self._holds_at_both(_is_mirrored), timeout, what="the pairs to be in sync")

    def wait_for_failover(self, timeout: float = WAIT_SECONDS) -> Site:
        """Wait until one site serves hosts alone, and return that site. An isolated loser then serves no I/O.

        Call this before the lost site or link returns, because the resync ends that state. Raises TimeoutError after
        ``timeout`` seconds, and AssertionError for a split brain.
        """
        winner, *others = self.wait_until(self._list_standalone, timeout, what="a failover")
        assert not others, f"split brain: {self.describe()}"
        return winner

    def wait_until_protected(self, timeout: float = WAIT_SECONDS) -> None:
        """Wait until each pair is in sync with the witness as its arbiter, so that either site can be lost.

        Raises TimeoutError after ``timeout`` seconds, and UserError if the sites have no witness.
        """
        self._require_witness()
        self.wait_until(lambda: self._holds_at_both(_is_protected), timeout, what="the pair to be protected")

    def _list_standalone(self) -> list[Site]:
        """Return the sites that serve hosts alone, or none while a site still mirrors or has not decided."""
        statuses = {site: site.status() for site in (self.a, self.b) if site.is_responsive}
        serving = {site: status for site, status in statuses.items() if not _is_out_of_service(site, status)}
        is_decided = all(map(_is_standalone, serving.values()))
        return list(serving) if is_decided else []

    def _set_up_sites(self) -> None:
        """Run ``pairvol init`` at ``a`` and ``pairvol join`` at ``b``, start both, and wait for the link."""
        state_a = self._directory / "state-a"
        state_b = self._directory / "state-b"
        if used := [path for path in (state_a, state_b) if path.exists()]:
            raise UserError(f"{used[0]} already exists", fix="give each pair of sites a new directory")

        options_a, _ = self._reserve_ports("a")
        options_b, link_address = self._reserve_ports("b")
        self.link = self._exit_stack.enter_context(closing(Link(link_address, self._wait_for_link_loss)))
        self._witness = self._start_witness()

        witness_settings = None if self._witness is None else WitnessSettings((self._witness.url,))
        token = JoinToken.decode(init(state_a, options_a, witness_settings)["token"])
        self.a = self._start_site("a", state_a)
        self.a.thread.run(join(state_b, options_b, token, files={}))
        self.b = self._start_site("b", state_b)
        # The sites share the set of replies that faults have falsified, because a host applies a reply from one path to
        # all its paths.
        self.b.testbed.faults.obscured = self.a.testbed.faults.obscured
        self.a.testbed.volumes.write_at_peer = self.b.write_as_primary
        self.b.testbed.volumes.write_at_peer = self.a.write_as_primary

        # The link is a proxy. It has held back the first connection from site a until now, when site b listens.
        self.link.restore()
        self.wait_until(lambda: _is_connected(self.a) and _is_connected(self.b), what="the link to come up")

    def _reserve_ports(self, site: str) -> tuple[SiteOptions, Address]:
        """Return the options of ``init`` or ``join``, and the address of the site's link."""
        portal = self._exit_stack.enter_context(reserve_port())
        link = self._exit_stack.enter_context(reserve_port())
        return SiteOptions(site, portal.host, portal.port, link.port), link

    def _start_site(self, site: str, state_dir: Path) -> Site:
        uplink = Uplink(site, self.link, self._witness)
        source = ConfigSource(state_dir=str(state_dir), override=partial(self._override, site, uplink))
        return self._exit_stack.enter_context(closing(Site(site, source, self._trace, uplink)))

    def _override(self, site: str, uplink: Uplink, config: ArrayConfig) -> ArrayConfig:
        """Apply all differences from a real site: faults, access without an account, and the proxies of ``uplink``."""
        config = replace(uplink.route(config), allow_faults=True, access=(*config.access, *self._access))

        web_address = self._web_addresses.get(site)
        config = override_addresses(config, http=None if web_address is None else str(web_address), broker=self._broker)
        return self._configure(site, self._apply_portal(site, config))

    def _apply_portal(self, site: str, config: ArrayConfig) -> ArrayConfig:
        """Return ``config`` with the site's address from ``portal``."""
        if site not in self._portals:
            return config
        tag = all_portal_groups(config.portals, config.portal_groups)[0].tag
        return override_addresses(config, portal=f"{self._portals[site]},{tag}")

    def _start_witness(self) -> Witness | None:
        return self._exit_stack.enter_context(closing(Witness(self._directory / "witness", SITE_NAMES)))

    def _require_witness(self) -> Witness:
        if self._witness is None:
            fix = "use array_pair_factory(witness=True), or add --witness to pairvol run"
            raise UserError("these sites have no witness", fix=fix)
        return self._witness

    def _add_volume(self, request: VolumeAddRequest) -> None:
        adding = self.a.submit(VOLUME_ADD, request)
        if self._witness is not None:
            self.wait_until(lambda: adding.done() or self._advance_enrolment(), what="the enrolment at the witness")
        adding.result()

    def _advance_enrolment(self) -> bool:
        """Make both arrays poll the witness now, and return True if both could already use it.

        Enrolment takes several polls and heartbeats, which would add up to seconds at their normal intervals.
        """
        is_shared = self.a.peer.witness_polls.is_shared and self.b.peer.witness_polls.is_shared
        for site in self.a, self.b:
            site.thread.call(site.peer.poll_witness_now)
        return is_shared

    @abstractmethod
    def _add_volumes(self, size: str | None) -> None:
        """Run ``pairvol volume add`` for each volume, and wait until both sites are ready for hosts."""

    def _add_hosts(self, site: Site) -> None:  # noqa: B027 - optional
        """Add the hosts that must exist from the start. :meth:`Site.host` adds the others at their first login."""

    def _list_statuses(self) -> list[PairStatus]:
        """Return the status of each pair at each running site."""
        return self.a.list_statuses() + self.b.list_statuses()

    def _holds_at_both(self, condition: Callable[[PairStatus], bool]) -> bool:
        """Return False during a silent fault too, although the arrays' statuses do not show it until they time out."""
        is_reachable = not self.link.is_cut and all(
            site.is_responsive and not site.is_isolated for site in (self.a, self.b)
        )
        return is_reachable and all(map(condition, self._list_statuses()))

    def _wait_for_link_loss(self) -> None:
        self.wait_until(lambda: all(map(_has_lost_link, self._list_statuses())), what="the link to go down")

    def describe(self) -> str:
        """Return the state of both sites, the link and the witness in one line."""
        facts = [f"site {site.name}: {_describe_site(site)}" for site in (self.a, self.b)]
        facts += [f"site {site.name} is isolated" for site in (self.a, self.b) if site.is_isolated]
        if self.link.is_cut:
            facts.append("the link is cut")
        if self._witness is None:
            facts.append("there is no witness, so the secondary cannot take over")
        elif not self._witness.is_running:
            facts.append("the witness is stopped")
        return "; ".join(facts)


class ArrayPair(TwoSites):
    """Two sites with shims, and the active/passive group ``cluster`` of two 16 MiB volumes.

    LUN 0 is the quorum disk ``quorum``. It starts armed, so the first host to send RESERVE through a shim wins it.
    LUN 1 is the volume ``data``, whose P-VOL starts at ``a`` and moves to the site of each winner.

    A winner fences every other initiator, as at real sites. ``volume(1).write()`` of either site is not fenced, so a
    test can still prepare and damage the data.

    The group has automatic failover, unless ``fence`` gives it a fence level. With ``witness``, it then survives the
    loss of either site, and otherwise only that of the secondary. The other arguments are those of :class:`TwoSites`,
    where ``portal`` has the addresses of the shims.
    """

    def __init__(
        self,
        directory: Path,
        *,
        witness: bool = False,
        fence: Literal["never", "data", "status", "auto"] | None = None,
        **options: Unpack[TwoSitesOptions],
    ) -> None:
        self._has_witness = witness
        self._fence = None if fence is None else Fence(fence)
        super().__init__(directory, **options)

    @property
    def shim_urls(self) -> tuple[str, str]:
        """The ``iscsi://`` URL of the quorum disk through the shim at site ``a``, and through that at site ``b``."""
        return self.a.shim_urls[0], self.b.shim_urls[0]

    @property
    def owner(self) -> str | None:
        """The initiator name of the host that owns the quorum disk, or None. Raises UserError if no site runs."""
        return self.find_owner()[0]

    @property
    def owner_site(self) -> Site | None:
        """The site at which the :attr:`owner` has won, or None. Raises UserError if no site runs."""
        return self.find_owner()[1]

    def find_owner(self) -> tuple[str, Site] | tuple[None, None]:
        """Return :attr:`owner` and :attr:`owner_site` as of one instant. Raises UserError if no site runs."""
        statuses = [site.status() for site in (self.a, self.b) if site.is_responsive]
        if not statuses:
            raise UserError("both sites have been killed or frozen", fix="call restart() or thaw() first")

        latest = max(statuses, key=lambda status: status.epoch)  # one array may not know of the last change yet
        if latest.owner is None:
            return None, None
        site = self.a if latest.owner_serial == self.a.array.config.serial else self.b
        return latest.owner.initiator_name, site

    def wait_until_armed(self, timeout: float = WAIT_SECONDS) -> None:
        """Wait until the next RESERVE wins the quorum disk, as after a reset without a renewal by the owner.

        Raises TimeoutError after ``timeout`` seconds.
        """

        def is_armed() -> bool:
            responsive = (site for site in (self.a, self.b) if site.is_responsive)
            if any(site.thread.call(partial(_is_armed_alone, site)) for site in responsive):
                return True
            return self._holds_at_both(_is_mirrored) and self.a.status().is_armed and self.b.status().is_armed

        self.wait_until(is_armed, timeout, what="the quorum disk to be armed")

    def _start_witness(self) -> Witness | None:
        return super()._start_witness() if self._has_witness else None

    def _add_volumes(self, size: str | None) -> None:
        request = partial(VolumeAddRequest, mode=Mode.ACTIVE_PASSIVE, group="cluster")
        self._add_volume(request("quorum", "16MiB", quorum=True, fence=self._fence))
        self._add_volume(request("data", size or "16MiB"))

        self.wait_until_armed()
        if self._has_witness and self.a.status().has_auto_failover:
            self.wait_until_protected()

    def _add_hosts(self, site: Site) -> None:
        site.add_host()
        site.start_shared_shim(self._portals.get(site.name))

    def _apply_portal(self, site: str, config: ArrayConfig) -> ArrayConfig:
        return config  # the shim gets the address


class ActiveActivePair(TwoSites):
    """Two sites that serve one 64 MiB volume active/active at LUN 0, and their ``witness`` (a :class:`Witness`).

    The pair starts in state PAIR and protected: if either site is lost, the other takes over. The P-VOL is at ``a``,
    and moves to ``b`` if ``b`` takes over. The P-VOL's site wins a link cut.
    """

    @property
    def urls(self) -> tuple[str, str]:
        """The two paths to the volume: its ``iscsi://`` URL at site ``a``, and at site ``b``."""
        return self.a.url, self.b.url

    def _add_volumes(self, size: str | None) -> None:
        self._add_volume(VolumeAddRequest("data", size or "64MiB", Mode.ACTIVE_ACTIVE))
        self.wait_until_protected()


def _as_list(values: str | Path | Sequence[str | Path]) -> list[str]:
    return [str(values)] if isinstance(values, str | Path) else [str(each) for each in values]


def _parse_addresses(option: str, texts: Sequence[str], *, needs_both: bool) -> dict[str, Address]:
    """Return the address of each site that has one. It must survive a restart, so port 0 raises UserError."""
    addresses = [parse_address(text, option) for text in texts]
    has_wrong_count = len(addresses) > len(SITE_NAMES) or (needs_both and len(addresses) == 1)
    if has_wrong_count or any(each.port == 0 for each in addresses):
        raise UserError(
            f"{option} {texts[-1]}: two sites need one fixed port each",
            fix=f"omit {option}, or give it twice, with different ports",
        )
    return dict(zip(SITE_NAMES, addresses, strict=False))


def _is_connected(site: Site) -> bool:
    return site.array.peer is not None and site.array.peer.rpc is not None


def _is_linked(status: PairStatus) -> bool:
    return StatusFlag.LINK_UP in status.flags


def _has_lost_link(status: PairStatus) -> bool:
    """Return True if the pair has reacted to a link loss. A tiebreak is not awaited, because it may never end."""
    return not _is_linked(status) and (status.has_auto_failover or _is_suspended(status))


def _is_armed_alone(site: Site) -> bool:
    """Return True if ``site`` has taken over, and would grant the next RESERVE. Call it in the site's thread."""
    if not site.is_running:
        return False
    quorum = site.pairs[0].replica
    return quorum_state.can_arbitrate_alone(quorum) and quorum.record.committed.should_arm


def _is_mirrored(status: PairStatus) -> bool:
    return status.is_in_sync


def _is_suspended(status: PairStatus) -> bool:
    return status.replication_state not in (PairState.COPY, PairState.PAIR)


def _is_standalone(status: PairStatus) -> bool:
    return status.host_service is HostService.READ_WRITE and _is_suspended(status)


def _is_out_of_service(site: Site, status: PairStatus) -> bool:
    """Return True if the site has lost the tiebreak, or holds its commands for one that it cannot enter."""
    return status.host_service is HostService.NONE or (site.is_isolated and status.host_service is HostService.HELD)


def _is_protected(status: PairStatus) -> bool:
    return status.protection is Protection.PROTECTED


def _describe_site(site: Site) -> str:
    if not site.is_responsive:
        return "frozen" if site.is_frozen else "killed"
    return " and ".join(map(_describe_pair, site.list_statuses())) or "no pairs"


def _describe_pair(status: PairStatus) -> str:
    facts = [
        f"{status.role.name.replace('_', '-')} in {status.state.name}",
        f"link {'up' if _is_linked(status) else 'down'}",
        f"host I/O {status.host_service.name.lower().replace('_', '-')}",
    ]
    if status.has_auto_failover:
        facts.append(status.protection.describe(status.sites.peer))
    return f"pair {status.pair_name} ({', '.join(facts)})"
