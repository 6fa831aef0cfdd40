"""A run in which page caches are lost under a host that keeps running and, with the default, never flushes.

In each round, the host writes, and a ``Loss`` strikes at the instant of a GOOD. Any later write or idle period would
flush the disks, and hide a write that was only cached. The flushes of one array may be slow, and the pairs may be
suspended or in a resync. The host then reads its blocks back, and no operator helps.

No disk is destroyed, so with the default no loss of a write is excused. If the write cache is on, a pair in sync must
still survive the loss of one of its two caches, and a flush or turning the cache off protects the earlier writes.
"""

import asyncio
from collections.abc import Awaitable, Callable

from storage_model.pair.protection import Protection
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairRole, PairState, PairVerb
from storage_model.pair.timeouts import COMMIT_TIMEOUT_SECONDS
from target.replication.replica import failover_state
from target.replication.replica.replica import Replica
from tests.campaigns.simulation.arrays import SimulatedArray
from tests.campaigns.simulation.changes import switch_cache
from tests.campaigns.simulation.features import DATA, Loss
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.persistent_faults import Fault, Mode, Part, PersistentFaults
from tests.campaigns.simulation.sites import SimulatedSites
from tests.campaigns.simulation.unflushing_host import UnflushingHost

_ROUNDS = 4
_STEP_SECONDS = 150.0


class LostCaches:
    """The host and the faults."""

    def __init__(self, sites: SimulatedSites) -> None:
        self._sites = sites
        self._random = sites.random
        self._journal = sites.journal
        self._features = sites.features
        self._host = UnflushingHost(sites)
        self._faults = PersistentFaults(sites, ())

    @property
    def checked(self) -> tuple[int, int]:
        """The numbers of checked blocks, and of results that were checked against the reservation state."""
        return self._host.checked, 0

    async def start(self) -> None:
        """Create the pairs, and wait until they are in sync."""
        await asyncio.sleep(2.0)
        array = self._random.choice(self._sites.arrays)
        assert array.process is not None
        for pair in self._features.pairs:
            await array.process.start(array.controls[pair].request(PairRequest(PairVerb.CREATE, array.serial)))
        await self._wait_until_in_sync()
        await self._verify()

    async def inject_faults(self) -> None:
        for _ in range(_ROUNDS):
            await self._run_round(self._random.choice(self._features.losses))
            if self._random.random() < 0.7:
                await self._wait_until_in_sync()
                await self._verify()

    async def finish(self) -> None:
        """Check the blocks once more after the last resync, and that the replicas are equal."""
        await self._wait_until_in_sync()
        await self._verify()
        for pair in self._features.pairs:
            one, other = (array.disk.volumes[pair].live for array in self._sites.arrays)
            if one != other:
                self._journal.violated(Invariant.EQUAL_REPLICAS, f"{pair}: the replicas differ after the last resync")

    async def _run_round(self, loss: Loss) -> None:
        random = self._random
        slow = random.choice(self._sites.arrays)
        if random.random() < 0.4:
            slow.disk.device.flush_seconds = random.choice((0.3, 2.0))
            self._journal.fault("flushes slow", slow.name, slow.disk.device.flush_seconds)
        await self._write()
        if self._features.switches_cache and random.random() < 0.7:
            await self._switch_cache()
        if self._features.may_cache and random.random() < 0.3:
            await self._within(self._host.flush(), "the host cannot flush")

        is_redundant = self._is_in_sync() and loss in (Loss.FILE_SYSTEM, Loss.ONE_ARRAY)
        victims = await self._strike(loss)
        slow.disk.device.flush_seconds = 0.0

        # The host may read at the survivor, or at an array that has returned before its peer or its link.
        reading = asyncio.create_task(
            self._verify(self._features.unreplicated if is_redundant else self._features.volumes)
        )
        repairs = [self._faults.repair_all, *(array.start for array in victims)]
        for repair in random.sample(repairs, len(repairs)):
            await asyncio.sleep(random.choice((0.0, 0.3, 4.0)))
            repair()
        await reading

    async def _strike(self, loss: Loss) -> list[SimulatedArray]:
        """Inject the fault, and return the arrays that it has stopped."""
        arrays = self._sites.arrays
        match loss:
            case Loss.BOTH_ARRAYS:
                victims = list(arrays)
            case Loss.SURVIVOR:
                victims = [await self._cut_link()]
            case Loss.FILE_SYSTEM | Loss.ONE_ARRAY:
                victims = [self._random.choice(arrays)]

        self._journal.fault(loss.value, *(array.name for array in victims))
        for array in victims:
            if loss is Loss.FILE_SYSTEM:
                self._sites.kill_file_system(array)
            else:
                self._sites.kill(array, power=True)
        return victims

    async def _cut_link(self) -> SimulatedArray:
        """Cut the link, and return the array that continues: as soon as it does, or at a GOOD for a further write."""

        def continues(replica: Replica) -> bool:
            if self._features.needs_arbiter:
                return failover_state.is_standalone(replica)
            return replica.role is PairRole.P_VOL and replica.state is PairState.PSUE

        def list_survivors() -> list[SimulatedArray]:
            return [array for array in self._sites.arrays if continues(array.controls[DATA].replica)]

        if not self._is_in_sync():  # a P-VOL that is fetching its data cannot continue
            await self._wait_until_in_sync()
        self._faults.inject(Fault(Part.LINK, Mode.DEAD, self._sites.arrays[0]))
        await self._within(_until(list_survivors, 0.02), "no array continues without the link")
        (survivor,) = list_survivors()
        if self._random.random() < 0.5:
            await self._write()
        return survivor

    async def _switch_cache(self) -> None:
        """Switch the write cache, and return at the instant at which it is off, or when both arrays have reloaded."""
        for device in (array.disk.device for array in self._sites.arrays):
            device.flush_seconds = min(device.flush_seconds, COMMIT_TIMEOUT_SECONDS / 4)  # or no epoch could commit
        self._host.may_be_cached = True
        await self._within(switch_cache(self._sites), "the arrays do not accept the setting of the write cache")
        if self._sites.arrays[0].has_write_cache:
            await self._write()
        else:
            await self._within(_until(self._is_cache_off, 0.02), "the write cache stays on")
            self._host.on_cache_off()

    def _is_cache_off(self) -> bool:
        return all(array.has_turned_cache_off for array in self._sites.arrays)

    async def _write(self) -> None:
        await self._within(self._host.write(self._random.randint(1, 8)), "the host cannot write")

    async def _verify(self, excused: tuple[str, ...] = ()) -> None:
        await self._within(self._host.verify(excused), "the host cannot read after the arrays have returned")

    def _list_replicas(self) -> list[Replica]:
        return [control.replica for array in self._sites.arrays for control in array.controls.values()]

    def _is_in_sync(self) -> bool:
        def is_in_sync(replica: Replica) -> bool:
            if self._features.needs_arbiter and failover_state.get_protection(replica) is not Protection.PROTECTED:
                return False
            return replica.state is PairState.PAIR and replica.is_connected and not replica.is_in_doubt

        replicas = self._list_replicas()
        return len(replicas) == 2 * len(self._features.pairs) and all(map(is_in_sync, replicas))

    async def _wait_until_in_sync(self) -> None:
        await self._within(_until(self._is_in_sync, 0.2), "the pairs do not get in sync", Invariant.RECOVERY)

    async def _within(
        self, work: Awaitable[None], otherwise: str, invariant: Invariant = Invariant.AVAILABILITY
    ) -> None:
        try:
            await asyncio.wait_for(work, _STEP_SECONDS)
        except TimeoutError:
            self._journal.violated(invariant, otherwise)
            raise


async def _until(condition: Callable[[], object], poll_seconds: float) -> None:
    while not condition():  # noqa: ASYNC110 (time is virtual)
        await asyncio.sleep(poll_seconds)
