"""A takeover between a host's write and its flush, which the primary does not notice.

The primary's machine is paused with its clocks, and its link falls silent. The host writes through the survivor, and
then flushes at the resumed primary, on the session that it had before. That flush must fail, or cover those writes.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.transport import DEFAULT_ISID
from storage_model.pair.protection import Protection
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairRole, PairVerb
from storage_model.standards.scsi_task import ScsiStatus
from target.replication.replica import failover_state
from tests.campaigns.simulation.arrays import LUNS, PORTAL, SimulatedArray
from tests.campaigns.simulation.clients import Client
from tests.campaigns.simulation.disks import list_numbers, numbered
from tests.campaigns.simulation.durability import Durability
from tests.campaigns.simulation.event_loop import Process
from tests.campaigns.simulation.features import DATA, QUORUM
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.sites import SimulatedSites
from tests.support.cdbs import SYNCHRONIZE_CACHE, write_cdb

_COMMITS = 4
_SURVIVOR_WRITES = 4
_STEP_SECONDS = 60.0
_COMMAND_SECONDS = 8.0
_POLL_SECONDS = 0.2


class UnnoticedTakeover:
    """One host with a path to each array. Each write goes to the block of its number."""

    def __init__(self, sites: SimulatedSites) -> None:
        self._sites = sites
        self._random = sites.random
        self._journal = sites.journal
        self._durability = Durability(sites.journal, sites.arrays, sites.order)

        # Without keepalives, the sessions outlast the pause.
        self._host = Process("host", sites.network.machine("host"), sites.loop)
        self._paths = {
            array.name: Client("iqn.2026-11.org.pairvol:host", DEFAULT_ISID, array.name, PORTAL, keepalive=None)
            for array in sites.arrays
        }
        self._values = count(1)
        self._acknowledged: list[int] = []
        self._flushed: list[int] = []

    @property
    def checked(self) -> tuple[int, int]:
        """The numbers of checked writes, and of results that were checked against the reservation state."""
        return len(self._flushed), 0

    async def start(self) -> None:
        """Create the pairs, and wait until they are protected."""
        await asyncio.sleep(2.0)
        array = self._random.choice(self._sites.arrays)
        assert array.process is not None
        for pair in self._sites.features.pairs:
            request = PairRequest(PairVerb.CREATE, array.serial, should_arm=pair == QUORUM)
            await array.process.start(array.controls[pair].request(request))
        await self._wait_until_protected()

    async def inject_faults(self) -> None:
        primary, survivor = await self._commit_and_write()
        process = primary.process
        assert process is not None

        paused_at = self._sites.loop.now()
        process.pause()
        self._sites.network.block(primary.name, survivor.name)
        self._sites.network.block(survivor.name, primary.name)
        self._journal.fault("machine paused during a commit", primary.name)

        takeover = _until(lambda: failover_state.is_standalone(survivor.controls[DATA].replica))
        await self._within(takeover, f"{survivor.name} has not taken over")
        for _ in range(_SURVIVOR_WRITES):
            await self._within(self._write(survivor), f"hosts cannot write at {survivor.name}")

        flush = asyncio.create_task(self._flush(primary))
        await asyncio.sleep(_POLL_SECONDS)
        process.lag += self._sites.loop.now() - paused_at
        process.resume(reads_first=True)
        is_flushed = await flush
        self._journal.outcomes[f"flush at a superseded primary {'GOOD' if is_flushed else 'failed'}"] += 1

        self._sites.kill(survivor, power=True)
        self._check_flushed_writes(survivor)

    async def finish(self) -> None:
        """Do nothing, because other runs check the recovery."""

    async def _commit_and_write(self) -> list[SimulatedArray]:
        """Commit repeatedly, and then write without a flush. Return the primary and the secondary."""
        primary, secondary = self._sort_by_role()
        for _ in range(_COMMITS):
            await self._within(self._write(primary), "hosts cannot write before the first fault")
            await self._flush(primary)
        await self._write(primary)
        return [primary, secondary]

    def _check_flushed_writes(self, survivor: SimulatedArray) -> None:
        numbers = list_numbers(survivor.disk.volumes[DATA].live)
        if lost := [value for value in self._flushed if numbers[value] != value]:
            self._journal.violated(Invariant.DURABLE_FLUSH, f"{survivor.name} has lost the flushed writes {lost}")

    async def _write(self, array: SimulatedArray) -> None:
        """Repeat a write until it gets GOOD."""
        value = next(self._values)
        write = self._durability.begin_write(DATA, value)
        while not await self._succeeds(array, write_cdb(value, 1), numbered(value, 1)):  # noqa: ASYNC110 (virtual time)
            await asyncio.sleep(_POLL_SECONDS)
        self._durability.on_write_acknowledged(write, array.name, fua=False)
        self._acknowledged.append(value)

    async def _flush(self, array: SimulatedArray) -> bool:
        """Send one flush, and return True if it gets GOOD."""
        covered = self._durability.begin_flush(DATA)
        if is_flushed := await self._succeeds(array, SYNCHRONIZE_CACHE):
            self._durability.check(covered, array.name)
            self._flushed = list(self._acknowledged)
        return is_flushed

    async def _succeeds(self, array: SimulatedArray, cdb: bytes, data: bytes = b"") -> bool:
        async def send() -> bool:
            with suppress(SessionError):
                path = self._paths[array.name]
                outcome = await execute_with_ua_retry(path, LUNS[DATA], cdb, data, 0, _COMMAND_SECONDS)
                return outcome.status == ScsiStatus.GOOD
            return False

        return await self._host.start(send())

    def _sort_by_role(self) -> list[SimulatedArray]:
        return sorted(self._sites.arrays, key=lambda array: array.controls[DATA].replica.role is not PairRole.P_VOL)

    async def _wait_until_protected(self) -> None:
        def is_protected() -> bool:
            replicas = [control.replica for array in self._sites.arrays for control in array.controls.values()]
            protections = {failover_state.get_protection(replica) for replica in replicas}
            return self._sites.is_failover_ready and protections == {Protection.PROTECTED}

        await self._within(_until(is_protected), "the pairs are not protected")

    async def _within(self, work: Awaitable[None], otherwise: str) -> None:
        try:
            await asyncio.wait_for(work, _STEP_SECONDS)
        except TimeoutError:
            self._journal.violated(Invariant.AVAILABILITY, otherwise)
            raise


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 (time is virtual)
        await asyncio.sleep(_POLL_SECONDS)
