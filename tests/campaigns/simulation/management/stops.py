"""The availability of a group during a planned stop of berlin, with a second fault at one step of that stop.

The property: if a running array has a current replica, and the rules allow it to continue, then a host that reaches it
is served within the documented time, and gets no status that its initiator would turn into an I/O error. ``Excuse``
lists the combinations in which no array can do that. Except for a handover in doubt, they rest on the state at the
moment of the fault, so that a poor decision of the product is no excuse.

The steps are two moments before the signal, the signal itself, each durable step that changes the pair, every 2 s
of the wait, and the closing of the sessions.
"""

import asyncio
import time
from contextvars import Context
from dataclasses import dataclass
from enum import StrEnum
from itertools import pairwise, product
from math import inf

from storage_model.pair.states import Arbiter, PairRole, PairState
from target.replication.replica.replica import Replica
from tests.campaigns.simulation.management.linux_host import CHECK_SECONDS, LinuxHost
from tests.campaigns.simulation.management.steps import GOOD_DATA, SIZE_BYTES, HostSettings, fill, is_writable, query
from tests.campaigns.simulation.management.world import ADDRESSES, World

CONTAINER_GRACE_SECONDS = 10.0
"""The time after SIGTERM at which ``podman stop`` kills the array."""
PLANNED_PAUSE_SECONDS = 1.0
"""The longest pause of a host, unless a fault or a resync coincides with the stop."""
FAILOVER_PAUSE_SECONDS = 12.0
"""The longest pause otherwise: the detection, the tiebreak, and the host's own wait for a path."""

_SECONDS_BEFORE_SIGNAL = (1.5, 0.2, 0.0)
_SLOW_CHECK_SECONDS = 20.0
_WAIT_STEP_SECONDS = 2.0
_RESTART_SECONDS = 1.0
_WRITE_PAUSE_SECONDS = 0.25
_OPTIONS = {"active": "--active-active", "passive": "--active-passive --auto-failover", "quorum": "--group shop"}


class StopFault(StrEnum):
    CUT_LINK = "cut-link"
    LOSE_WITNESS = "lose-witness"
    KILL_BERLIN = "kill-berlin"
    KILL_PARIS = "kill-paris"
    """Paris stays down, and berlin starts again after its stop."""
    RESTART_PARIS = "restart-paris"
    """Paris is killed, and systemd starts it again."""
    STOP_PARIS = "stop-paris"
    """Both arrays start again."""


class Excuse(StrEnum):
    NOT_IN_SYNC = "only the lost site had all data"
    IN_DOUBT = "paris died during the handover, and may have committed it"
    NO_WITNESS = "without the witness as the arbiter, only the primary may continue"
    RESTART_WITHOUT_WITNESS = "without a witness, a primary that restarts from a mirrored pair waits for its peer"
    QEMU = "QEMU does not retry the commands in flight that an unplanned failover ends with ALUA transition"


@dataclass(frozen=True, slots=True)
class StopOutcome:
    """The number of steps before the fault, the violations of the property, and the reason for excusing them."""

    steps: int
    problems: list[str]
    excuse: Excuse | None


@dataclass(frozen=True, slots=True)
class Stop:
    """One installation, whose volume ``app`` is watched while berlin stops."""

    mode: str
    """A key of ``_OPTIONS``. With "quorum", the group has a quorum disk, which the host owns through its shim."""
    primary: str
    witness: str
    """"witness" or "nowitness"."""
    background: str
    """"calm"; "resync" if another group resyncs; or "return" if paris has just started, and ``app`` resyncs."""
    host: str
    """"multipath"; the only site to which the host has a path; or "none". At paris, the host is QEMU."""

    @property
    def name(self) -> str:
        return f"{self.mode}-{self.primary}-{self.witness}-{self.background}-{self.host}"

    @property
    def faults(self) -> list[StopFault]:
        return [each for each in StopFault if self.witness == "witness" or each is not StopFault.LOSE_WITNESS]

    @property
    def is_host_qemu(self) -> bool:
        return self.host == "paris" and self.mode != "quorum"

    @property
    def is_possible(self) -> bool:
        if self.background == "return":  # paris has lost its primaries
            return self.primary == "berlin" and (self.host != "paris" or self.mode == "active")
        return self.mode == "active" or self.host in ("multipath", "none", self.primary)

    async def run(self, fault: StopFault | None, step: int, world: World) -> StopOutcome:
        """Stop berlin, and inject ``fault`` at the step with the number ``step``."""
        return await _StopCell(self, world, fault, step).run()


_ALL_STOPS = product(
    _OPTIONS, ADDRESSES, ("witness", "nowitness"), ("calm", "resync", "return"), ("multipath", *ADDRESSES, "none")
)
STOPS = tuple(stop for each in _ALL_STOPS if (stop := Stop(*each)).is_possible)


class _StopCell:
    def __init__(self, stop: Stop, world: World, fault: StopFault | None, step: int) -> None:
        self._stop = stop
        self._world = world
        self._fault = fault
        self._step = step
        self._steps = 0
        self._is_counting = False
        self._is_exiting = False
        self._records: list[object] = []
        self._host: LinuxHost | None = None
        self._winner: HostSettings | None = None
        """The host that owns the quorum disk. The arrays fence all others from ``app``, even the administrator."""
        self._injection: asyncio.Task[None] | None = None
        self._excuse: Excuse | None = None
        self._pause_limit_seconds = FAILOVER_PAUSE_SECONDS
        self._signal_time = inf
        self._in_sync_since = inf

    async def run(self) -> StopOutcome:
        world = self._world
        await self._add_volumes()
        await self._start_host()
        await self._start_background()
        began = time.monotonic()
        if self._host is not None:
            self._host.errors.clear()

        # The stop, with its fault
        self._is_counting = True
        for earlier, later in pairwise(_SECONDS_BEFORE_SIGNAL):
            self._on_step()
            await asyncio.sleep(earlier - later)
        self._signal_time = time.monotonic()
        self._on_step()
        world.on_step = self._on_durable_step
        await self._stop_array("berlin")
        self._is_counting = False
        if self._injection is not None:
            await self._injection

        if world.sites["paris"].is_running:
            await asyncio.sleep(self._pause_limit_seconds)
            return await self._judge("paris", began, has_errors=self._has_errors())

        # No array is left. A host gets no blame for its pause until now, nor for a path that returns as a secondary.
        has_errors = self._has_errors()
        returning = ADDRESSES if self._fault is StopFault.STOP_PARIS else ["berlin"]
        world.sites["berlin"].machine.up = False  # it reboots
        await asyncio.gather(*(world.sites[name].start_and_wait() for name in returning))
        began = time.monotonic()
        await asyncio.sleep(self._pause_limit_seconds)

        replica = self._find_replica("berlin")
        assert replica is not None
        if self._fault is StopFault.KILL_PARIS and replica.is_in_doubt:
            self._excuse = Excuse.IN_DOUBT
        survivor = "paris" if "paris" in returning and replica.role is PairRole.S_VOL else "berlin"
        return await self._judge(survivor, began, has_errors=has_errors)

    # The installation

    async def _add_volumes(self) -> None:
        world = self._world
        stop = self._stop
        if stop.mode == "quorum":
            await world.must("volume add vote 1M --quorum --group shop", stop.primary)
        await world.must(f"volume add app {SIZE_BYTES} {_OPTIONS[stop.mode]}", stop.primary)
        if stop.background == "resync":
            await world.must(f"volume add bulk {SIZE_BYTES} --active-active")

    async def _start_host(self) -> None:
        world = self._world
        stop = self._stop
        sites = sorted(ADDRESSES, key=lambda site: site != stop.primary) if stop.host == "multipath" else [stop.host]
        has_quorum_disk = stop.mode == "quorum"

        if stop.host != "none":
            access = f"--group shop --near {sites[0]}" if has_quorum_disk else "--volume app"
            settings = await query(world, f"host add iqn.2026-11.org.example:host {access}")
            self._winner = settings if has_quorum_disk else None
            mapped = ["app"] if stop.host == "multipath" else []
            self._host = LinuxHost(world, settings, sites, mapped, is_qemu=stop.is_host_qemu)
            self._host.pause_seconds = _WRITE_PAUSE_SECONDS
            self._host.start("vote" if has_quorum_disk else "")
        await world.must("pair wait app protected")

        if stop.witness == "nowitness":
            self._lose_witness()
        await asyncio.sleep(2 * CHECK_SECONDS + 1)

    async def _start_background(self) -> None:
        """Start a resync from berlin: that of ``bulk`` takes 16 s, and that of ``app`` 4 s."""
        world = self._world
        if self._stop.background == "resync":
            await world.must("pair throttle bulk 64K")
            await world.must("pair split bulk")
            await fill(world, "bulk", GOOD_DATA)
            await world.must("pair resync bulk")
        elif self._stop.background == "return":
            if self._host is not None:  # it then finds its path to paris only after the container's grace time
                self._host.check_seconds = _SLOW_CHECK_SECONDS
                self._pause_limit_seconds += _SLOW_CHECK_SECONDS * (self._stop.host == "multipath")
                await asyncio.sleep(CHECK_SECONDS)
            await world.must("pair throttle app 256K")
            await self._stop_array("paris")
            await fill(world, "app", GOOD_DATA, host=self._winner)
            world.sites["paris"].start()

    def _lose_witness(self) -> None:
        for address in ADDRESSES.values():
            self._world.network.block(address, self._world.etcd.machine.name)

    def _find_replica(self, site: str) -> Replica | None:
        machine = self._world.sites[site]
        peer = machine.array.peer if machine.is_running else None
        return None if peer is None or "app" not in peer.controls else peer.controls["app"].replica

    # The stop and the fault

    async def _stop_array(self, name: str) -> None:
        """Stop an array as SIGTERM does. Return when it has exited, or has been killed."""
        site = self._world.sites[name]
        if not site.is_running:
            return

        async def stop() -> None:
            await site.process.start(site.array.prepare_stop(lambda progress: None))
            self._is_exiting = self._is_counting
            self._on_step()
            await site.stop()

        stopping = asyncio.create_task(stop())
        while site.is_running and not stopping.done():
            if not (await asyncio.wait([stopping], timeout=_WAIT_STEP_SECONDS))[0]:
                self._on_step()

    def _on_durable_step(self) -> None:
        """Count a durable step if the pair has changed since the last one. Most concern only bitmaps and events."""
        replicas = filter(None, map(self._find_replica, ADDRESSES))
        records: list[object] = [(each.state, each.record.committed, each.saving.pending_epoch) for each in replicas]
        if records != self._records:
            self._records = records
            self._on_step()

    def _on_step(self) -> None:
        if (paris := self._find_replica("paris")) is None or paris.state is not PairState.PAIR:
            self._in_sync_since = inf
        else:
            self._in_sync_since = min(self._in_sync_since, time.monotonic())

        if self._host is not None:
            self._host.write_now()  # so that a command is in flight at each step
        if self._injection is not None or not self._is_counting:
            return

        self._steps += 1
        if self._fault is not None and self._steps == self._step:
            self._world.journal.fault(self._fault)
            self._excuse = self._find_excuse(self._fault)
            self._inject(self._fault)

    def _inject(self, fault: StopFault) -> None:
        world = self._world
        crash = None
        if fault is StopFault.CUT_LINK:
            world.set_connected("berlin", "paris", is_connected=False)
        elif fault is StopFault.LOSE_WITNESS:
            self._lose_witness()
        elif fault is not StopFault.STOP_PARIS:
            crash = world.sites[fault.partition("-")[2]].freeze(loses_power=False)

        async def complete() -> None:
            if crash is not None:
                crash()
            if fault is StopFault.STOP_PARIS:
                await self._stop_array("paris")
            elif fault is StopFault.RESTART_PARIS:
                await asyncio.sleep(_RESTART_SECONDS)
                await world.sites["paris"].start_and_wait()

        # The caller may be an array, which must not take this task with it.
        self._injection = world.loop.create_task(complete(), context=Context())

    # The verdict

    def _find_excuse(self, fault: StopFault) -> Excuse | None:
        """Return the reason why the rules may allow no array to serve ``app`` after ``fault``, if that comes now."""
        berlin = self._find_replica("berlin")
        paris = self._find_replica("paris")
        if berlin is None or fault in (StopFault.LOSE_WITNESS, StopFault.STOP_PARIS):
            return None
        is_witness_arbiter = all(
            each is not None and each.current.arbiter is Arbiter.WITNESS for each in (berlin, paris)
        )
        is_paris_primary = paris is not None and paris.role is PairRole.P_VOL

        if fault is StopFault.KILL_PARIS:
            if is_paris_primary and paris is not None and paris.state is not PairState.PAIR:
                return Excuse.NOT_IN_SYNC
            if (coming := berlin.saving.pending_epoch) is not None and coming.state is PairState.PSUE:
                return Excuse.IN_DOUBT
            if is_witness_arbiter:
                return None
            if is_paris_primary:
                return Excuse.NO_WITNESS
            is_exiting_as_arbiter = self._is_exiting and berlin.is_failover_ready
            return Excuse.RESTART_WITHOUT_WITNESS if is_exiting_as_arbiter else None

        if fault is StopFault.RESTART_PARIS:
            return Excuse.RESTART_WITHOUT_WITNESS if self._stop.witness == "nowitness" else None

        if is_paris_primary:
            return None
        if paris is None or paris.state is not PairState.PAIR:
            return Excuse.NOT_IN_SYNC

        # A handover needs no witness, so there is no excuse for a group that is still here when a container is killed.
        now = time.monotonic()
        is_overdue = now - self._signal_time >= CONTAINER_GRACE_SECONDS and now - self._in_sync_since >= 1
        return None if is_witness_arbiter or is_overdue else Excuse.NO_WITNESS

    def _has_errors(self) -> bool:
        return self._host is not None and bool(self._host.errors)

    async def _judge(self, survivor: str, began: float, *, has_errors: bool) -> StopOutcome:
        stop = self._stop
        host = self._host
        is_undisturbed = self._fault in (None, StopFault.LOSE_WITNESS)
        problems = []

        # An excuse covers only an outage, with its consequences.
        excuse = None
        if not await is_writable(self._world, "app", survivor, self._winner):
            problems.append(f"{survivor} does not serve app")
            excuse = self._excuse
        if stop.background == "resync" and is_undisturbed and not await is_writable(self._world, "bulk", survivor):
            problems.append(f"{survivor} does not serve bulk")

        if host is not None and stop.host in ("multipath", survivor) and not problems:
            times = [began, *(each for each in host.write_times if each > began), time.monotonic()]
            pause_seconds = max(later - earlier for earlier, later in pairwise(times))
            is_planned = is_undisturbed and stop.background == "calm"
            if pause_seconds > (PLANNED_PAUSE_SECONDS if is_planned else self._pause_limit_seconds):
                problems.append(f"the host has paused for {pause_seconds:.1f} s")

        if has_errors:
            is_failover = self._fault in (StopFault.CUT_LINK, StopFault.KILL_BERLIN, StopFault.RESTART_PARIS)
            if not problems and stop.is_host_qemu and is_failover:
                excuse = Excuse.QEMU
            problems.append("the host has had an I/O error")
        return StopOutcome(self._steps, problems, excuse)
