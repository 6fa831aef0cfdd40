"""Seeded random races: hosts claim, release and write at both arrays during link loss and crashes.

Checked throughout: one value per epoch (I1), GOOD only for a committed claim (I2), and no GOOD for a second host while
the first can rely on its ownership (I3). Checked after recovery: both arrays agree, and every acknowledged write is
readable at the P-VOL and stored on both disks (I4). Repeat a failing seed with ``-k "[SEED]"``.
"""

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Coroutine

import pytest

from storage_model.errors import CheckCondition
from storage_model.pair.record import PairRefused
from storage_model.pair.states import FenceLevel, PairRole, PairState, PairVerb
from storage_model.volume import VolumeError
from tests.support.two_sites.array import Site
from tests.support.two_sites.pairs import Pair

pytestmark = pytest.mark.sample("one case")

STEPS = 30
LBAS = (0, 1, 200, 900)


class Race:
    """The scenario of one seed."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.pair = Pair(self.random.choice([FenceLevel.NEVER, FenceLevel.DATA]))
        self.history: list[str] = []
        # Hosts whose last claim got GOOD. The value is True if the pair may have been armed since.
        self.believers: dict[tuple[str, str], bool] = {}
        self.possible: dict[int, set[str]] = {lba: {""} for lba in LBAS}
        self.tasks: set[asyncio.Task[None]] = set()
        self.in_flight: set[str] = set()
        self.split_in_doubt = False
        self.number = 0

    async def run(self) -> None:
        pair = self.pair
        await pair.start()
        await pair.arm()
        actions: list[tuple[int, Callable[[], Awaitable[None]]]] = [
            (8, self.claim),
            (8, self.write),
            (3, self.release),
            (3, self.split),
            (3, self.cut_link),
            (4, self.reconnect),
            (1, self.crash),
            (1, self.recover),
            (2, self.time_out),
        ]
        weights = [weight for weight, _ in actions]
        for _ in range(STEPS):
            (action,) = self.random.choices([action for _, action in actions], weights)
            await action()
            for _ in range(self.random.choice([0, 1, 2, 5, 20, 100])):
                await asyncio.sleep(0)
            pair.check_agreement()
        await self.end()

    def site(self) -> Site:
        return self.random.choice([self.pair.a, self.pair.b])

    def spawn(self, operation: Coroutine[None, None, None], name: str | None = None) -> None:
        """Run a host operation concurrently with the others."""
        self.tasks.add(asyncio.create_task(operation, name=name))

    # Host actions

    async def claim(self) -> None:
        site = self.site()
        host = self.random.choice(["one", "two"])
        if not self.busy(site, host):
            self.spawn(self.claims(site, host), f"{site.name} {host}")

    def busy(self, site: Site, host: str) -> bool:
        """Return whether the host has a RESERVE or RELEASE in flight. A host sends only one at a time."""
        return any(task.get_name() == f"{site.name} {host}" and not task.done() for task in self.tasks)

    async def claims(self, site: Site, host: str) -> None:
        """Claim like the shim: status, verb with the epoch that was read, and WITHDRAW of a claim that lost."""
        me = (site.name, host)
        control = site.control
        try:
            await site.claim(host, epoch=control.status().epoch)
        except (PairRefused, VolumeError) as error:
            self.history.append(f"{me} lost: {error}")
            self.believers.pop(me, None)
            await control.withdraw(site.nexus(host))
            return
        if control is not site.control:
            return  # the array crashed, so the host gets no response
        self.history.append(f"{me} GOOD, epoch {site.replica.record.committed.epoch}")
        committed = site.replica.record.committed
        assert committed.is_owned_by(site.serial, site.nexus(host)), f"I2: GOOD, but {committed}: {self.history}"
        for other, doubts in self.believers.items():
            assert other == me or doubts, f"I3: {me} and {other} both believe: {self.history}"
        self.believers = {me: self.split_in_doubt}

    async def release(self) -> None:
        site = self.site()
        host = self.random.choice(["one", "two"])
        if self.busy(site, host):
            return
        self.history.append(f"{site.name} {host} releases")
        self.believers.pop((site.name, host), None)
        self.spawn(site.control.on_release(site.nexus(host)), f"{site.name} {host}")

    async def write(self) -> None:
        site = self.site()
        lba = self.random.choice(LBAS)
        self.number += 1
        text = f"{self.number} by {site.name}"
        earlier = self.possible[lba] - self.in_flight  # either of two overlapping writes may be applied last
        self.possible[lba] = {*self.possible[lba], text}
        self.in_flight.add(text)
        host = self.random.choice(["one", "two"])
        self.spawn(self.writes(site, lba, text, host, earlier))
        if self.random.random() < 0.7:
            await asyncio.wait(self.tasks, timeout=0.2)

    async def writes(self, site: Site, lba: int, text: str, host: str, earlier: set[str]) -> None:
        control = site.control
        try:
            good = await site.write(lba, text, host)
        except CheckCondition, VolumeError:
            return  # a failed write may be applied, now or by a later copy
        finally:
            self.in_flight.discard(text)
        if not good:
            self.possible[lba].discard(text)
        elif control is site.control:
            self.history.append(f"write {text!r} acknowledged")
            self.possible[lba] -= earlier

    # Operator actions and faults

    async def split(self) -> None:
        self.history.append("split")
        self.believers = dict.fromkeys(self.believers, True)
        self.spawn(self.splits(self.site()))

    async def splits(self, site: Site) -> None:
        self.split_in_doubt = True
        try:
            await site.do(PairVerb.SPLIT)
        except PairRefused, VolumeError:
            pass
        else:
            self.split_in_doubt = False
        self.believers = dict.fromkeys(self.believers, True)

    async def cut_link(self) -> None:
        self.history.append("cut")
        count = iter(range(self.random.randrange(6)))
        self.pair.wire.cut_at(lambda frame: next(count, None) is None, delivered=self.random.random() < 0.5)

    async def reconnect(self) -> None:
        self.history.append("reconnect")
        await self.pair.wire.connect()

    async def time_out(self) -> None:
        site = self.site()
        site.times_out.set()
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        site.times_out.clear()

    async def crash(self) -> None:
        site = self.site()
        self.history.append(f"crash of {site.name}")
        for task in self.tasks:
            task.cancel()  # for simplicity, end the sessions at both arrays
        await asyncio.gather(*self.tasks, return_exceptions=True)
        self.tasks.clear()
        await site.crash()
        await site.start()

    async def recover(self) -> None:
        await self.pair.connect()
        if self.pair.p_vol.replica.state is PairState.PSUE:
            self.history.append("recover")
            with contextlib.suppress(PairRefused, AssertionError):
                await asyncio.wait_for(self.pair.recover(), 5)

    # Final checks after recovery

    async def end(self) -> None:
        pair = self.pair
        await self.reconnect()
        await pair.quiet()
        for site in (pair.a, pair.b):
            site.times_out.set()
        await pair.quiet()
        for task in self.tasks:
            assert task.done()
            await task
        for site in (pair.a, pair.b):
            site.times_out.clear()
        await pair.quiet()
        a = pair.a.replica
        b = pair.b.replica
        assert a.record.committed == b.record.committed, self.history
        assert not a.is_in_doubt and not b.is_in_doubt, self.history
        if a.state is PairState.PSUE or b.state is PairState.PSUE:
            await pair.recover()
        if a.state is PairState.PSUS:
            await pair.p_vol.do(PairVerb.RESYNC)
        await pair.until(PairState.PSUS if pair.p_vol.replica.record.committed.should_arm else PairState.PAIR)
        assert {a.role, b.role} == {PairRole.P_VOL, PairRole.S_VOL}
        for lba in LBAS:
            value = await pair.p_vol.read(lba)
            assert value in self.possible[lba], f"I4: {value!r}, not one of {self.possible[lba]}: {self.history}"
            assert pair.a.stored(lba) == pair.b.stored(lba) == value
        await pair.stop()


@pytest.mark.parametrize("seed", range(60))
async def test_random_race_keeps_invariants(seed: int) -> None:
    await asyncio.wait_for(Race(seed).run(), 60)
