"""Two arrays with their link and witness in one event loop: the fixture for tests of replication and failover.

``InMemorySites`` holds any number of pairs. ``Pair``, ``ActiveActive`` and ``Group`` configure the usual ones. A test
can cut the link at a chosen frame, stall or fail a disk, time out pair requests, and crash an array. It needs virtual
time.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Mapping
from contextlib import asynccontextmanager
from typing import Self

from storage_model.options.write_cache import CacheSetting
from storage_model.pair.record import PairEpoch, PairRefused
from storage_model.pair.states import FenceLevel, PairRole, PairState, PairVerb, Refusal, Side
from storage_model.pair.tiebreak import is_p_vol_arbiter
from storage_model.protocol.link_frames import FrameType
from target.catalog.tuning import Tuning
from target.replication.replica.replica import Replica
from target.testing.harness.waiting import wait_until
from tests.support.two_sites.array import Array, Site, sleep
from tests.support.two_sites.link import Wire
from tests.support.two_sites.witness import Witness
from tests.support.virtual_time import until_idle

GROUP = "db"
_PAUSE_SECONDS = 0.08
"""Longer than the pauses within an operation, such as a copy, and shorter than every timeout."""


class InMemorySites:
    """Arrays A and B, without pairs until :meth:`configure` is called."""

    def __init__(self, witness: Witness | None = None) -> None:
        self.wire = Wire()
        self.witness = witness or Witness()
        self.arrays = a, b = Array("a", self.wire, self.witness), Array("b", self.wire, self.witness)
        a.peer = b
        b.peer = a
        self.has_split_brain = False
        """Whether the test forces a split brain, in which an epoch may have two committed values."""

    def configure(
        self,
        pair: str,
        group: str = "",
        *,
        fence: FenceLevel = FenceLevel.NEVER,
        quorum: bool = False,
        active_active: bool = False,
    ) -> tuple[Site, Site]:
        """Add an unpaired volume at A and at B. Without ``group``, the pair is a group of its own."""
        a, b = (
            each.configure(pair, group or pair, fence=fence, quorum=quorum, active_active=active_active)
            for each in self.arrays
        )
        return a, b

    @property
    def members(self) -> list[Site]:
        """Both sides of every pair, those at A first."""
        return [member for array in self.arrays for member in array.members.values()]

    @property
    def replicas(self) -> list[Replica]:
        return [member.replica for member in self.members]

    def enable_fast_path(self) -> None:
        """Let every disk serve the fast path. Call this before :meth:`start`."""
        for member in self.members:
            member.disk.volume.enable_fast_path()

    def enable_write_cache(self, is_enabled: bool = True) -> Self:
        """Turn the write cache of every volume on, if ``is_enabled``. Call this before :meth:`start`."""
        for member in self.members if is_enabled else ():
            member.tuning = Tuning(write_cache=CacheSetting.ON)
        return self

    async def set_write_cache(self, setting: CacheSetting | None) -> None:
        """Change the setting at both running arrays. A pair in PAIR commits it with a new epoch."""
        for array in self.arrays:
            array.set_write_cache(setting)
        await self.quiet()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def start(self) -> None:
        for array in self.arrays:
            await array.start()
        await self.connect()

    async def connect(self) -> None:
        await self.wire.connect()
        await self.quiet()

    async def disconnect(self) -> None:
        """Cut the link and let both arrays react."""
        self.wire.cut()
        await self.quiet()

    async def quiet(self) -> None:
        """Wait until all work has ended that is not blocked by the test or waiting for a timeout."""
        await sleep(_PAUSE_SECONDS)
        await until_idle()

    async def until(self, state: PairState) -> None:
        await self.quiet()
        assert {replica.record.visible_state for replica in self.replicas} == {state}

    async def until_proposed(self) -> None:
        """Wait until the next PROPOSE frame has been delivered."""
        before = len(self.wire.delivered)
        await wait_until(
            lambda: any(frame.type is FrameType.PROPOSE for frame in self.wire.delivered[before:]),
            what="a proposal",
            within=0.01,
            interval=0,
        )

    async def until_failover_ready(self) -> None:
        """Wait until all pairs are connected and have the witness as their arbiter."""

        def is_ready(replica: Replica) -> bool:
            has_witness = not is_p_vol_arbiter(replica.record.committed.arbiter)
            return replica.is_failover_ready and replica.is_connected and has_witness

        await wait_until(lambda: all(map(is_ready, self.replicas)), what="the witness as the arbiter")

    async def until_p_vol_is_arbiter(self) -> None:
        await wait_until(
            lambda: all(is_p_vol_arbiter(replica.record.committed.arbiter) for replica in self.replicas),
            what="the P-VOL's array as the arbiter",
        )

    async def lose_witness(self) -> None:
        """Disconnect the witness from both arrays, and wait until the P-VOL's array is the arbiter."""
        self.witness.set_reachable_from()
        await self.until_p_vol_is_arbiter()

    async def mirror(self) -> None:
        """Create all pairs with the P-VOLs at A, and wait for PAIR and for the arbiter of active/active pairs."""
        for member in self.arrays[0].members.values():
            await member.do(PairVerb.CREATE)
        await self.until(PairState.PAIR)
        if all(member.identity.is_active_active for member in self.members):
            await self.until_failover_ready()

    def check_agreement(self) -> None:
        """Check invariant I1: all records ever persisted at either array have one committed value per epoch."""
        values: dict[tuple[str, int], PairEpoch] = {}
        for member in self.members:
            for committed in (record.committed for record in member.disk.records):
                assert values.setdefault((member.identity.name, committed.epoch), committed) == committed

    async def stop(self) -> None:
        """Let stalled I/O finish, stop both arrays, and check that no frame handler has failed."""
        for member in self.members:
            member.state_dir.running.set()
            member.state_dir.error = None
            member.disk.volume.release()
        await self.quiet()
        await self.wire.close()
        for array in self.arrays:
            await array.stop()
        assert not self.wire.errors, self.wire.errors
        if not self.has_split_brain:
            self.check_agreement()


class Pair(InMemorySites):
    """One pair, whose sides are ``a`` and ``b``."""

    def __init__(
        self,
        fence: FenceLevel = FenceLevel.NEVER,
        quorum: bool = True,
        *,
        active_active: bool = False,
        witness: Witness | None = None,
    ) -> None:
        super().__init__(witness)
        self.a, self.b = self.configure("quorum0", fence=fence, quorum=quorum, active_active=active_active)

    def site(self, name: str) -> Site:
        return self.a if name == "a" else self.b

    @property
    def p_vol(self) -> Site:
        return self.a if self.a.replica.role is PairRole.P_VOL else self.b

    async def split(self) -> None:
        """Split the pair at A and wait for PSUS."""
        await self.a.do(PairVerb.SPLIT)
        await self.until(PairState.PSUS)

    async def arm(self) -> None:
        """Create the pair and split it."""
        await self.mirror()
        await self.split()

    async def recover(self) -> None:
        """Resync out of PSUE as an operator would, with the consistent replica as the source."""
        p_vol = self.p_vol
        record = p_vol.replica.record
        good = Side.P_VOL if record.was_in_sync else record.committed.source
        await p_vol.do(PairVerb.RECOVER, good_side=good)
        await self.until(PairState.PSUS if record.committed.should_arm else PairState.PAIR)

    async def lose_power(self, name: str) -> None:
        """Simulate a power loss of array ``name``, then restart and reconnect it."""
        site = self.site(name)
        await site.crash()
        site.disk.volume.power_cut()
        await site.start()
        await self.connect()


class ActiveActive(Pair):
    """One active/active pair."""

    def __init__(self, witness: Witness | None = None, *, quorum: bool = False) -> None:
        super().__init__(quorum=quorum, active_active=True, witness=witness)


@asynccontextmanager
async def active_active_pair(
    *, mirror: bool = True, quorum: bool = False, is_cached: bool = False
) -> AsyncIterator[ActiveActive]:
    """Yield two connected arrays; with ``mirror``, in PAIR and with the witness as the arbiter."""
    async with ActiveActive(quorum=quorum).enable_write_cache(is_cached) as pair:
        if mirror:
            await pair.mirror()
        yield pair


class Group(InMemorySites):
    """One consistency group at the arrays ``a`` and ``b``. ``pairs`` maps each name to True for a quorum volume."""

    def __init__(
        self,
        pairs: Mapping[str, bool] | None = None,
        fence: FenceLevel = FenceLevel.NEVER,
        *,
        active_active: bool = False,
    ) -> None:
        super().__init__()
        self.a, self.b = self.arrays
        for pair, quorum in (pairs or {"data": False, "index": False, "log": False}).items():
            self.configure(pair, GROUP, fence=fence, quorum=quorum, active_active=active_active)

    async def suspend(self) -> None:
        """Create all pairs and split them."""
        await self.mirror()
        await self.a.do(PairVerb.SPLIT)
        await self.until(PairState.PSUS)

    async def crash_during(self, array: Array, verb: PairVerb, turns: int) -> Refusal | BaseException | None:
        """Request ``verb`` at B, crash ``array`` after ``turns`` loop iterations, and return the request's outcome."""
        request = asyncio.create_task(refusal(self.b.do(verb)))
        for _ in range(turns):
            await asyncio.sleep(0)
        await array.crash()
        self.a.times_out.set()
        self.b.times_out.set()
        (outcome,) = await asyncio.gather(request, return_exceptions=True)  # cancelled if B crashed
        return outcome

    def check_p_vols(self, array: Array) -> None:
        assert {role for role, _ in array.states} == {PairRole.P_VOL}
        assert {role for role, _ in array.peer.states} == {PairRole.S_VOL}

    def check_one_side(self) -> None:
        """Check invariant I9: the pairs of an array share one role and epoch, and both arrays have the same epoch."""
        for array in self.arrays:
            assert len({role for role, _ in array.states}) == 1
            assert len(set(array.epochs.values())) == 1
        assert self.a.epochs == self.b.epochs


async def refusal(command: Awaitable[int]) -> Refusal | None:
    """Await a pair request and return the reason for its rejection, or None if it succeeded."""
    try:
        await asyncio.wait_for(asyncio.ensure_future(command), 5)  # wait_for() itself creates no task
    except PairRefused as refused:
        return refused.refusal
    return None
