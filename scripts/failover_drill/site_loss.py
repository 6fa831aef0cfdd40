"""Part 2: hosts at both sites write to one stretched volume, site A is lost, and site B takes over."""

import asyncio
import itertools
import time
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from pathlib import Path

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.transport import IscsiSession
from scripts.failover_drill import scenario
from scripts.failover_drill.checks import Check, Statuses, records_readable, states_are
from scripts.failover_drill.disk import Disk
from scripts.failover_drill.proof import read_records
from scripts.failover_drill.records import Record
from scripts.failover_drill.report import Timeline, TimelineEntry
from scripts.failover_drill.scenario import STRETCHED_PAIR, Site, Timing, initiator_name
from scripts.failover_drill.sites import EXAMPLES, ArrayView, CopyPorts, demo_array, until
from scripts.failover_drill.web_ui import WebUi
from scripts.harness.witness import EtcdProcess, WitnessKind, WitnessProcess
from storage_model.pair.states import Arbiter, PairRole, PairState
from storage_model.protocol.pair_cdb import PairOut
from target.harness.arrays import Array
from target.harness.processes import free_port

LOST, LEFT = Site.A, Site.B
"""The lost site has the P-VOL, so the surviving S-VOL must take over, which is the harder case."""
_WITNESS_IN_EXAMPLES = "http://127.0.0.1:2379"
_COMMAND_TIMEOUT_SECONDS = 25.0
"""The hosts' command timeout. An array holds a command for at most 20 s during a tiebreak."""


class _Writer:
    """A host that writes every second record of the volume. The host at the other site writes the others."""

    def __init__(self, site: Site, session: IscsiSession, interval: float, first: int) -> None:
        self.acknowledged: list[int] = []
        self.longest = 0.0
        """The duration of the slowest write so far, in seconds."""
        self._site = site
        self._session = session
        self._interval = interval
        self._numbers = itertools.count(first, len(Site))
        self._task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        disk = Disk(self._session, STRETCHED_PAIR.lun, _COMMAND_TIMEOUT_SECONDS)
        for number in self._numbers:
            began = time.monotonic()
            await disk.write(number, Record(STRETCHED_PAIR.p_volume, self._site.number, number).encode())
            self.longest = max(self.longest, time.monotonic() - began)
            self.acknowledged.append(number)
            await asyncio.sleep(self._interval)

    def written(self) -> int:
        """Return the number of acknowledged records. Raises CommandFailed or SessionError if a write has failed."""
        if self._task.done():
            self._task.result()
        return len(self.acknowledged)

    async def end(self) -> None:
        self._task.cancel()
        self._session.close()
        await asyncio.gather(self._task, return_exceptions=True)


class SiteLoss:
    """Two arrays with one stretched volume, a host at each, and a witness."""

    def __init__(
        self, directory: Path, timing: Timing, timeline: Timeline, witness: WitnessKind, web_ui: WebUi | None
    ) -> None:
        self._witness = witness
        self._web_ui = web_ui
        self._directory = directory
        self._timing = timing
        self._timeline = timeline
        self._arrays: dict[Site, Array] = {}
        self._views: dict[Site, ArrayView] = {}
        self._hosts: dict[Site, _Writer] = {}
        self._acknowledged: set[int] = set()
        self._next = {site: first for first, site in enumerate(Site)}

    async def start(self, stack: AsyncExitStack) -> None:
        """Start the witness and both arrays; ``stack`` stops them. Raises PairvolError."""
        self._timeline.progress(f"starting the witness ({self._witness}) and two arrays with a stretched volume")
        self._directory.mkdir()
        witness_type = EtcdProcess if self._witness is WitnessKind.ETCD else WitnessProcess
        witness = await stack.enter_async_context(witness_type(self._directory))
        stack.push_async_callback(self._close)
        listen = {site: ("127.0.0.1", free_port()) for site in Site}
        for site in Site:
            example = (EXAMPLES / f"active-active-{site.lower()}.toml").read_text(encoding="utf-8")
            config = example.replace(_WITNESS_IN_EXAMPLES, witness.direct_url)
            ports, deadline = CopyPorts(listen[site], listen[site.other]), self._timing.start_up_deadline
            options = self._web_ui.array_options(site) if self._web_ui else ()
            self._arrays[site] = demo_array(site, config, self._directory, ports, deadline, *options)
        await asyncio.gather(*(self._open_array(site) for site in Site))

    async def run(self) -> list[Check]:
        """Lose site A, restart it, and return the checks. Raises PairvolError if a step fails."""
        await self._write_at_both()
        await self._timeline.pause()
        waited = await self._lose_site()
        await self._timeline.pause()
        takeover = Check(
            f"site loss: site {LEFT} takes over automatically",
            waited < self._timing.step_deadline,
            f"the slowest write of {LEFT.host} took {waited:.1f} s, and no write failed",
        )
        return [takeover, *await self._site_returns()]

    async def _open_array(self, site: Site) -> None:
        """Start or restart the array of ``site``, and log in as the operator."""
        self._views[site] = await ArrayView.open(await self._arrays[site].start())

    async def _open_host(self, site: Site) -> None:
        session = await self._arrays[site].connect(initiator_name(site))
        host = self._hosts[site] = _Writer(site, session, self._timing.record_interval, self._next[site])
        await until(f"{site.host} writes", self._statuses, lambda _: host.written() > 0, self._timing.step_deadline)

    async def _end_host(self, site: Site) -> None:
        host = self._hosts.pop(site)
        await host.end()
        self._acknowledged.update(host.acknowledged)
        self._next[site] = host.acknowledged[-1] + len(Site)

    async def _statuses(self) -> Statuses:
        lun = STRETCHED_PAIR.lun
        return {site: await self._views[site].status(lun) if self._arrays[site].running else None for site in Site}

    async def _mirroring(self) -> Statuses:
        """Wait until the pair is failover-ready: both arrays report the witness as the arbiter."""

        def mirroring(statuses: Statuses) -> bool:
            return all(status is not None and status.arbiter is Arbiter.WITNESS for status in statuses.values())

        return await until(
            "the stretched pair is failover-ready", self._statuses, mirroring, self._timing.step_deadline
        )

    async def _write_at_both(self) -> None:
        def linked(statuses: Statuses) -> bool:
            return all(status is not None and scenario.link_up(status) for status in statuses.values())

        await until("the replication link is up", self._statuses, linked, self._timing.step_deadline)
        await self._views[LOST].pair_control(STRETCHED_PAIR.lun, PairOut.CREATE)
        await self._mirroring()
        for site in Site:
            await self._open_host(site)
        await asyncio.sleep(self._timing.normal_running)
        entries = [
            TimelineEntry(site.host, f"wrote {host.written()} records through {site.array}")
            for site, host in self._hosts.items()
        ]
        self._timeline.figure(scenario.STRETCHED, None, entries, [(STRETCHED_PAIR, await self._statuses())])

    async def _lose_site(self) -> float:
        """Kill site A and wait for the takeover. Return the duration of site B's slowest write, in seconds."""
        other = self._hosts[LEFT]
        other.longest = 0.0
        await self._arrays[LOST].kill()
        await self._end_host(LOST)
        before = other.written()

        def has_taken_over(statuses: Statuses) -> bool:
            left = statuses[LEFT]
            # One more write may have been mirrored before the site was lost, so wait for two.
            return left is not None and left.role is PairRole.P_VOL and other.written() > before + 1

        statuses = await until(f"site {LEFT} takes over", self._statuses, has_taken_over, self._timing.step_deadline)
        entries = [
            TimelineEntry("witness", f"{LEFT.array} won the tiebreak"),
            TimelineEntry(LEFT.host, f"writes resumed after {other.longest:.1f} s"),
        ]
        self._timeline.figure(scenario.SITE_LOST, None, entries, [(STRETCHED_PAIR, statuses)])
        return other.longest

    async def _site_returns(self) -> list[Check]:
        await self._open_array(LOST)
        statuses = await self._mirroring()
        await self._open_host(LOST)
        entries = [TimelineEntry(LOST.host, f"writes resumed through {LOST.array}")]
        self._timeline.figure(scenario.SITE_BACK, None, entries, [(STRETCHED_PAIR, statuses)])
        await self._timeline.pause()
        for site in list(self._hosts):
            await self._end_host(site)
        states = states_are(
            f"site loss: after the resync, {STRETCHED_PAIR.name}", frozenset({PairState.PAIR}), statuses
        )
        return [states, *[await self._readable_at(site) for site in Site]]

    async def _readable_at(self, site: Site) -> Check:
        volume, disk = STRETCHED_PAIR.p_volume, self._views[site].disks[STRETCHED_PAIR.lun]
        found = await read_records(disk, volume, max(self._acknowledged))
        check = records_readable(STRETCHED_PAIR.name, self._acknowledged, found, site.array)
        return replace(check, name=f"site loss: {check.name} on {site.array}")

    async def _close(self) -> None:
        for host in self._hosts.values():
            await host.end()
        for view in self._views.values():
            with suppress(SessionError):
                await view.close()
        await asyncio.gather(*(array.stop() for array in self._arrays.values()))
