"""A takeover between a host's write and its flush, which the primary does not notice.

The primary's machine is paused with its clocks, and its link falls silent. The host writes through the survivor, and
then flushes at the resumed primary, on the session that it had before. That flush must fail, or cover those writes.
``Twist`` lists the variants.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from itertools import count

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.transport import DEFAULT_ISID
from storage_model.pair.protection import Protection
from storage_model.pair.record import PairRefused
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairRole, PairVerb
from storage_model.standards.scsi_task import ScsiStatus
from target.replication.replica import failover_state
from tests.campaigns.simulation.arrays import LUNS, PORTAL, SimulatedArray
from tests.campaigns.simulation.cli_operator import DELETE, TAKEOVER, CliOperator
from tests.campaigns.simulation.clients import Client
from tests.campaigns.simulation.disks import list_numbers, numbered
from tests.campaigns.simulation.durability import Durability
from tests.campaigns.simulation.event_loop import Process
from tests.campaigns.simulation.features import DATA, QUORUM, Twist
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.network import Path
from tests.campaigns.simulation.oracle import Oracle
from tests.campaigns.simulation.sites import SimulatedSites
from tests.support.cdbs import SYNCHRONIZE_CACHE, write_cdb

TWISTS_WITH_RUNNING_CLOCKS = {Twist.REPLACEMENT, Twist.DELETION}
"""The operator gives up the primary, so the survivor stops writing through. Only the primary's clock protects hosts."""

_COMMITS = 24
_SURVIVOR_WRITES = 4
_STEP_SECONDS = 60.0
_COMMAND_SECONDS = 8.0
_POLL_SECONDS = 0.2


class UnnoticedTakeover:
    """One host with a path to each array, and an operator. Each write goes to the block of its number."""

    def __init__(self, sites: SimulatedSites) -> None:
        self._sites = sites
        self._random = sites.random
        self._journal = sites.journal
        self._twist = sites.features.twist
        self._operator = CliOperator(sites, Oracle(sites.journal))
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
        self._silence_link(primary)
        self._journal.fault("machine paused during a commit", primary.name, self._twist)

        await self._within(self._take_over(primary, survivor), f"{survivor.name} has not taken over")
        for _ in range(_SURVIVOR_WRITES):
            await self._within(self._write(survivor), f"hosts cannot write at {survivor.name}")

        flush = asyncio.create_task(self._flush(primary))
        await asyncio.sleep(_POLL_SECONDS)
        if self._twist not in TWISTS_WITH_RUNNING_CLOCKS:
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

        round_trip = sum(path.delay for path in self._sites.link)
        await asyncio.sleep(0.05 + 2 * round_trip)
        if self._twist is Twist.IDLE:
            await asyncio.sleep(self._random.choice((1.0, 5.0, 12.0)))
        elif self._twist is Twist.RECONNECTION:
            self._sites.network.reset_between(primary.name, secondary.name)
            await asyncio.sleep(1.0)
            await self._wait_until_protected()
            return self._sort_by_role()
        elif self._twist is Twist.SWAP:
            await self._begin_swap(secondary, round_trip)
        return [primary, secondary]

    async def _begin_swap(self, secondary: SimulatedArray, round_trip: float) -> None:
        """Request a swap, and return at a random moment after its first vote."""

        async def swap(_: object) -> None:
            control = secondary.controls[DATA]
            request = PairRequest(PairVerb.SWAP_RESYNC, secondary.serial, control.epoch, no_copy=True, group=True)
            with suppress(PairRefused):
                await control.request(request)

        def is_in_doubt() -> bool:
            return any(array.controls[DATA].replica.record.is_role_in_doubt for array in self._sites.arrays)

        secondary.run_in_array(swap)
        await self._within(_until(is_in_doubt, round_trip / 8), "the swap has not begun")
        await asyncio.sleep(self._random.uniform(0.0, 0.005 + round_trip))
        self._journal.outcomes["swap in doubt"] += is_in_doubt()

    def _silence_link(self, primary: SimulatedArray) -> None:
        """Drop all packets of the link. Its present connections stay silent even if another machine gets the name."""
        network = self._sites.network
        silent = Path(0.0)
        silent.blocked = True
        for endpoint in network.endpoints:
            if {endpoint.process.name, endpoint.peer.process.name} == {primary.name, primary.peer}:
                endpoint.outgoing.path = silent
        network.block(primary.name, primary.peer)
        network.block(primary.peer, primary.name)

    async def _take_over(self, primary: SimulatedArray, survivor: SimulatedArray) -> None:
        """Let the secondary take over, and apply the twists that follow a takeover."""
        name = self._operator.names[0]
        if self._twist is Twist.FORCED:
            self._sites.etcd.machine.up = False
            await asyncio.sleep(8.0)
            await self._insist(survivor, TAKEOVER, name)
        await _until(lambda: failover_state.is_standalone(survivor.controls[DATA].replica))

        if self._twist is Twist.RESTART:
            self._sites.kill(survivor, power=False)
            survivor.start()
        elif self._twist is Twist.RELOAD:
            survivor.features = replace(survivor.features, uses_leases=True)
            await survivor.reload()
        elif self._twist is Twist.REPLACEMENT:
            await self._replace(primary, survivor)
        elif self._twist is Twist.DELETION:
            await self._insist(survivor, DELETE, name)

    async def _insist(self, array: SimulatedArray, verb: str, name: str) -> None:
        while not await self._operator.insist(array, verb, name):  # noqa: ASYNC110 (time is virtual)
            await asyncio.sleep(1.0)

    async def _replace(self, lost: SimulatedArray, survivor: SimulatedArray) -> None:
        """Give the name of ``lost`` to an empty machine, and resync it. The paused process keeps its connections."""
        sites = self._sites
        network = sites.network
        network.machines["retired"] = lost.machine
        for address in [address for address, listener in network.listeners.items() if listener.process is lost.process]:
            del network.listeners[address]

        replacement = SimulatedArray(lost.name, network, sites.features, sites.etcd)
        sites.retired.append(lost)
        sites.arrays = survivor, replacement
        network.unblock(lost.name, survivor.name)
        network.unblock(survivor.name, lost.name)
        replacement.start()

        name = self._operator.names[0]
        command = f"pair resync {name} --from {survivor.serial} --accept data:{name}"
        await asyncio.sleep(3.0)
        while (await self._operator.run(survivor, command)).status:  # noqa: ASYNC110 (time is virtual)
            await asyncio.sleep(1.0)
        await self._wait_until_protected()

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


async def _until(condition: Callable[[], bool], poll_seconds: float = _POLL_SECONDS) -> None:
    while not condition():  # noqa: ASYNC110 (time is virtual)
        await asyncio.sleep(poll_seconds)
