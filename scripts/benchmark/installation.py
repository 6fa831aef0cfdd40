"""A large installation that is built by commands, and a host's longest waits during reports, a stop and a site loss.

Besides its active/active volumes, it has the cluster of ``pacemaker.md``: a quorum disk, a data volume and two nodes.
"""

import asyncio
import re
import time
import urllib.request
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, closing, suppress
from functools import partial

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.named_commands import build_command
from scripts.benchmark.figures import Figure, Figures
from scripts.benchmark.measured_sites import ACTIVE_ACTIVE, DATA_LUN, HOST, TIMEOUT_SECONDS, MeasuredSites, Setup
from scripts.benchmark.programs import seconds_of
from scripts.benchmark.rows import MIB
from storage_model.standards.scsi_pages import VpdPage
from storage_model.standards.scsi_task import ScsiStatus
from target.api.health_report import Level
from target.api.protocol import JsonObject
from target.assembly.command_table import COMMANDS
from target.demo.disk import DemoDisk
from target.testing.harness.arrays import Program
from target.testing.harness.processes import ProcessFailed, free_port
from target.testing.harness.waiting import wait_until
from tests.support.managed_sites import ManagedSite

_VOLUMES = 500
_VOLUMES_WITH_SNAPSHOTS = 100
_SNAPSHOTS = 31
_VOLUME_BYTES = 16 * MIB
_PAUSE_SECONDS = 0.01
_PAGES = "/", "/status.json", "/load.json", "/metrics"
_ARGUMENTS: Mapping[str, JsonObject] = {
    "status": {"verbose": True, "progress": True},
    "pair wait": {"name": "v0", "state": "protected"},
    "pair usage": {"pairs": ["v0"]},
}
_IDENTIFY = build_command("INQUIRY", page_code=VpdPage.DEVICE_IDENTIFICATION, read=255)  # for the WWID, as in a scan
_STANDBY = f"{HOST}-standby"


class _Writer:
    """A multipath host that writes a counter to one volume, and notes the longest time that a write has taken."""

    def __init__(self, paths: Sequence[Program], lun: int, name: str = HOST) -> None:
        self._paths = paths
        self._lun = lun
        self._name = name
        self._sessions: dict[Program, IscsiSession] = {}
        self._written = 0
        self._longest_seconds = 0.0

    async def log_in(self) -> None:
        """Restore the sessions that have ended."""
        for path in self._paths:
            if path not in self._sessions or self._sessions[path].ended.done():
                with suppress(SessionError):
                    self._sessions[path] = await path.connect(self._name, b"\x80" + self._lun.to_bytes(5))
                    await self._sessions[path].execute(self._lun, *_IDENTIFY, TIMEOUT_SECONDS)

    async def write_forever(self) -> None:
        while True:
            seconds = await seconds_of(wait_until(self._write, within=TIMEOUT_SECONDS, interval=_PAUSE_SECONDS))
            self._longest_seconds = max(self._longest_seconds, seconds)
            self._written += 1
            await asyncio.sleep(_PAUSE_SECONDS)

    async def _write(self) -> bool:
        for session in list(self._sessions.values()):
            with suppress(SessionError):
                if (await DemoDisk(session, self._lun).write(0, str(self._written))).status == ScsiStatus.GOOD:
                    return True
        return False

    async def take_longest_wait(self) -> float:
        """Wait for the write in flight, and return the longest wait in seconds since the last call."""
        written = self._written
        await wait_until(lambda: self._written > written, within=TIMEOUT_SECONDS, what=f"a write to LUN {self._lun}")
        seconds = self._longest_seconds
        self._longest_seconds = 0.0
        return seconds

    def close(self) -> None:
        for session in self._sessions.values():
            session.close()


async def installation(setup: Setup) -> Figures:
    """Build the installation, and measure it."""
    count = setup.count(_VOLUMES)
    with_snapshots = setup.count(_VOLUMES_WITH_SNAPSHOTS)
    async with MeasuredSites.run(setup) as sites:
        await sites.add_cluster(_VOLUME_BYTES)
        figures = await _add_volumes(sites.berlin, count, with_snapshots)
        return figures | await _measure(sites, f"v{count - 1}")


async def _add_volumes(site: ManagedSite, count: int, with_snapshots: int) -> Figures:
    add = partial(site.manage, "volume add", size=str(_VOLUME_BYTES), mode=ACTIVE_ACTIVE)
    seconds = []
    for number in range(count):
        if number % 50 == 0:
            print(f"installation: adding volume {number + 1} of {count}", flush=True)
        seconds.append(await seconds_of(add(name=f"v{number}")))

    print("installation: taking the snapshots", flush=True)
    for number in range(with_snapshots):
        for hour in range(_SNAPSHOTS):
            await site.manage("snapshot create", name=f"v{number}", snapshot=f"s{hour}")
    return {"the last `volume add`": Figure(seconds[-1], "s", f"the first: {seconds[0]:.2g} s")}


async def _measure(sites: MeasuredSites, last_volume: str) -> Figures:
    """Run the three scenarios while node1 writes to the cluster's volume and to ``last_volume``."""
    shims = {"berlin": await sites.add_node(HOST, "berlin"), "paris": await sites.add_node(_STANDBY, "paris")}
    await sites.berlin.manage("host add", name=HOST, volumes=[last_volume])
    (listed,) = (await sites.berlin.manage("volume list", name=last_volume))["volumes"]

    async with AsyncExitStack() as stack:
        writers = [_Writer([shims["berlin"], sites.paris], lun) for lun in (DATA_LUN, listed["lun"])]
        hosts = [*writers, _Writer([shims["paris"], sites.berlin], DATA_LUN, _STANDBY)]
        for host in hosts:
            stack.callback(host.close)
        await _wait_until_healthy(sites, hosts)
        for writer in writers:
            stack.callback(asyncio.create_task(writer.write_forever()).cancel)

        figures = await _sweep(sites, shims["berlin"], writers)

        # The stop moves all primaries to paris, so the site loss hits them too.
        for name, site, end in (
            ("orderly stop", sites.berlin, sites.berlin.stop_service),
            ("site loss", sites.paris, sites.paris.kill),
        ):
            tiebreaks = _count_in_logs(sites, "tiebreak started")
            seconds = await seconds_of(end())
            if end == site.stop_service:  # an active/passive group at the end of the queue waits almost as long
                figures[f"{name}: time until the exit"] = Figure(seconds, "s")
            figures[f"{name}: longest wait of a write"] = await _take_waits(writers)
            figures[f"{name}: tiebreaks"] = Figure(_count_in_logs(sites, "tiebreak started") - tiebreaks)

            seconds = await seconds_of(site.start()) + await seconds_of(_wait_until_healthy(sites, hosts))
            figures[f"return after the {name}: time until HEALTHY"] = Figure(seconds, "s")
            figures[f"return after the {name}: longest wait of a write"] = await _take_waits(writers)
        return figures


async def _sweep(sites: MeasuredSites, shim: Program, writers: Sequence[_Writer]) -> Figures:
    """Run each read-only command and fetch each web page at both sites, and log in as a cluster node."""
    reports: dict[str, Callable[[], Awaitable[object]]] = {"logins": partial(_log_in_repeatedly, shim)}
    for site in sites.berlin, sites.paris:
        address = f"127.0.0.1:{free_port()}"
        await _run_program(site, ["site", "set", "--http", address])
        for page in _PAGES:
            reports[f"`{page}` at {site.site}"] = partial(asyncio.to_thread, _fetch, f"http://{address}{page}")
        for name in (name for name, handler in COMMANDS.items() if handler.spec.is_read_only):
            reports[f"`{name}` at {site.site}"] = partial(site.manage, name, **_ARGUMENTS.get(name, {}))
        for words in ("cci", "pairdisplay"), ("status", "--verbose"):
            reports[f"`pairvol {' '.join(words)}` at {site.site}"] = partial(_run_program, site, words)
    reports["ten `health` at once"] = lambda: asyncio.gather(*(sites.berlin.manage("health") for _ in range(10)))

    await _take_waits(writers)
    losses = _count_in_logs(sites, "link to .* is down")
    waits = {}
    for name, report in reports.items():
        await report()
        waits[name] = max([await writer.take_longest_wait() for writer in writers])

    worst = max(waits, key=waits.__getitem__)
    return {
        "all reports and logins: longest wait of a write": Figure(waits[worst], "s", f"during {worst}"),
        "all reports and logins: link losses": Figure(_count_in_logs(sites, "link to .* is down") - losses),
    }


def _fetch(url: str) -> None:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=TIMEOUT_SECONDS) as response:
        response.read()


async def _run_program(site: ManagedSite, words: Sequence[str]) -> None:
    if (result := await site.cli(*words)).status:
        raise ProcessFailed(f"pairvol {' '.join(words)}: exit status {result.status}: {result.error}")


async def _log_in_repeatedly(shim: Program) -> None:
    for _ in range(5):
        with closing(await shim.connect(HOST, b"\x80login")) as session:
            await DemoDisk(session, DATA_LUN).check_path()


async def _take_waits(writers: Sequence[_Writer]) -> Figure:
    in_cluster, last = [await writer.take_longest_wait() for writer in writers]
    return Figure(last, "s", f"the cluster's volume: {in_cluster:.2g} s")


async def _wait_until_healthy(sites: MeasuredSites, hosts: Sequence[_Writer]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        for host in hosts:
            await host.log_in()
        health = await sites.berlin.fetch_health()
        if health.level is Level.HEALTHY:
            return
        if time.monotonic() > deadline:
            raise ProcessFailed(f"the installation has not recovered: {health.format_headline()}")
        await asyncio.sleep(2)  # each report takes time from the resyncs


def _count_in_logs(sites: MeasuredSites, pattern: str) -> int:
    return len(re.findall(pattern, sites.berlin.log + sites.paris.log))
