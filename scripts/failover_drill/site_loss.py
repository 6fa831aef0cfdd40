"""The last act: hosts at both sites write one stretched volume, site A is lost, and site B goes on by itself."""

import asyncio
import itertools
import time
from contextlib import AsyncExitStack, suppress
from pathlib import Path

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.transport import IscsiSession
from scripts.failover_drill import scenario
from scripts.failover_drill.broker import free_port
from scripts.failover_drill.checks import Check, Statuses, records_readable, states_are
from scripts.failover_drill.disk import Disk
from scripts.failover_drill.processes import ChildProcess, end_all
from scripts.failover_drill.proof import read_records
from scripts.failover_drill.records import Record
from scripts.failover_drill.report import Timeline, Told
from scripts.failover_drill.scenario import NUMBERS, STRETCHED_PAIR, Site, Timing, initiator_name
from scripts.failover_drill.sites import EXAMPLES, ArrayView, CopyPorts, Portal, start_array
from scripts.failover_drill.waiting import until
from scripts.failover_drill.witness import embedded_command, start_witness
from storage_model.pair_state import PairRole, PairState
from storage_model.protocol.pair_cdb import PairOut
from storage_model.protocol.pair_status import Arbiter

LOST, LEFT = Site.A, Site.B
"""The lost site has the P-VOL, so that more has to happen than that the other one goes on."""
_WITNESS_IN_EXAMPLES = "http://127.0.0.1:2379"
_PATIENCE = 25.0
"""An array holds a command for 20 s at most while it finds out who goes on."""


class _Writer:
    """A host that writes every second record of the volume; the host at the other site writes those between."""

    def __init__(self, site: Site, session: IscsiSession, interval: float, first: int) -> None:
        self.acknowledged: list[int] = []
        self.longest = 0.0
        """How long one write has taken, in seconds."""
        self._site = site
        self._session = session
        self._interval = interval
        self._numbers = itertools.count(first, len(Site))
        self._task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        disk = Disk(self._session, STRETCHED_PAIR.lun, _PATIENCE)
        for number in self._numbers:
            began = time.monotonic()
            await disk.write(number, Record(STRETCHED_PAIR.p_volume, NUMBERS[self._site].host, number).encode())
            self.longest = max(self.longest, time.monotonic() - began)
            self.acknowledged.append(number)
            await asyncio.sleep(self._interval)

    def written(self) -> int:
        """How many records are acknowledged. Raises what ended it: CommandFailed or SessionError."""
        if self._task.done():
            self._task.result()
        return len(self.acknowledged)

    async def end(self) -> None:
        self._task.cancel()
        self._session.close()
        await asyncio.gather(self._task, return_exceptions=True)


class SiteLoss:
    """Two arrays with one stretched volume, a host at each, and etcd as the witness; all of them its own."""

    def __init__(self, directory: Path, timing: Timing, timeline: Timeline) -> None:
        self._directory = directory
        self._timing = timing
        self._timeline = timeline
        self._witness_port = free_port()
        listen = {site: ("127.0.0.1", free_port()) for site in Site}
        self._ports = {site: CopyPorts(listen[site], listen[site.other]) for site in Site}
        self._children: list[ChildProcess] = []
        self._arrays: dict[Site, ChildProcess] = {}
        self._portals: dict[Site, Portal] = {}
        self._views: dict[Site, ArrayView] = {}
        self._hosts: dict[Site, _Writer] = {}
        self._acknowledged: set[int] = set()
        self._next = {site: first for first, site in enumerate(Site)}

    async def run(self) -> list[Check]:
        """Raises PairvolError when it cannot go on."""
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._close)
            self._timeline.progress("starting a witness (etcd), and two arrays with a stretched volume")
            self._directory.mkdir()
            deadline = self._timing.start_up_deadline
            command = embedded_command(self._directory, self._witness_port)
            self._children.append(await start_witness(command, self._directory, self._witness_port, deadline))
            await asyncio.gather(*(self._open_array(site) for site in Site))
            await self._write_at_both()
            waited = await self._lose_site()
            return [
                Check(
                    f"site {LOST} is lost: site {LEFT} goes on by itself",
                    waited < self._timing.step_deadline,
                    f"one write of host {NUMBERS[LEFT].host} took {waited:.1f} s, and none failed",
                ),
                *await self._site_returns(),
            ]

    async def _open_array(self, site: Site) -> None:
        """Start it, or start it again on the state that it left."""
        config = self._directory / f"stretched-{site.lower()}.toml"
        text = (EXAMPLES / config.name).read_text()
        config.write_text(text.replace(_WITNESS_IN_EXAMPLES, f"http://127.0.0.1:{self._witness_port}"))
        array, portal = await start_array(
            site, config, self._directory, self._ports[site], self._timing.start_up_deadline, ("127.0.0.1", 0)
        )
        self._children.append(array)
        self._arrays[site], self._portals[site] = array, portal
        self._views[site] = await ArrayView.open(array.name, portal)

    async def _open_host(self, site: Site) -> None:
        portal = self._portals[site]
        session = await IscsiSession.connect(*portal.address, portal.target_name, initiator_name(site))
        self._hosts[site] = _Writer(site, session, self._timing.record_interval, self._next[site])

    async def _end_host(self, site: Site) -> None:
        host = self._hosts.pop(site)
        await host.end()
        self._acknowledged.update(host.acknowledged)
        self._next[site] = host.acknowledged[-1] + len(Site)

    async def _statuses(self) -> Statuses:
        lun = STRETCHED_PAIR.lun
        return {site: await self._views[site].status(lun) if self._arrays[site].running else None for site in Site}

    async def _mirroring(self) -> Statuses:
        """Until both halves are equal, and the witness knows it."""

        def mirroring(statuses: Statuses) -> bool:
            return all(status is not None and status.arbiter is Arbiter.WITNESS for status in statuses.values())

        return await until("the stretched pair mirrors", self._statuses, mirroring, self._timing.step_deadline)

    # ----------------------------------------------------------------------------------------------------- what happens

    async def _write_at_both(self) -> None:
        def linked(statuses: Statuses) -> bool:
            return all(status is not None and scenario.link_up(status) for status in statuses.values())

        await until("the remote-copy link is up", self._statuses, linked, self._timing.step_deadline)
        await self._views[LOST].pair_control(STRETCHED_PAIR.lun, PairOut.CREATE)
        await self._mirroring()
        for site in Site:
            await self._open_host(site)
        await asyncio.sleep(self._timing.normal_running)
        told = [
            Told(f"host {NUMBERS[site].host}", f"{host.written()} records, through array {NUMBERS[site].array}")
            for site, host in self._hosts.items()
        ]
        self._timeline.figure(scenario.STRETCHED, None, told, [(STRETCHED_PAIR, await self._statuses())])

    async def _lose_site(self) -> float:
        """How long the host at the other site waited for one write, in seconds."""
        other = self._hosts[LEFT]
        other.longest = 0.0
        await self._arrays[LOST].kill()
        await self._end_host(LOST)
        before = other.written()

        def goes_on(statuses: Statuses) -> bool:
            left = statuses[LEFT]
            # One more may have been mirrored before the site was lost.
            return left is not None and left.role is PairRole.P_VOL and other.written() > before + 1

        statuses = await until(f"site {LEFT} goes on", self._statuses, goes_on, self._timing.step_deadline)
        told = [
            Told("etcd", f"says that array {NUMBERS[LEFT].array} goes on alone"),
            Told(f"host {NUMBERS[LEFT].host}", f"writes again after {other.longest:.1f} s"),
        ]
        self._timeline.figure(scenario.SITE_LOST, None, told, [(STRETCHED_PAIR, statuses)])
        return other.longest

    async def _site_returns(self) -> list[Check]:
        await self._open_array(LOST)
        statuses = await self._mirroring()
        await self._open_host(LOST)
        returned = self._hosts[LOST]
        await until("the host that is back writes", self._statuses, lambda _: returned.written() > 0, _PATIENCE)
        told = [Told(f"host {NUMBERS[LOST].host}", "writes again, through its own array")]
        self._timeline.figure(scenario.SITE_BACK, None, told, [(STRETCHED_PAIR, statuses)])
        for site in list(self._hosts):
            await self._end_host(site)
        states = states_are(f"stretched pair {STRETCHED_PAIR.title}", frozenset({PairState.PAIR}), statuses)
        return [states, *[await self._readable_at(site) for site in Site]]

    async def _readable_at(self, site: Site) -> Check:
        volume, disk = STRETCHED_PAIR.p_volume, self._views[site].disks[STRETCHED_PAIR.lun]
        found = await read_records(disk, volume, max(self._acknowledged))
        return records_readable(volume, self._acknowledged, found, f"array {NUMBERS[site].array}")

    async def _close(self) -> None:
        for host in self._hosts.values():
            await host.end()
        for view in self._views.values():
            with suppress(SessionError):
                await view.close()
        await end_all(self._children)
