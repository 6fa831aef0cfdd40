"""The demo's controller: it steps through Figures 7-13, injects a failure after Figure 11, and checks the outcome."""

import asyncio
import random
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from scripts.failover_drill import checks, scenario
from scripts.failover_drill.checks import Check, RaceSeries, Statuses, owner_site
from scripts.failover_drill.node_protocol import Event, Fields, Order
from scripts.failover_drill.proof import Proof
from scripts.failover_drill.races import run_races
from scripts.failover_drill.report import Timeline, TimelineEntry, node_entries
from scripts.failover_drill.scenario import DATA_PAIRS, QUORUM, Failure, PairedVolume, Site, Timing
from scripts.failover_drill.site_loss import SiteLoss
from scripts.failover_drill.sites import DrillFailed, until
from scripts.failover_drill.stage import Stage
from scripts.failover_drill.web_ui import WebUi
from scripts.harness.broker import BrokerKind
from scripts.harness.witness import WitnessKind
from storage_model.errors import PairvolError
from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairOption, PairOut
from target.faults.proxy import CutMode

_START_LEAD = 0.1
_DECIDED = {Event.RESERVE, Event.OWNERSHIP_LOST, Event.QUORUM_LOST, Event.BROKEN}
_RACE_EVENTS = frozenset({*_DECIDED, Event.PEER_LOST, Event.RESET})
_SETTLED = {Event.TAKEOVER_DONE, Event.RETIRED, Event.BROKEN}


@dataclass(frozen=True, slots=True)
class Options:
    """The options of a demo run.

    If ``races`` is not 0, only that many startup races run. ``first`` gives one host a head start in every race.
    Without ``shims`` the hosts connect directly to the arrays, and the demo must fail. ``site_loss`` enables part 2.
    """

    failure: Failure = Failure.HEARTBEAT
    races: int = 0
    seed: int = 0
    first: Site | None = None
    broker: BrokerKind = BrokerKind.EMBEDDED
    witness: WitnessKind = WitnessKind.BUILT_IN
    shims: bool = True
    site_loss: bool = True
    watch: bool = False
    """Serve the web UI, wait for a browser before the first step, and wait for Ctrl-C after the last."""
    timing: Timing = field(default_factory=Timing)


async def _wait_for_ctrl_c(timeline: Timeline, prompt: str) -> None:
    """Print the prompt and return at SIGINT, which is a normal exit here."""
    loop, pressed = asyncio.get_running_loop(), asyncio.Event()
    loop.add_signal_handler(signal.SIGINT, pressed.set)
    try:
        timeline.prompt(prompt)
        await pressed.wait()
    finally:
        loop.remove_signal_handler(signal.SIGINT)


class Drill:
    """One run of the demo."""

    def __init__(self, options: Options, directory: Path, timeline: Timeline) -> None:
        self._options = options
        self._directory = directory
        self._timeline = timeline
        self._random = random.Random(options.seed)
        self._event_counts: dict[Site, int] = dict.fromkeys(Site, 0)
        self._pending_events: list[tuple[Site, Fields]] = []
        self._figure_checks: list[Check] = []
        self._checks: list[Check] = []
        self._stage: Stage | None = None
        self._web_ui = WebUi() if options.watch else None

    @property
    def stage(self) -> Stage:
        assert self._stage is not None, "the stage is opened first"
        return self._stage

    def events(self) -> list[tuple[Site, Fields]]:
        """Return all events that the nodes have reported. They remain available after the processes have exited."""
        return self._stage.events() if self._stage else []

    async def run(self) -> bool:
        """Return True if every check passed. Raises PairvolError if a process does not start."""
        async with AsyncExitStack() as stack:
            if self._web_ui:
                await stack.enter_async_context(self._web_ui.serving())
            processes = await stack.enter_async_context(AsyncExitStack())
            await self._quorum_part(processes)
            if self._options.site_loss:
                await processes.aclose()
                await self._site_loss_part(processes)
            has_passed = self._timeline.proof(self._checks)
            if self._web_ui:
                await _wait_for_ctrl_c(
                    self._timeline, f"The web UI stays at {self._web_ui.url} until you press Ctrl-C."
                )
        return has_passed

    async def _quorum_part(self, processes: AsyncExitStack) -> None:
        options = self._options
        self._timeline.part(
            "Part 1: a quorum disk that spans both sites",
            "Two cluster hosts race for the disk with SCSI RESERVE. A proxy on each host (the shim) ensures",
            "that at most one wins. Figure numbers refer to patent application JP2003-76592A.",
        )
        self._timeline.progress("starting an MQTT broker for heartbeats, two arrays, two shims and two hosts")
        self._stage = await Stage.open(
            self._directory,
            options.timing,
            processes,
            broker=options.broker,
            hesitation={site: self._hesitation(site) for site in Site},
            shims=options.shims,
            web_ui=self._web_ui,
        )
        if self._web_ui:
            self._timeline.prompt(f"Waiting for a browser: open {self._web_ui.url} to start, or press Ctrl-C to quit.")
            await self._web_ui.opened.wait()
            await self._timeline.pause()
        with self._errors_as_failed_check("part 1"):
            await (self._race_series() if options.races else self._figures())

    async def _site_loss_part(self, processes: AsyncExitStack) -> None:
        options = self._options
        self._timeline.part(
            "Part 2: the loss of a site",
            "A stretched pair is active/active: hosts write to both arrays. If the arrays lose contact, a",
            "witness breaks the tie. The arrays restart with a new configuration for this part.",
        )
        part = SiteLoss(self._directory / "stretched", options.timing, self._timeline, options.witness, self._web_ui)
        with self._errors_as_failed_check("part 2"):
            await part.start(processes)
            self._checks += await part.run()

    @contextmanager
    def _errors_as_failed_check(self, part: str) -> Iterator[None]:
        try:
            yield
        except PairvolError as error:
            self._checks.append(Check(f"{part} runs to completion", False, str(error)))

    def _hesitation(self, site: Site) -> float:
        first = self._options.first
        return self._options.timing.head_start if first is not None and site is not first else 0.0

    async def _until(self, what: str, condition: Callable[[Statuses], bool], pair: PairedVolume = QUORUM) -> Statuses:
        return await until(what, lambda: self.stage.statuses(pair), condition, self.stage.timing.step_deadline)

    async def _until_state(self, state: PairState, pair: PairedVolume = QUORUM) -> Statuses:
        def reached(statuses: Statuses) -> bool:
            return all(status.state is state for status in statuses.values() if status)

        return await self._until(f"pair {pair.name} is in {state.name}", reached, pair)

    async def _order(self, site: Site, order: Order, **fields: object) -> Fields:
        return await self.stage.nodes[site].order(order, self.stage.timing.step_deadline, **fields)

    def _new_entries(self, names: frozenset[Event] = frozenset(Event)) -> list[TimelineEntry]:
        """Return timeline entries for the unreported node events of the types in ``names``. Others remain pending."""
        for site, node in self.stage.nodes.items():
            self._pending_events += [(site, event) for event in node.events[self._event_counts[site] :]]
            self._event_counts[site] = len(node.events)
        now = [item for item in self._pending_events if item[1]["event"] in names]
        self._pending_events = [item for item in self._pending_events if item[1]["event"] not in names]
        return node_entries(now)

    async def _show(self, figure: scenario.Figure, quorum: Statuses, entries: Iterable[TimelineEntry] = ()) -> None:
        """Print and check a figure whose quorum pair states do not depend on the failure."""
        self._timeline.figure(figure, quorum, [*entries, *self._new_entries()])
        self._figure_checks.append(checks.figure_holds(figure, quorum))
        await self._timeline.pause()

    async def _figures(self) -> None:
        await self._figure_7(DATA_PAIRS)
        owner = await self._start()
        await self._figure_8(owner)
        await self._figure_9()
        await self._figure_10(owner)
        before = await self._figure_11()
        self._checks.append(checks.all_held("Figures 7 to 11: quorum0 is in the expected state", self._figure_checks))
        proof = Proof(self.stage, self._options.failure, owner, before, await self._fail())
        decided = await self._until_decided(proof)
        title = proof.expectation.outcome.value
        self._timeline.figure(scenario.FIGURE_12, decided, self._new_entries(_RACE_EVENTS), title=title)
        await self._timeline.pause()
        await self._figure_13(proof)
        await self._timeline.pause()
        self._checks += await proof.checks()
        if proof.expectation.repaired is not None:
            await self._repair(proof, proof.expectation.repaired)

    async def _figure_7(self, data_pairs: tuple[PairedVolume, ...]) -> None:
        """Create the pairs and split the quorum pair as the operator, while the cluster is stopped."""
        self._timeline.progress("creating the pairs and running the initial copy")
        pairs = (QUORUM, *data_pairs)
        for pair in pairs:
            await self._until("the replication link is up", _link_up, pair)
            # OVERWRITE, because the hosts are already logged in to the volumes that become S-VOLs.
            await self.stage.views[pair.home].pair_control(pair.lun, PairOut.CREATE, PairOption.OVERWRITE)
        for pair in pairs:
            await self._until_state(PairState.PAIR, pair)
        await self.stage.views[QUORUM.home].pair_control(QUORUM.lun, PairOut.SPLIT)
        names = ", ".join(pair.name for pair in pairs)
        entries = [
            TimelineEntry("operator", f"created pairs {names}"),
            TimelineEntry("operator", f"split pair {QUORUM.name}"),
        ]
        await self._show(scenario.FIGURE_7, await self._until_state(PairState.PSUS), entries)

    async def _start(self) -> Site:
        """Make both hosts send RESERVE at the same time, apart from random jitter. Return the winner's site."""
        at = time.monotonic() + _START_LEAD
        jitter = self.stage.timing.start_jitter
        orders = {site: at + self._hesitation(site) + self._random.uniform(0.0, jitter) for site in Site}
        answers = await asyncio.gather(*(self._order(site, Order.START, at=moment) for site, moment in orders.items()))
        good = [site for site, answer in zip(orders, answers, strict=True) if answer["good"]]
        statuses = await self.stage.statuses(QUORUM)
        await self._show(scenario.START, statuses)
        self._checks.append(checks.one_winner("start", good))
        if len(good) != 1:
            raise DrillFailed(f"the start race had {len(good)} winners, so no cluster can form")
        self._checks.append(
            Check("start: the winner owns the quorum pair", owner_site(statuses) is good[0], checks.replicas(statuses))
        )
        return good[0]

    async def _figure_8(self, owner: Site) -> None:
        await self._order(owner, Order.MANAGE)
        await self._show(scenario.FIGURE_8, await self._until_state(PairState.PAIR))

    async def _figure_9(self) -> None:
        await asyncio.gather(*(self._order(site, Order.MOUNT) for site in Site))
        await self._show(scenario.FIGURE_9, await self.stage.statuses(QUORUM))

    async def _figure_10(self, owner: Site) -> None:
        await self._order(owner, Order.ARM)
        await self._show(scenario.FIGURE_10, await self._until_state(PairState.PSUS))

    async def _figure_11(self) -> Statuses:
        """Let the cluster run normally, and return the quorum pair's status before the failure."""
        deadline = self.stage.timing.step_deadline
        await asyncio.gather(*(node.wait_for({Event.PEER_SEEN}, deadline) for node in self.stage.nodes.values()))
        await asyncio.sleep(self.stage.timing.normal_running)
        statuses = await self.stage.statuses(QUORUM)
        counts = self.stage.acknowledged()
        entries = [
            TimelineEntry(pair.home.host, f"wrote {len(counts.get(pair.p_volume, ()))} records to {pair.name}")
            for pair in DATA_PAIRS
        ]
        await self._show(scenario.FIGURE_11, statuses, entries)
        return statuses

    async def _fail(self) -> dict[Site, int]:
        """Inject the failure. Return the number of events that each node had reported before it."""
        stage, failure = self.stage, self._options.failure
        event_counts = {site: len(node.events) for site, node in stage.nodes.items()}
        if failure in (Failure.HEARTBEAT, Failure.LINK):
            for cable in stage.cables.heartbeat.values():
                cable.cut(CutMode.SILENT)
        if failure is Failure.LINK:
            for cable in stage.cables.link.values():
                cable.cut(CutMode.SILENT)
        if failure.dead_host is not None:
            await stage.kill_host(failure.dead_host)
        if failure.dead_array is not None:
            await stage.arrays[failure.dead_array].kill()
        self._timeline.figure(scenario.FAILURE, await stage.statuses(QUORUM), title=failure.description)
        return event_counts

    async def _until_decided(self, proof: Proof) -> Statuses:
        """Wait until every running host has a race result and the quorum pair is in the expected state."""
        deadline = self.stage.timing.step_deadline
        running = [site for site in Site if self.stage.is_host_running(site)]
        await asyncio.gather(
            *(self.stage.nodes[site].wait_for(_DECIDED, deadline, proof.event_counts[site]) for site in running)
        )
        return await self._until_state(proof.expectation.quorum)

    async def _figure_13(self, proof: Proof) -> None:
        """Wait until the winner has taken over and the loser has stopped (¶61), run briefly, and stop the writes."""
        stage, deadline = self.stage, self.stage.timing.step_deadline
        running = [site for site in Site if stage.is_host_running(site)]
        await asyncio.gather(
            *(stage.nodes[site].wait_for(_SETTLED, deadline, proof.event_counts[site]) for site in running)
        )
        await asyncio.sleep(stage.timing.after_takeover)
        data = [(pair, await self._until_state(proof.expectation.data, pair)) for pair in DATA_PAIRS]
        await proof.quiesce()
        title = "the winner takes over all volumes and applications" if proof.expectation.takeover else "no takeover"
        self._timeline.figure(scenario.FIGURE_13, await stage.statuses(QUORUM), self._new_entries(), data, title)

    async def _repair(self, proof: Proof, quorum_state: PairState) -> None:
        """Restart the array or restore the link, wait for the automatic resync, and check the data at both arrays."""
        stage, dead = self.stage, self._options.failure.dead_array
        entries = []
        if dead is not None:
            await stage.open_array(dead)
            entries.append(TimelineEntry("operator", f"restarted {dead.array}"))
        else:
            for cable in stage.cables.link.values():
                cable.restore()
            entries.append(TimelineEntry("operator", "restored the replication link"))
        for pair in DATA_PAIRS:
            await self._until("the replication link is up", _link_up, pair)
        quorum = await self._until_state(quorum_state)
        data = [(pair, await self._until_state(PairState.PAIR, pair)) for pair in DATA_PAIRS]
        self._timeline.figure(scenario.REPAIR, quorum, [*entries, *self._new_entries()], data)
        await self._timeline.pause()
        self._checks += await proof.checks_after_repair(quorum)

    async def _race_series(self) -> None:
        await self._figure_7(())
        self._timeline.progress(f"{self._options.races} start races")
        races = await run_races(self.stage, self._options.races, self._random, self._timeline)
        series = RaceSeries.of(races)
        self._timeline.races(series)
        self._checks += series.checks()


def _link_up(statuses: Statuses) -> bool:
    return all(status is not None and scenario.link_up(status) for status in statuses.values())
