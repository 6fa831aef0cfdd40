"""A stretched pair in one event loop, its witness, and hosts at both arrays. Time passes a hundred times faster."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace

from scripts.harness.waiting import wait_until
from storage_model.pair.tiebreak import is_p_vol_arbiter
from storage_model.standards.scsi_task import ScsiStatus
from target.failover.monitor import enable_failover
from target.link.heartbeat import Heartbeat
from target.scsi.unit.task import ScsiTask, TaskOutcome
from tests.support.group_in_memory import Group
from tests.support.pair_in_memory import End, Pair, Site, block

_FASTER = 100.0
"""Seconds of the arrays in one of ours."""


async def sleep(seconds: float) -> None:
    await asyncio.sleep(seconds / _FASTER)


class Registers:
    """A witness in memory; each array has its own path to it."""

    def __init__(self) -> None:
        self.names: dict[str, str] = {}
        self.numbers: Iterator[int] = iter(range(1, 1000))
        self.reached = {"30095": True, "30096": True}
        self.answers = {serial: asyncio.Event() for serial in self.reached}
        """Until it is set, what the witness answers this array is on its way."""
        for answers in self.answers.values():
            answers.set()

    def reach(self, *sites: Site) -> None:
        """These arrays do, and no others."""
        self.reached = {serial: serial in {site.serial for site in sites} for serial in self.reached}

    def seen_by(self, site: Site) -> "Sight":
        return Sight(self, site)


class Sight:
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
        self.both_alone = False
        """True where a test has an operator let both go on: then an epoch has two values."""
        for site in (self.a, self.b):
            site.identity = replace(site.identity, is_stretched=True)

    async def start(self) -> None:
        await self.start_one(self.a)
        await self.start_one(self.b)
        await self.connect()

    async def start_one(self, site: Site) -> None:
        """As an array does it: who would be asked is known before the half starts."""
        site.load(End(site))
        site.control.group.enable_auto_resync(sleep)
        beats = Heartbeat(asyncio.get_running_loop().time)
        beats.last_received = beats.next_sequence()  # both count alike, and nobody waits so long
        enable_failover(site.control.group, self.registers.seen_by(site), beats, sleep)
        await site.control.start()

    async def mirror(self) -> None:
        await super().mirror()
        await self.armed()

    def check_agreement(self) -> None:
        if not self.both_alone:
            super().check_agreement()

    async def lose_witness(self) -> None:
        """Both arrays do, and agree that the P-VOL's array would go on."""
        self.registers.reach()
        await self.without_witness()

    async def without_witness(self) -> None:
        """Until they agree on that."""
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
    """Two arrays that are connected; with ``mirror``, in PAIR, and the witness is their arbiter."""
    pair = Stretched(Registers(), quorum=quorum)
    await pair.start()
    if mirror:
        await pair.mirror()
    try:
        yield pair
    finally:
        await pair.stop()


async def execute(site: Site, cdb: str, data: bytes = b"") -> TaskOutcome:
    """As a host does it, which sends again what ends with BUSY."""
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


async def try_on(pair: Pair | Group, site: Site, lba: int, text: str) -> None:
    """As Linux does with a port whose access state changes."""
    while (outcome := await execute(site, f"2a00{lba:08x}00000100", block(text))).status is not ScsiStatus.GOOD:
        assert outcome.sense[2] & 0x0F == 2 and outcome.sense[12:14] == b"\x04\x0a"
        await pair.quiet()
