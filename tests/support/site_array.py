"""One of two arrays with pairs between them, on a hand-written configuration file."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.pair_client import report_pair_status
from scripts.harness.configuration import PairSpec, section
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from target.testing.harness.arrays import ArrayProgram, NamedTarget
from target.testing.harness.processes import free_port
from target.testing.harness.waiting import wait_until

SERIALS = {"a": "30095", "b": "30096"}
"""Array serial numbers by site. The array with the lower one, A, opens the replication link."""
OPERATOR = "iqn.2026-11.org.pairvol:operator"
STATUS_SECONDS = 10.0


class SiteArray(ArrayProgram):
    """The array at site ``"a"`` or ``"b"``. The constructor writes its configuration file, ``config``.

    A pair's index in ``pairs`` is its LUN. ``listen`` and ``peer`` are the ``host:port`` addresses of the replication
    link, and ``witness`` is a URL. The portal defaults to a free loopback port in the default portal group; ``tag``
    puts it in another group. Ports and the state directory, ``state``, stay the same across restarts.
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
            section("[remote_copy]", listen=listen, peer=peer, peer_serial=peer_serial),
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
