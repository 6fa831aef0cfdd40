"""Two arrays with a consistency group in one event loop: ``pair_in_memory`` for several pairs."""

import asyncio
from collections.abc import Iterator, Mapping
from typing import Any

from storage_model.pair.record import PairRecord
from storage_model.pair.request import PairRequest
from storage_model.pair.states import FenceLevel, PairRole, PairState, PairVerb, Refusal
from storage_model.protocol.hello_frames import AdvertisedPair
from storage_model.protocol.link_frames import Frame, FrameType
from target.replication.control.group import PairGroup
from tests.support.pair_in_memory import Condition, End, Site, Station, Wire, refusal

GROUP = "db"


class GroupSite(Station):
    """An array with one replica per pair in ``members``. A group transaction takes as long as saving one record."""

    def __init__(self, name: str, pairs: Mapping[str, bool], fence: FenceLevel) -> None:
        super().__init__(name)
        self.members = {
            pair: Site(name, fence, quorum, pair=pair, group=GROUP, ldev=2 * number + 20)
            for number, (pair, quorum) in enumerate(pairs.items())
        }
        self.running = asyncio.Event()
        """Group transactions stall while this event is clear."""
        self.running.set()
        self.fails: Exception | None = None
        self.transactions: list[dict[str, PairRecord]] = []
        self._start = 0
        self.group: PairGroup

    async def start(self) -> None:
        self.end = End(self)
        self._start += 1
        self.group = PairGroup(GROUP, _Transactions(self, self._start), self.wait)
        for member in self.members.values():
            member.impatient = self.impatient
            member.wire = self.wire
            member.load(self.end, self.group)
        self.prepare()
        for member in self.members.values():
            await member.control.start()

    def prepare(self) -> None:
        """Run subclass setup after all replicas are loaded and before any is started."""

    def alive(self, start: int) -> bool:
        return start == self._start

    async def crash(self) -> None:
        """Simulate a process crash: discard pending saves, cut the link and stop all tasks."""
        self._start += 1
        for member in self.members.values():
            member.forget()
        self.wire.cut()
        await self.end_tasks()
        await self.wire.drop_handlers(self)

    # Link callbacks

    def offers(self) -> dict[str, AdvertisedPair]:
        return {pair: member.offer for pair, member in self.members.items()}

    def link_opened(self, offers: dict[str, AdvertisedPair]) -> None:
        self.group.on_link_up(offers)

    async def link_lost(self) -> None:
        await asyncio.gather(*(member.link_lost() for member in self.members.values()))

    def serves(self, ldev: int) -> bool:
        return any(member.ldev == ldev for member in self.members.values())

    async def receive(self, frame: Frame) -> None:
        (member,) = (member for member in self.members.values() if member.ldev == frame.pair)
        await member.receive(frame)

    async def end_tasks(self) -> None:
        await self.group.stop()
        for member in self.members.values():
            await member.end_tasks()

    # Host operations

    async def do(self, verb: PairVerb, pair: str = "", **fields: Any) -> int:
        """Send a request for the whole group through ``pair`` (default: the first pair)."""
        control = (self.members[pair] if pair else next(iter(self.members.values()))).control
        return await control.request(PairRequest(verb, self.serial, group=True, **fields))

    @property
    def states(self) -> set[tuple[PairRole, PairState]]:
        return {(member.replica.role, member.replica.state) for member in self.members.values()}

    @property
    def epochs(self) -> dict[str, int]:
        return {pair: member.replica.record.committed.epoch for pair, member in self.members.items()}

    @property
    def in_doubt(self) -> bool:
        return any(member.replica.is_in_doubt for member in self.members.values())


class _Transactions:
    """The store for the records of all pairs, valid until the array process crashes."""

    def __init__(self, site: GroupSite, start: int) -> None:
        self._site = site
        self._start = start

    async def save_pairs(self, records: Mapping[str, PairRecord]) -> None:
        site = self._site
        await asyncio.sleep(0)
        await site.running.wait()
        if not site.alive(self._start):
            await asyncio.get_running_loop().create_future()  # block forever: the process has crashed
        if site.fails is not None:
            raise site.fails
        site.transactions.append(dict(records))
        for pair, record in records.items():
            site.members[pair].disk.put(record)
        await asyncio.sleep(0)


class Group:
    """Two arrays and their link, with operations on the group as a whole."""

    kind_of_site: type[GroupSite] = GroupSite

    def __init__(self, pairs: Mapping[str, bool] | None = None, fence: FenceLevel = FenceLevel.NEVER) -> None:
        pairs = pairs or {"data": False, "index": False, "log": False}
        self.a = self.kind_of_site("a", pairs, fence)
        self.b = self.kind_of_site("b", pairs, fence)
        self.wire = Wire(self.a, self.b)

    async def start(self) -> None:
        await self.a.start()
        await self.b.start()
        await self.connect()

    async def crash_amid(self, site: GroupSite, verb: PairVerb, turns: int) -> Refusal | BaseException | None:
        """Request ``verb`` at B, crash ``site`` after ``turns`` loop iterations, and return the request's outcome."""
        request = asyncio.create_task(refusal(self.b.do(verb)))
        for _ in range(turns):
            await asyncio.sleep(0)
        await site.crash()
        self.a.impatient.set()
        self.b.impatient.set()
        (end,) = await asyncio.gather(request, return_exceptions=True)  # cancelled if B crashed
        return end

    async def connect(self) -> None:
        await self.wire.connect()
        await self.quiet()

    async def quiet(self) -> None:
        for _ in range(800):
            await asyncio.sleep(0)

    async def mirror(self) -> None:
        """Create all pairs with the P-VOLs at A, and wait for PAIR."""
        for member in self.a.members.values():
            await member.do(PairVerb.CREATE)
        await self.until(PairState.PAIR)

    async def suspend(self) -> None:
        await self.mirror()
        await self.a.do(PairVerb.SPLIT)
        await self.until(PairState.PSUS)

    async def until(self, state: PairState) -> None:
        await self.quiet()
        assert {each for site in (self.a, self.b) for _, each in site.states} == {state}

    def check_p_vols(self, site: GroupSite) -> None:
        other = self.b if site is self.a else self.a
        assert {role for role, _ in site.states} == {PairRole.P_VOL}
        assert {role for role, _ in other.states} == {PairRole.S_VOL}

    def check_one_side(self) -> None:
        """Check invariant I9: the pairs of an array share one role and epoch, and both arrays have the same epoch."""
        for site in (self.a, self.b):
            assert len({role for role, _ in site.states}) == 1
            assert len(set(site.epochs.values())) == 1
        assert self.a.epochs == self.b.epochs

    async def stop(self) -> None:
        for site in (self.a, self.b):
            site.running.set()
            site.fails = None
            for member in site.members.values():
                member.disk.running.set()
                member.disk.volume.release()
                member.disk.fails = None
        await self.quiet()
        await self.wire.stop()
        for pair in self.a.members.keys() & self.b.members.keys():  # I1: one value per epoch in all saved records
            values: dict[int, Any] = {}
            for site in (self.a, self.b):
                for record in site.members[pair].disk.records:
                    assert values.setdefault(record.committed.epoch, record.committed) == record.committed


def answers_group_proposal(group: Group) -> Condition:
    """Return a condition that matches the ANSWER to the latest PROPOSE."""

    def condition(frame: Frame) -> bool:
        proposals = [each.request for each in group.wire.carried if each.type is FrameType.PROPOSE]
        return frame.type is FrameType.ANSWER and frame.request in proposals[-1:] and bool(frame.payload)

    return condition


def runs_out(frames: Iterator[int]) -> Condition:
    """Return a condition that consumes one item of ``frames`` per frame, and matches once it is exhausted."""
    return lambda frame: next(frames, None) is None
