"""The nodes and fault schedules of a run with an active/passive group that has a quorum disk and automatic failover.

No operator repairs anything. ``tests.campaigns.chaos.quorum.history`` checks safety, and this module checks liveness.
"""

import asyncio
import time
from collections.abc import Awaitable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from itertools import product
from unittest.mock import patch

from initiator_shim.initiator.transport import DEFAULT_ISID
from initiator_shim.resource_agent.ownership import RENEWAL_TIMEOUT_SECONDS, DiskError
from storage_model.pair.protection import Protection
from storage_model.pair.record import PairRecord, is_handover
from storage_model.pair.request import PairRequest
from storage_model.pair.states import FenceLevel, PairState, PairVerb
from storage_model.pair.timeouts import HOST_PATH_TIMEOUT_SECONDS
from target.replication.control.arming import Arming
from target.replication.replica import failover_state
from tests.campaigns.chaos.quorum.history import ClusterHistory
from tests.campaigns.chaos.quorum.nodes import QUORUM_LUN, ChaosCluster, Node
from tests.campaigns.simulation.arrays import LUNS, PORTAL, SimulatedArray
from tests.campaigns.simulation.changes import edit_files
from tests.campaigns.simulation.clients import Client
from tests.campaigns.simulation.disks import BLOCK
from tests.campaigns.simulation.durability import Durability
from tests.campaigns.simulation.faults import Faults
from tests.campaigns.simulation.features import QUORUM, Features, Schedule
from tests.campaigns.simulation.host_machine import SHIM, HostMachine
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.persistent_faults import Fault, Mode, Part, PersistentFaults
from tests.campaigns.simulation.sites import SimulatedSites
from tests.support.cdbs import SYNCHRONIZE_CACHE

_FAILOVER_SECONDS = 60.0
_RECOVERY_SECONDS = 150.0
_DETECTION_SECONDS = 8.0
"""Time after which the arrays have noticed a fault or its repair, and all delayed messages have arrived."""
_CALM_PAUSE_SECONDS = 1.0
_TOKEN_SECONDS = 3.0
"""The time after which Corosync, with its defaults, reports a silent node."""
_SURVIVED_STALL_SECONDS = 1.5
"""A stall of the owner that, with its longest pause and a slow claim, stays within its time to defend the disk."""
_PAIRS = {lun: pair for pair, lun in LUNS.items()}


class _CheckedNode(Node):
    """A node that also flushes, and reports its writes to the checkers of durability and of resync images."""

    def __init__(self, name: str, array: SimulatedArray, sites: SimulatedSites, cluster: ChaosCluster) -> None:
        connect = partial(Client, f"iqn.2026-11.org.pairvol:{name}", DEFAULT_ISID, keepalive=HOST_PATH_TIMEOUT_SECONDS)
        super().__init__(name, array.name, connect(name, SHIM), connect(array.peer, PORTAL), cluster)
        self._durability = Durability(sites.journal, sites.arrays, sites.order)
        self._commit_share = sites.features.commit_share
        self._peer = array.peer

    async def _write(self, path: Client, lun: int, lba: int, value: int, *, fua: bool) -> None:
        write = self._durability.begin_write(_PAIRS[lun], value)
        self._cluster.writers[value] = self.name
        await super()._write(path, lun, lba, value, fua=fua)
        array = self.site if path is self._near else self._peer
        self._durability.on_write_acknowledged(write, array, fua=fua)

        if self._commit_share and lun != QUORUM_LUN and self._random.random() < self._commit_share:
            covered = self._durability.begin_flush(_PAIRS[lun])
            with suppress(DiskError):  # the write has succeeded nevertheless
                await self._send(path, lun, SYNCHRONIZE_CACHE)
                self._durability.check(covered, array)


class NodeMachine(HostMachine):
    """The machine of a cluster node and its shim."""

    def __init__(self, name: str, array: SimulatedArray, sites: SimulatedSites, cluster: ChaosCluster) -> None:
        super().__init__(name, array.name, sites.network)
        self._nodes = cluster.nodes
        self.make_node = partial(_CheckedNode, name, array, sites, cluster)

    async def _run_cluster(self) -> None:
        self._nodes[self.name] = self.make_node()
        await self._nodes[self.name].run()


class QuorumCluster:
    """Two nodes with shims at each site."""

    def __init__(self, sites: SimulatedSites) -> None:
        self._sites = sites
        self._random = sites.random
        self._journal = journal = sites.journal
        self._features = features = sites.features
        self._history = ClusterHistory(journal.violated)
        luns = [LUNS[pair] for pair in features.data_pairs]
        self._cluster = ChaosCluster(
            self._history, sites.random, journal.note, journal.outcomes, luns, BLOCK, _CALM_PAUSE_SECONDS
        )
        if features.writes_through:
            self._cluster.fua_share = 1.0
        self._cluster.paced_share = sites.random.choice((1.0, 1.0, 0.7, 0.7, 0.0))
        self._cluster.arming_poll_seconds = 0.5  # the agent's interval would be most of a run's work

        self._hosts = [
            NodeMachine(f"node-{array.name[-1]}{number}", array, sites, self._cluster)
            for array in sites.arrays
            for number in (1, 2)
        ]
        self._faults = PersistentFaults(sites, self._hosts)

        self._records = {array.serial: PairRecord() for array in sites.arrays}
        self._voted = asyncio.Event()
        for array in sites.arrays:
            array.state.saved = partial(self._on_saved, array.serial)
            array.disk.landed = partial(self._on_landed, array)

    @property
    def checked(self) -> tuple[int, int]:
        """The numbers of checked reads and writes, and of successful commands to the quorum disk."""
        return sum(map(len, self._history.blocks.values())), len(self._history.quorum_commands)

    def _on_landed(self, array: SimulatedArray, pair: str, value: int) -> None:
        """Check the first landing of a write against the wins at that array. A later one is a mirror's or a copy's."""
        if writer := self._cluster.writers.pop(value, ""):
            local = {host.name for host in self._hosts if host.array == array.name}
            action = f"had a write land on {pair} at {array.name}"
            self._history.check_not_fenced(writer, time.monotonic(), action, local.__contains__)

    def _on_saved(self, serial: str, records: Mapping[str, PairRecord]) -> None:
        before = self._records[serial]
        record = self._records[serial] = records.get(QUORUM, before)
        if record.prepared != before.prepared or record.committed != before.committed:
            self._voted.set()
        if step := _name_step(serial, before, record):
            self._journal.note(serial, step)
            self._journal.outcomes[step] += 1

    # ------------------------------------------------------------------------------------------------ start and finish

    async def start(self) -> None:
        """Create the pairs, and start the nodes."""
        await self._create_pairs()
        for host in self._hosts:
            host.start_shim()
            host.start_cluster()
        self._cluster.is_enabled.set()
        await self._expect_service("the start")

    async def _create_pairs(self) -> None:
        """Create the pairs as ``pairvol volume add`` does."""
        await asyncio.sleep(2.0)
        array = self._random.choice(self._sites.arrays)
        assert array.process is not None
        for pair in self._features.pairs:
            request = PairRequest(PairVerb.CREATE, array.serial, should_arm=pair == QUORUM)
            await array.process.start(array.controls[pair].request(request))
        await self._within(_RECOVERY_SECONDS, self._until_ready(), "the new group is not failover-ready")

    async def finish(self) -> None:
        """Check the history, and that both replicas are equal."""
        owner = await self._expect_service("the recovery")
        await self._find_machine(owner).call(owner.read_everything)
        await self._within(_RECOVERY_SECONDS, self._cluster.disable(), "the nodes cannot stop")
        self._history.check_blocks()

        for pair in self._features.pairs:
            one, other = (array.disk.volumes[pair].live for array in self._sites.arrays)
            if one != other:
                self._journal.violated(
                    Invariant.EQUAL_REPLICAS, f"{pair}: the replicas differ although the pair is in sync"
                )

    async def _recover(self) -> None:
        """Repair all faults, and wait until the group is failover-ready."""
        self._faults.repair_all()
        self._journal.note("everything is healed")
        self._cluster.pause = _CALM_PAUSE_SECONDS
        self._cluster.patience = RENEWAL_TIMEOUT_SECONDS

        await asyncio.sleep(_DETECTION_SECONDS)
        await self._within(_RECOVERY_SECONDS, self._until_ready(), "the group is not failover-ready after the repair")

    async def _until_ready(self) -> None:
        def is_protected() -> bool:
            controls = [control for array in self._sites.arrays for control in array.controls.values()]
            if any(each.replica.record.committed.is_joining for each in controls):
                return False
            return not self._features.has_witness or all(
                failover_state.get_protection(each.replica) is Protection.PROTECTED for each in controls
            )

        while not (self._sites.is_failover_ready and is_protected()):  # noqa: ASYNC110 (time is virtual)
            await asyncio.sleep(0.5)

    async def _expect_service(self, event: object) -> Node:
        problem = f"no node owns the quorum disk and writes within {_FAILOVER_SECONDS:g} s after: {event}"
        return await self._within(_FAILOVER_SECONDS, self._cluster.wait_for_service(), problem)

    async def _within[T](self, seconds: float, work: Awaitable[T], otherwise: str) -> T:
        try:
            return await asyncio.wait_for(work, seconds)
        except TimeoutError:
            self._journal.violated(Invariant.AVAILABILITY, otherwise)
            raise

    def _find_machine(self, node: Node) -> HostMachine:
        return next(host for host in self._hosts if host.name == node.name)

    # ------------------------------------------------------------------------------------------------- fault schedules

    async def inject_faults(self) -> None:
        """Run the schedule. After transient faults, the group must again survive a persistent one."""
        if self._features.schedule is Schedule.TRANSIENT:
            await self._inject_transient_faults()
            await self._recover()

        owner = await self._expect_service("the recovery")
        if self._random.random() < 0.25:
            await self._cut_heartbeat(owner)
            await self._kill_owner(owner)
            return

        chance = self._random.random()
        if chance < 0.15:
            await self._stop_array(owner)
        elif chance < 0.3:
            await self._lose_site(owner)
        elif chance < 0.6:
            await self._interrupt_race()
        else:
            await self._fail_part(owner)

    async def _inject_transient_faults(self) -> None:
        """Inject overlapping faults, often during a vote, while the service moves and the setting is switched."""
        random = self._random
        faults = Faults(self._sites, self._hosts)
        self._sites.etcd.late_rate = 0.02
        self._cluster.pause = random.choice((0.15, 0.4))
        self._cluster.patience = random.choice((0.0, 2.0, _TOKEN_SECONDS, RENEWAL_TIMEOUT_SECONDS))

        async def strike_at_votes() -> None:
            while True:
                await self._wait_for_vote()
                faults.decided()

        tasks = [asyncio.create_task(each) for each in (strike_at_votes(), self._move_service_forever())]
        switching = asyncio.create_task(self._switch_setting()) if self._features.switches_failover else None
        await faults.run(random.choice((6.0, 15.0)), random.choice((0.5, 1.5, 4.0)))
        faults.heal()
        self._sites.etcd.late_rate = 0.0
        for task in tasks:
            task.cancel()

        if switching is not None:
            await self._within(_RECOVERY_SECONDS, switching, "the arrays do not accept the setting")

    async def _wait_for_vote(self) -> None:
        self._voted.clear()
        await self._voted.wait()

    async def _move_service_forever(self) -> None:
        while True:
            await asyncio.sleep(self._random.expovariate(0.4))
            for node in self._cluster.nodes.values():
                node.is_serving = False

    async def _switch_setting(self) -> None:
        """Give the group a fence level, and then automatic failover again."""
        manual = replace(self._features, has_auto_failover=False, fence=self._random.choice(tuple(FenceLevel)))
        for features in (manual, self._features):
            await edit_files(self._sites, partial(_set_features, features))
            await asyncio.sleep(self._random.uniform(0.0, 4.0))

    async def _cut_heartbeat(self, owner: Node) -> None:
        """Let the other nodes challenge a live owner, which stalls briefly and must keep the disk."""
        process = self._find_machine(owner).cluster
        assert process is not None
        self._journal.fault("heartbeat cut")

        with self._expect_no_restart(owner):
            self._cluster.patience = 0.0
            for _ in range(2):
                await asyncio.sleep(self._random.uniform(2.0, 4.0))
                process.pause()
                await asyncio.sleep(_SURVIVED_STALL_SECONDS)
                process.resume()
            self._cluster.patience = _TOKEN_SECONDS
            await self._expect_service("a cut heartbeat")

    async def _kill_owner(self, owner: Node) -> None:
        """Cut the power of one owner after another. The other nodes challenge each as soon as Corosync reports it."""
        for _ in range(2):
            machine = self._find_machine(owner)
            self._journal.fault("host lost power", machine.name)
            machine.crash()
            await self._expect_service("the loss of the owner")

            machine.boot()
            await asyncio.sleep(self._random.uniform(0.0, _DETECTION_SECONDS))
            owner = await self._expect_service("the return of the former owner")
        await self._recover()

    async def _stop_array(self, owner: Node) -> None:
        """Stop the arrays in turn with SIGTERM. Each must hand the group over, with or without a witness."""
        array = self._random.choice(self._sites.arrays)
        self._journal.fault("array stopped", array.name)
        with self._expect_no_restart(owner) if array.name != owner.site else nullcontext():
            await array.stop()
            owner = await self._expect_service(f"the stop of {array.name}")

        await self._replace_owner(owner)
        array.start()

        # In a rolling reboot, the other array stops before this one has caught up.
        (other,) = (each for each in self._sites.arrays if each is not array)
        self._journal.fault("array stopped in turn", other.name)
        await other.prepare_stop()
        await other.stop()
        await self._expect_service(f"the stop of {other.name} right after the start of {array.name}")
        other.start()
        await self._recover()

    async def _lose_site(self, owner: Node) -> None:
        """Disconnect a site from everything else, while its array and nodes run, restart or have no power."""
        array = self._random.choice([each for each in self._sites.arrays if self._can_lose(each, owner)])
        near = [array.name, *(host.name for host in self._hosts if host.array == array.name)]
        far = [name for name in self._sites.network.machines if name not in near]
        directions = [*product(near, far), *product(far, near)]

        self._journal.fault("site isolated", array.name)
        for direction in directions:
            self._sites.network.block(*direction)
        await asyncio.sleep(0.2)  # packets in flight still arrive
        if self._random.random() < 0.5:
            self._faults.inject(Fault(Part.ARRAY, Mode.DEAD, array))

        with self._expect_no_restart(owner) if array.name != owner.site else nullcontext():
            await self._expect_service(f"the loss of the site of {array.name}")
            self._faults.repair_all()  # the array returns before its network
            await asyncio.sleep(_DETECTION_SECONDS)
            owner = await self._expect_service(f"the return of {array.name} without its network")

        await self._replace_owner(owner)
        for direction in directions:
            self._sites.network.unblock(*direction)
        await self._recover()

    async def _interrupt_race(self) -> None:
        """Inject a persistent fault while the nodes claim the free disk. With a witness, one must still win."""
        await self._within(_FAILOVER_SECONDS, self._cluster.disable(), "the nodes cannot stop")
        self._cluster.start_race(0.5)

        with suppress(TimeoutError):
            for _ in range(self._random.randint(1, 3)):
                await asyncio.wait_for(self._wait_for_vote(), 1.0)
        fault = self._faults.draw((*Part, *[Part.LINK, Part.ARRAY] * 3))
        self._faults.inject(fault)

        await asyncio.sleep(_DETECTION_SECONDS)
        if self._features.has_witness:
            await self._expect_service(f"{fault} during a claim")
        await self._recover()

    async def _fail_part(self, owner: Node) -> None:
        """Inject a persistent fault under a running owner, which must notice only those of its own site."""
        fault = self._faults.draw((*Part, Part.LINK, Part.ARRAY))
        spares_owner = fault.part in (Part.LINK, Part.WITNESS) or fault.array.name != owner.site

        with self._expect_no_restart(owner) if spares_owner else nullcontext():
            self._faults.inject(fault)
            await asyncio.sleep(self._random.choice((1, 1, 3)) * _DETECTION_SECONDS)
            if spares_owner or fault.part is Part.HOST or self._features.has_witness:
                await self._expect_service(fault)
            await self._recover()
            await self._expect_service(f"the repair of {fault}")

    async def _replace_owner(self, owner: Node) -> None:
        """End the service at an array that is alone, by a release or a crash. That array must accept a new owner."""
        machine = self._find_machine(owner)
        if self._random.random() < 0.5:
            owner.is_serving = False
            await asyncio.sleep(2 * _CALM_PAUSE_SECONDS)
            await self._expect_service("a release at a standalone array")
        else:
            self._journal.fault("host lost power", machine.name)
            machine.crash()
            await self._expect_service("the loss of the owner at a standalone array")
            machine.boot()

    def _can_lose(self, array: SimulatedArray, owner: Node) -> bool:
        return self._features.has_witness or array.name != owner.site

    @contextmanager
    def _expect_no_restart(self, owner: Node) -> Iterator[None]:
        before = self._history.service_starts, owner.io_errors
        yield
        if (self._history.service_starts, owner.io_errors) != before:
            self._journal.violated(
                Invariant.UNDISTURBED_OWNER,
                f"the service on {owner.name} has restarted or had an I/O error at a healthy site",
            )
        self._journal.outcomes["owner undisturbed"] += 1


@contextmanager
def counting_early_armings(sites: SimulatedSites) -> Iterator[None]:
    """Count the challenges that expire before their timer, because a paced owner is overdue."""
    original = Arming._on_expired

    def on_expired(self: Arming, since: str) -> None:
        if self._timer is not None and self._timer.cancelling():
            sites.journal.outcomes["early armings"] += 1
        original(self, since)

    with patch.object(Arming, "_on_expired", on_expired):
        yield


def _set_features(features: Features, array: SimulatedArray) -> None:
    array.features = features


def _name_step(serial: str, before: PairRecord, record: PairRecord) -> str:
    """Name a saved change of the quorum disk at its primary, to count the paths that runs reach; "" for others."""
    old = before.committed
    new = record.committed
    if new.p_serial != serial or old.settings is None:
        return ""
    if new.settings != old.settings:
        return "setting switched"
    if record.state is not PairState.PSUE:
        return "claim with both votes" if new.owner not in (None, old.owner) else ""

    if new != old and is_handover(old, new):
        return "handover"
    if before.prepared is not None and record.prepared is None and before.prepared.owner != old.owner:
        return "failover with an owner in doubt"
    if old.p_serial != serial:
        return "takeover by the secondary"
    if before.state is PairState.PAIR:
        return "primary suspends"
    if new.owner != old.owner:
        return "release alone" if new.owner is None else "claim alone"
    return "arming alone" if new.should_arm and not old.should_arm else ""
