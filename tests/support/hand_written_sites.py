"""Two arrays with hand-written pairs in child processes, connected through a link proxy that a test can cut."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Self

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pair_client import report_pair_status, send_pair_control
from storage_model.nexus import ITNexus
from storage_model.pair.states import FenceLevel, PairState
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut, encode_claim
from storage_model.protocol.pair_status import PairStatus
from target.emulator.faults.proxy import CutMode, LinkProxy
from target.testing.harness.arrays import NamedTarget
from target.testing.harness.processes import free_port
from target.testing.harness.waiting import wait_until
from tests.support.config_sections import PairSpec, section
from tests.support.management import reattach
from tests.support.operated_array import OPERATOR, OperatedArray

SERIALS = {"a": "30095", "b": "30096"}
"""Array serial numbers by site. The array with the lower one, A, opens the replication link."""
STATUS_SECONDS = 10.0


class ArrayUnderTest(OperatedArray):
    """The array at site ``"a"`` or ``"b"``. The constructor writes its configuration file, ``config``.

    A pair's index in ``pairs`` is its LUN. ``listen`` and ``peer`` are the ``host:port`` addresses of the replication
    link, and ``witness`` is a URL. The portal defaults to a free loopback port in the default portal group; ``tag``
    puts it in another group. Ports and the state directory, ``state``, stay the same across restarts.
    """

    has_operator = True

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

    async def connect(self, initiator_name: str, isid: bytes = bytes.fromhex("00023d000001")) -> IscsiSession:
        return await super().connect(initiator_name, isid)

    def file(self, lun_name: str) -> bytes:
        return (self.state / f"{lun_name}.vol").read_bytes()

    async def reattach(self, host: str = OPERATOR) -> None:
        """Admit ``host``, by default that of this array's own session, to the disks with new WWIDs."""
        await reattach(self.state, host)

    async def status(self, lun: int) -> PairStatus:
        """Return the status of the pair at ``lun``. Raises SessionError."""
        if self.has_operator:
            assert self.session is not None
            return await report_pair_status(self.session, lun, 5.0)

        session = await self.connect(OPERATOR)
        try:
            return await report_pair_status(session, lun, STATUS_SECONDS)
        finally:
            session.close()

    async def until_linked(self, lun: int = 0) -> None:
        """Wait until :meth:`is_linked` is true. Raises WaitTimeout."""
        await wait_until(partial(self.is_linked, lun), what=f"{self.name}: link up", retry_on=(SessionError,))

    async def control(
        self,
        lun: int,
        action: PairOut,
        options: PairOption = PairOption.NONE,
        *,
        epoch: int = 0,
        claim: ITNexus | None = None,
        fence: FenceLevel | None = None,
    ) -> None:
        """Send a pair control command. Raises PairRefused if the array rejects it."""
        assert self.session is not None
        parameter_list = b"" if claim is None else encode_claim(claim)
        command = PairControlOut(action, options, fence, epoch, len(parameter_list))
        await send_pair_control(self.session, lun, command, parameter_list, 10.0)


class HandWrittenSites:
    """The arrays ``a`` and ``b`` on loopback. ``async with`` runs them.

    The replication link passes through ``cable``, a proxy in this process that can cut or delay it. ``witnesses`` has
    the witness URL for each array. Unless ``has_operator``, no session stays open, which the arrays would list.
    """

    def __init__(
        self,
        directory: Path,
        pairs: Sequence[PairSpec],
        witnesses: tuple[str, str] = ("", ""),
        *,
        has_operator: bool = True,
    ) -> None:
        port_a = free_port()
        port_b = free_port()
        self.directory = directory
        self.pairs = pairs
        self.cable = LinkProxy(("127.0.0.1", port_b))
        self._cable_port = free_port()

        to_b = f"127.0.0.1:{self._cable_port}"
        to_a = "127.0.0.1:1"  # unused, because A opens the link
        self.a = self._make_array("a", f"127.0.0.1:{port_a}", to_b, witnesses[0])
        self.b = self._make_array("b", f"127.0.0.1:{port_b}", to_a, witnesses[1])
        for array in (self.a, self.b):
            array.has_operator = has_operator

    def _make_array(self, site: str, listen: str, peer: str, witness: str) -> ArrayUnderTest:
        return ArrayUnderTest(site, self.directory, self.pairs, listen, peer, witness)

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

    def name_sites(self) -> None:
        """Call site A berlin and site B paris, from the next start or reload on."""
        for array, site, peer in ((self.a, "berlin", "paris"), (self.b, "paris", "berlin")):
            text = array.config.read_text().replace("[array]\n", f'[array]\nsite = "{site}"\n')
            array.config.write_text(text.replace("[remote_copy]\n", f'[remote_copy]\npeer_site = "{peer}"\n'))

    async def cut(self) -> None:
        """Cut the link and wait until both arrays report it down."""
        self.cable.cut(CutMode.RESET)

        async def down() -> bool:
            return not (await self.a.is_linked() or await self.b.is_linked())

        await wait_until(down, what="link down at both arrays")

    async def restore_link(self) -> None:
        self.cable.restore()
        await self.linked()

    async def create(self, lun: int = 0) -> None:
        """Create the pair with its P-VOL at site A and wait for PAIR."""
        await self.a.control(lun, PairOut.CREATE)
        await self.mirroring(lun)

    async def mirroring(self, lun: int = 0) -> None:
        """Wait until both arrays report PAIR."""
        await self.a.until(lun, PairState.PAIR)
        await self.b.until(lun, PairState.PAIR)

    def equal(self, lun: int = 0) -> bool:
        name = self.pairs[lun].name
        return self.a.file(name) == self.b.file(name)
