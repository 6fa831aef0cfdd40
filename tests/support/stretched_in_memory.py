"""A stretched pair with its witness and hosts in one event loop. The arrays' sleeps are 100 times shorter."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace

from scripts.harness.waiting import wait_until
from storage_model.pair.tiebreak import is_p_vol_arbiter
from storage_model.standards.scsi_task import ScsiStatus
from target.replication.failover.monitor import enable_failover
from target.replication.failover.tiebreak import PartitionClaims
from target.replication.link.heartbeat import Heartbeat
from target.scsi.unit.task import ScsiTask, TaskOutcome
from tests.support.group_in_memory import Group
from tests.support.pair_in_memory import End, Pair, Site, block

_FASTER = 100.0
"""Simulated seconds per real second."""


async def sleep(seconds: float) -> None:
    await asyncio.sleep(seconds / _FASTER)


class Registers:
    """An in-memory witness whose reachability is set per array."""

    def __init__(self) -> None:
        self.names: dict[str, str] = {}
        self.numbers: Iterator[int] = iter(range(1, 1000))
        self.reached = {"30095": True, "30096": True}
        self.answers = {serial: asyncio.Event() for serial in self.reached}
        """By array serial: replies to ``set_if_absent`` are delayed while the event is clear."""
        for answers in self.answers.values():
            answers.set()

    def reach(self, *sites: Site) -> None:
        """Make the witness reachable from ``sites`` only."""
        self.reached = {serial: serial in {site.serial for site in sites} for serial in self.reached}

    def seen_by(self, site: Site) -> "WitnessClient":
        return WitnessClient(self, site)


class WitnessClient:
    """One array's client of the in-memory witness."""

    def __init__(self, registers: Registers, site: Site) -> None:
        self._registers, self._site = registers, site

    @property
    def is_usable(self) -> bool:
        return self._registers.reached[self._site.serial]

    @property
    def is_usable_by_peer(self) -> bool:
        return self._registers.reached[self._site.peer_serial]

    def new_register(self) -> str:
        return f"register-{next(self._registers.numbers)}"

    async def read(self, register: str) -> str | None:
        await asyncio.sleep(0)
        return self._registers.names.get(register, "") if self.is_usable else None

    async def set_if_absent(self, register: str, value: str) -> str | None:
        await asyncio.sleep(0)
        name = self._registers.names.setdefault(register, value) if self.is_usable else None
        await self._registers.answers[self._site.serial].wait()
        return name


class Stretched(Pair):
    def __init__(self, registers: Registers, *, quorum: bool = False) -> None:
        super().__init__(quorum=quorum)
        self.registers = registers
        self.claims: dict[str, PartitionClaims] = {}
        """By array serial: the claims that this pair shares with others."""
        self.both_alone = False
        """Whether the test forces a split brain, in which an epoch may have two committed values."""
        for site in (self.a, self.b):
            site.identity = replace(site.identity, is_stretched=True)

    async def start(self) -> None:
        await self.start_one(self.a)
        await self.start_one(self.b)
        await self.connect()

    async def start_one(self, site: Site) -> None:
        """Start one site. As in a real array, failover is enabled before the replica starts."""
        site.load(End(site))
        site.control.group.enable_auto_resync(sleep)
        heartbeat = Heartbeat(asyncio.get_running_loop().time)
        heartbeat.last_received = heartbeat.next_sequence()  # same number at both arrays; stays fresh
        witness, claims = self.registers.seen_by(site), self.claims.get(site.serial)
        enable_failover(site.control.group, witness, heartbeat, sleep, lambda: self.can_save(site), claims=claims)
        await site.control.start()

    def can_save(self, site: Site) -> bool:
        """Return whether ``site`` may win a tiebreak. A subclass that runs ``SelfFencing`` overrides this."""
        return True

    async def mirror(self) -> None:
        await super().mirror()
        await self.armed()

    def check_agreement(self) -> None:
        if not self.both_alone:
            super().check_agreement()

    async def lose_witness(self) -> None:
        """Disconnect the witness from both arrays, and wait until the P-VOL's array is the arbiter."""
        self.registers.reach()
        await self.without_witness()

    async def without_witness(self) -> None:
        """Wait until both arrays have committed the P-VOL's array as the arbiter."""
        await wait_until(
            lambda: all(is_p_vol_arbiter(site.replica.record.committed.arbiter) for site in (self.a, self.b)),
            what="the P-VOL's array as its own arbiter",
        )

    async def armed(self) -> None:
        await wait_until(
            lambda: all(
                site.replica.is_failover_ready
                and site.replica.is_connected
                and not is_p_vol_arbiter(site.replica.record.committed.arbiter)
                for site in (self.a, self.b)
            ),
            what="the witness as their arbiter",
        )


@asynccontextmanager
async def stretched_pair(*, mirror: bool = True, quorum: bool = False) -> AsyncIterator[Stretched]:
    """Yield two connected arrays; with ``mirror``, in PAIR and with the witness as the arbiter."""
    pair = Stretched(Registers(), quorum=quorum)
    await pair.start()
    if mirror:
        await pair.mirror()
    try:
        yield pair
    finally:
        await pair.stop()


async def execute(site: Site, cdb: str, data: bytes = b"") -> TaskOutcome:
    """Execute a CDB given in hex, retrying on BUSY and unit attentions as a host does."""
    while True:
        task = ScsiTask(site.nexus(), 0, 1, bytes.fromhex(cdb), data, 1 << 20)
        outcome = await asyncio.wait_for(site.server.execute(task), 10)
        attention = outcome.status is ScsiStatus.CHECK_CONDITION and outcome.sense[2] & 0x0F == 6
        if outcome.status is not ScsiStatus.BUSY and not attention:
            return outcome


async def write(site: Site, lba: int, text: str) -> bool:
    return (await execute(site, f"2a00{lba:08x}00000100", block(text))).status is ScsiStatus.GOOD


async def read(site: Site, lba: int) -> str | None:
    outcome = await execute(site, f"2800{lba:08x}00000100")
    return bytes(outcome.data_in).rstrip(b"\0").decode() if outcome.status is ScsiStatus.GOOD else None


async def reserve(site: Site) -> bool:
    """Send RESERVE(6) from the site's host, which logs in first if necessary. Return True for GOOD."""
    if not site.server.is_logged_in(site.nexus()):
        site.server.nexus_established(site.nexus())
    return (await execute(site, "160000000000")).status is ScsiStatus.GOOD


async def release(site: Site) -> None:
    assert (await execute(site, "170000000000")).status is ScsiStatus.GOOD


async def try_on(pair: Pair | Group, site: Site, lba: int, text: str) -> None:
    """Write one block, retrying on NOT READY, ALUA transition (2/04/0A) as Linux does."""
    while (outcome := await execute(site, f"2a00{lba:08x}00000100", block(text))).status is not ScsiStatus.GOOD:
        assert outcome.sense[2] & 0x0F == 2 and outcome.sense[12:14] == b"\x04\x0a"
        await pair.quiet()
