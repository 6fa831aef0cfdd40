"""Two arrays with hand-written pairs in child processes, connected through a link proxy that a test can cut."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Self

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pair_client import report_pair_status, send_pair_control
from storage_model.nexus import ITNexus
from storage_model.pair.protection import Protection
from storage_model.pair.states import FenceLevel, PairState
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut, encode_claim
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from target.emulator.faults.proxy import CutMode, LinkProxy
from target.testing.harness.arrays import ArrayProgram, NamedTarget
from target.testing.harness.processes import free_port
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import read_cdb, write_cdb
from tests.support.config_sections import PairSpec, section
from tests.support.management import manage, reattach

BLOCK = 512
SERIALS = {"a": "30095", "b": "30096"}
"""Array serial numbers by site. The array with the lower one, A, opens the replication link."""
OPERATOR = "iqn.2026-11.org.pairvol:operator"
STATUS_SECONDS = 10.0


class ArrayUnderTest(ArrayProgram):
    """The array at site ``"a"`` or ``"b"``. The constructor writes its configuration file, ``config``.

    A pair's index in ``pairs`` is its LUN. ``listen`` and ``peer`` are the ``host:port`` addresses of the replication
    link, and ``witness`` is a URL. The portal defaults to a free loopback port in the default portal group; ``tag``
    puts it in another group. Ports and the state directory, ``state``, stay the same across restarts.
    If ``has_operator``, each start opens ``session``, which carries the SCSI and pair commands.
    """

    has_operator = True
    session: IscsiSession | None = None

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

    async def start(self) -> Self:
        await super().start()
        if self.has_operator:
            self.session = await self.connect(OPERATOR)
        return self

    async def connect(self, initiator_name: str, isid: bytes = bytes.fromhex("00023d000001")) -> IscsiSession:
        return await super().connect(initiator_name, isid)

    async def kill(self) -> None:
        await super().kill()
        if self.session is not None:
            self.session.close()
            self.session = None

    async def stop(self) -> None:
        if self.session is not None:
            self.session.close()
        await super().stop()

    def file(self, lun_name: str) -> bytes:
        return (self.state / f"{lun_name}.vol").read_bytes()

    # ------------------------------------------------------------------------------------------------------- commands

    async def execute(self, lun: int, cdb: bytes, data_out: bytes = b"", data_in_length: int = 0) -> ScsiOutcome:
        assert self.session is not None
        outcome = await self.session.execute(lun, cdb, data_out, data_in_length)
        while outcome.status == 2 and outcome.sense[2] & 0xF == 6:  # unit attentions: power on, reset, access state
            outcome = await self.session.execute(lun, cdb, data_out, data_in_length)
        return outcome

    async def reattach(self, host: str = OPERATOR) -> None:
        """Admit ``host``, by default that of this array's own session, to the disks with new WWIDs."""
        await reattach(self.state, host)

    async def write(self, lun: int, lba: int, data: bytes) -> ScsiOutcome:
        blocks = len(data) // BLOCK
        return await self.execute(lun, write_cdb(lba, blocks), data)

    async def read(self, lun: int, lba: int, blocks: int = 1) -> ScsiOutcome:
        return await self.execute(lun, read_cdb(lba, blocks), b"", blocks * BLOCK)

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

    async def is_linked(self, lun: int = 0) -> bool:
        """Return True if the pair at ``lun`` reports that the replication link is up."""
        return StatusFlag.LINK_UP in (await self.status(lun)).flags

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

    async def until(self, lun: int, state: PairState, within: float = 15.0) -> PairStatus:
        async def reached() -> PairStatus | None:
            status = await self.status(lun)
            return status if status.state is state else None

        status = await wait_until(reached, within=within, what=f"array {self.site} lun {lun} in {state.name}")
        assert status is not None
        return status


async def until_protected(lun: int, *arrays: ArrayUnderTest) -> None:
    async def is_protected() -> bool:
        return all([(await array.status(lun)).protection is Protection.PROTECTED for array in arrays])

    await wait_until(is_protected, within=60, what=f"the protection of LUN {lun}")


def sense_of(outcome: ScsiOutcome) -> tuple[int, int]:
    """Return the sense key and ASC/ASCQ of fixed-format sense data."""
    assert outcome.status == 2, f"status {outcome.status:02X}h, not CHECK CONDITION"
    return outcome.sense[2] & 0xF, int.from_bytes(outcome.sense[12:14], "big")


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


class PairOfManagedVolumes(HandWrittenSites):
    """Two hand-written arrays whose pairs come from ``volume add``, so that commands can change them.

    After the start, the pairs are in PAIR, with their P-VOLs at site A. A backend can only name a ``file``.
    """

    def __init__(self, directory: Path, *pairs: PairSpec, witnesses: tuple[str, str] = ("", "")) -> None:
        super().__init__(directory, (), witnesses=witnesses)
        self._wanted = pairs

    async def start(self) -> Self:
        await super().start()
        await wait_until(lambda: "is up" in self.a.log and "is up" in self.b.log, what="the link")
        for pair in self._wanted:
            await self.add(pair)
        return self

    async def add(self, pair: PairSpec) -> None:
        """Add a pair at the next LUN, and wait for PAIR."""
        lun = len(self.pairs)
        for array in (self.a, self.b):
            file = array.state / str((pair.backends or {}).get(array.site, {}).get("file", pair.file_name))
            await manage(
                array.state, "volume add", name=pair.name, size=pair.size, lun=lun, file=str(file), mode="local"
            )
        mode = {"mode": "active/active"} if pair.active_active else {"mode": "active/passive", "fence": pair.fence}
        await manage(self.a.state, "volume add", name=pair.name, group=pair.group or None, **mode)
        self.pairs = (*self.pairs, pair)
        await self.mirroring(lun)
