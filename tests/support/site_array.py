"""Two arrays with pairs between them, and a replication link that can be cut."""

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Generic, Self, TypeVar

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.pair_client import report_pair_status
from scripts.harness.configuration import PairSpec, section
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from target.emulator.faults.proxy import LinkProxy
from target.testing.harness.arrays import ArrayProgram, NamedTarget
from target.testing.harness.processes import ROOT, free_port
from target.testing.harness.waiting import wait_until

SERIALS = {"a": "30095", "b": "30096"}
"""Array serial numbers by site. The array with the lower one, A, opens the replication link."""
OPERATOR = "iqn.2026-11.org.pairvol:operator"
STATUS_SECONDS = 10.0


class SiteArray(ArrayProgram):
    """The array at site ``"a"`` or ``"b"``. The constructor writes its configuration file, ``config``.

    A pair's index in ``pairs`` is its LUN. ``listen`` and ``peer`` are the ``host:port`` addresses of the replication
    link, and ``witness`` is a URL. The portal defaults to a free loopback port in the default portal group; ``tag``
    puts it in another group. ``link_keys`` are further keys of ``[remote_copy]``. Ports and the state directory,
    ``state``, stay the same across restarts.
    """

    def __init__(
        self,
        site: str,
        directory: Path,
        pairs: Sequence[PairSpec],
        listen: str,
        peer: str,
        witness: str = "",
        *,
        portal: NamedTarget | None = None,
        tag: int | None = None,
        link_keys: Mapping[str, object] | None = None,
        wrapper: Sequence[str] = (),
    ) -> None:
        self.config = directory / f"site-{site}.toml"
        super().__init__(directory, "--config", str(self.config), name=f"array-{site}", wrapper=wrapper)
        self.site = site
        self.state = directory / f"state-{site}"
        self._portal = portal or NamedTarget(("127.0.0.1", free_port()), f"iqn.2026-11.org.pairvol:{site}")
        portals = [f"{self.address[0]}:{self.port}"]
        peer_serial = SERIALS["b" if site == "a" else "a"]
        sections = [
            section(
                "[array]", iqn=self.iqn, serial=SERIALS[site], state_dir=self.state, portals=[] if tag else portals
            ),
            section("[[portal_groups]]", tag=tag, portals=portals) if tag else "",
            section("[remote_copy]", listen=listen, peer=peer, peer_serial=peer_serial, **link_keys or {}),
            section("[witness]", endpoints=[witness]) if witness else "",
            *(pair.sections(site, lun) for lun, pair in enumerate(pairs)),
        ]
        directory.mkdir(parents=True, exist_ok=True)
        self.config.write_text("".join(sections))

    @property
    def portal(self) -> NamedTarget:
        return self._portal

    async def status(self, lun: int) -> PairStatus:
        """Return the status of the pair at ``lun``, using a temporary session. Raises SessionError."""
        session = await self.connect(OPERATOR)
        try:
            return await report_pair_status(session, lun, STATUS_SECONDS)
        finally:
            session.close()

    async def is_linked(self, lun: int = 0) -> bool:
        """Return True if the pair at ``lun`` reports that the replication link is up."""
        return StatusFlag.LINK_UP in (await self.status(lun)).flags

    async def until_linked(self, lun: int = 0) -> None:
        """Wait until :meth:`is_linked` is true. Raises WaitTimeout."""
        await wait_until(partial(self.is_linked, lun), what=f"{self.name}: link up", retry_on=(SessionError,))


SiteT = TypeVar("SiteT", bound=SiteArray)


class TwoSites(Generic[SiteT]):
    """Arrays ``a`` and ``b`` of class ``array_type`` on loopback, running the code of checkout ``root``.

    The replication link passes through ``cable``, a proxy in this process that can cut or delay it. With
    ``has_cable=False`` the arrays connect directly, so that the proxy does not affect measurements.
    ``witnesses`` has the witness URL for each array.
    """

    def __init__(
        self,
        array_type: type[SiteT],
        directory: Path,
        pairs: Sequence[PairSpec],
        root: Path = ROOT,
        witnesses: tuple[str, str] = ("", ""),
        *,
        has_cable: bool = True,
    ) -> None:
        port_a = free_port()
        port_b = free_port()
        self.pairs = pairs
        self.cable = LinkProxy(("127.0.0.1", port_b))
        self._cable_port = free_port() if has_cable else None
        to_b = f"127.0.0.1:{self._cable_port or port_b}"
        self.a = array_type("a", directory, pairs, f"127.0.0.1:{port_a}", to_b, witnesses[0])
        self.b = array_type("b", directory, pairs, f"127.0.0.1:{port_b}", "127.0.0.1:1", witnesses[1])  # never dials
        self.a.root = self.b.root = root

    async def __aenter__(self) -> Self:
        try:
            return await self.start()
        except BaseException:
            await self.stop()
            raise

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def start(self) -> Self:
        """Start both arrays and wait for the link. Call :meth:`stop` even if this raises."""
        if self._cable_port is not None:
            await self.cable.listen(self._cable_port)
        await self.b.start()
        await self.a.start()
        await self.linked()
        return self

    async def linked(self) -> None:
        """Wait until every pair reports the link as up at both arrays. Raises WaitTimeout."""
        for lun, pair in enumerate(self.pairs):
            for array in (self.a, self.b) if pair.is_paired else ():
                await array.until_linked(lun)

    async def stop(self) -> None:
        """Shut down both arrays and close the cable."""
        await self.a.stop()
        await self.b.stop()
        await self.cable.close()
