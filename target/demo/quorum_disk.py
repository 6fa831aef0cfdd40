"""Part 1 of the demo: two cluster hosts and their quorum disk go through Figures 7 to 13 of the patent. [IO]

The hosts race for the quorum disk with RESERVE. The winner, the *owner*, runs an application on the volume ``data``,
and the other host stands by. After a failure, each host that misses the other's heartbeat challenges with a reset and
another RESERVE. The hosts have no administrator's rights: ``data`` follows the owner because it is in the consistency
group of the quorum disk.
"""

import asyncio
import time
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass

from storage_model.pair.states import PairState
from storage_model.standards.scsi_task import ScsiStatus
from target.demo.application import Application, Records
from target.demo.disk import DemoDisk, format_outcome
from target.demo.heartbeat import HeartbeatNetwork, HostHeartbeat
from target.demo.options import FailedComponent, Options
from target.demo.sites import DATA, QUORUM, DemoSite, Sites, run_command, shorten_iqn
from target.faults.proxy import CutMode
from target.harness.waiting import wait_until

_RETRY_SECONDS = 1.0
"""The time between attempts. On an overloaded machine a RESERVE can miss the shim's deadline, and then fails."""


@dataclass(frozen=True, slots=True)
class _Host:
    name: str
    site: DemoSite
    quorum: DemoDisk
    data: DemoDisk
    heartbeat: HostHeartbeat


class QuorumDiskScenario:
    """The steps of part 1. ``cleanup`` ends the hosts' sessions and heartbeats."""

    def __init__(self, sites: Sites, options: Options, cleanup: AsyncExitStack) -> None:
        self._sites = sites
        self._options = options
        self._cleanup = cleanup
        self._transcript = sites.transcript
        self._network = HeartbeatNetwork()
        self._records = Records()

    async def run(self) -> None:
        """Run all steps, and leave the quorum disk without an owner. Raises PairvolError if a step fails."""
        self._transcript.begin_section(
            "Part 1: a quorum disk that spans both sites",
            "Each host reserves the replica at its own site. A proxy on each host, the shim, lets at most one win."
            if self._options.has_shims
            else "Each host reserves the replica at its own site. Here it is an ordinary volume, without shims.",
        )
        hosts = [await self._boot_host(site) for site in self._sites.both]
        owner = await self._start_cluster(hosts)
        standby = next(host for host in hosts if host is not owner)
        application = await self._run_normally(owner)
        winner = await self._fail(owner, standby, application)
        await application.stop()
        await self._resume_application(winner)
        await self._stop_cluster(winner)

    async def _boot_host(self, site: DemoSite) -> _Host:
        quorum = await site.open_disk(QUORUM, self._cleanup)
        data = await site.open_disk(DATA, self._cleanup)
        heartbeat = await self._cleanup.enter_async_context(self._network.connect(site.host))
        return _Host(site.host, site, quorum, data, heartbeat)

    async def _start_cluster(self, hosts: list[_Host]) -> _Host:
        """Run the first race, and return its winner (¶52-54)."""
        if self._options.has_shims:
            await self._transcript.begin_step("The cluster is stopped", figure=7, is_detail=True)
            await self._check_owner(None, PairState.PSUS, is_detail=True)
        await self._transcript.begin_step("Both hosts race for the quorum disk")
        winners = await wait_until(lambda: self._race(hosts), interval=_RETRY_SECONDS, what="a winner of the race")
        self._transcript.check("exactly one host wins", len(winners) == 1, "both hosts won")
        await self._check_owner(winners[0], PairState.PAIR)
        return winners[0]

    async def _race(self, hosts: list[_Host]) -> list[_Host]:
        """Send RESERVE from both hosts, and return those that got GOOD."""
        if first := self._options.first_site:
            in_order = sorted(hosts, key=lambda host: host.site.name != first)
            return [host for host in in_order if await self._reserve(host)]
        results = await asyncio.gather(*map(self._reserve, hosts))
        return [host for host, has_won in zip(hosts, results, strict=True) if has_won]

    async def _run_normally(self, owner: _Host) -> Application:
        """Bring the cluster into normal operation, and return the owner's running application (¶55-57)."""
        transcript = self._transcript
        await transcript.begin_step("The owner writes the cluster's management data", figure=8, is_detail=True)
        await self._check_quorum_write(owner.name, owner.quorum, ScsiStatus.GOOD)

        await transcript.begin_step("The owner starts the application", figure=9, is_detail=True)
        await self._sites.wait_for_state(DATA, PairState.PAIR, is_detail=True)
        application = Application(owner.name, owner.data, self._records)

        await transcript.begin_step("The owner arms the quorum disk for the next race", figure=10)
        await owner.quorum.split()
        await self._check_owner(owner, PairState.PSUS)

        await transcript.begin_step("The owner runs the application, and the other host stands by", figure=11)
        await application.wait_for_progress()
        transcript.report(owner.name, f"wrote {application.written} records to data")
        await self._sites.wait_for_state(DATA, PairState.PAIR)
        return application

    # The failures (¶58-60). Each returns the host that then owns the quorum disk.

    async def _fail(self, owner: _Host, standby: _Host, application: Application) -> _Host:
        match self._options.failure:
            case FailedComponent.HEARTBEAT:
                return await self._cut_heartbeat(owner, standby, application)
            case FailedComponent.OWNER:
                return await self._kill_host(owner, survivor=standby)
            case FailedComponent.STANDBY:
                return await self._kill_host(standby, survivor=owner)
            case FailedComponent.LINK:
                return await self._cut_link(owner, standby, application)
            case FailedComponent.OWNER_ARRAY:
                return await self._kill_owner_array(owner, standby)
            case FailedComponent.STANDBY_ARRAY:
                return await self._kill_standby_array(owner, standby, application)

    async def _cut_heartbeat(self, owner: _Host, standby: _Host, application: Application) -> _Host:
        """Give the standby a head start, because nothing would move if the owner won again."""
        await self._transcript.begin_step("The hosts' heartbeat is cut, and the standby reacts first", figure=12)
        self._network.is_cut = True
        await self._challenge_and_win(standby)
        await self._challenge_and_lose(owner)
        self._transcript.report(owner.name, f"WRITE to data: {await application.wait_for_error()}")
        return standby

    async def _kill_host(self, host: _Host, survivor: _Host) -> _Host:
        await self._transcript.begin_step(f"{host.name} and its shim are killed", figure=12)
        await host.site.kill_host()
        host.heartbeat.stop()
        await self._challenge_and_win(survivor)
        await host.site.restart()
        return survivor

    async def _cut_link(self, owner: _Host, standby: _Host, application: Application) -> _Host:
        await self._transcript.begin_step("The replication link and the hosts' heartbeat are cut", figure=12)
        self._sites.link.cut(CutMode.SILENT)
        self._network.is_cut = True
        await self._show_suspension(owner, application)
        await self._challenge_and_lose(standby)
        await self._challenge_and_win(owner)
        await self._transcript.begin_step("The link returns")
        self._sites.link.restore()
        return owner

    async def _kill_standby_array(self, owner: _Host, standby: _Host, application: Application) -> _Host:
        await self._kill_array(standby)
        await self._show_suspension(owner, application)
        await self._challenge_and_win(owner)
        await self._restart_array(standby.site)
        return owner

    async def _kill_owner_array(self, owner: _Host, standby: _Host) -> _Host:
        """A new owner needs the votes of both arrays, so only an operator can move the disk."""
        await self._kill_array(owner)
        await self._sites.wait_for_state(DATA, PairState.PSUE)
        await self._challenge_and_lose(standby)
        health = await standby.site.array.fetch_health()
        self._transcript.report("health", health.title)
        await self._transcript.begin_step(f"The operator, who knows that {owner.site.name} is off, forces a takeover")
        command = f"pair takeover cluster --force --owner {standby.name}"
        await run_command(standby.site.array, command, transcript=self._transcript)
        await self._win(standby)
        await self._records.check_readable(standby.data, standby.site.name, self._transcript)
        await self._restart_array(owner.site)
        return standby

    async def _kill_array(self, host: _Host) -> None:
        await self._transcript.begin_step(f"The array at {host.site.name} is killed, so {host.name} stops", figure=12)
        await host.site.array.kill()
        host.heartbeat.stop()

    async def _restart_array(self, site: DemoSite) -> None:
        await self._transcript.begin_step(f"The array at {site.name} restarts")
        await site.restart()

    async def _show_suspension(self, owner: _Host, application: Application) -> None:
        await self._sites.wait_for_state(DATA, PairState.PSUE)
        error = await application.wait_for_error()
        self._transcript.report(owner.name, f"WRITE to data: {error}; its fence level requires both replicas")

    # The end

    async def _resume_application(self, winner: _Host) -> None:
        """Check that the winner has the quorum disk to itself, and that it has all data (¶61)."""
        await self._sites.wait_for_state(DATA, PairState.PAIR)
        await self._win(winner, is_detail=True)  # a renewal; without it, the disk is armed 4 s after the last reset
        await self._check_owner(winner, PairState.PAIR)
        await self._transcript.begin_step(f"{winner.name} continues the application", figure=13)
        for site in self._sites.both:
            with closing(await site.array.admin_session()) as session:
                disk = DemoDisk(session, QUORUM.lun)
                await self._check_quorum_write(f"an intruder at {site.name}", disk, ScsiStatus.RESERVATION_CONFLICT)
        application = Application(winner.name, winner.data, self._records)
        await application.wait_for_progress()
        await application.stop()
        self._transcript.report(winner.name, f"wrote {application.written} more records to data")
        await self._records.check_readable(winner.data, winner.site.name, self._transcript)

    async def _stop_cluster(self, owner: _Host) -> None:
        await self._transcript.begin_step(f"{owner.name} sends RELEASE, and the disk arms itself for the next race")
        await owner.quorum.release()
        await self._check_owner(None, PairState.PSUS)

    # The commands of a host, and the checks of their results

    async def _reserve(self, host: _Host, *, is_detail: bool = False) -> bool:
        started_at = time.monotonic()
        outcome = await host.quorum.reserve()
        result = f"RESERVE: {format_outcome(outcome)} after {1000 * (time.monotonic() - started_at):.0f} ms"
        self._transcript.report(host.name, result, is_detail=is_detail)
        return outcome.status == ScsiStatus.GOOD

    async def _win(self, host: _Host, *, is_detail: bool = False) -> None:
        what = f"GOOD for the RESERVE of {host.name}"
        await wait_until(lambda: self._reserve(host, is_detail=is_detail), interval=_RETRY_SECONDS, what=what)

    async def _reset_after_heartbeat_loss(self, host: _Host) -> None:
        await wait_until(lambda: host.heartbeat.has_lost_peer, what=f"a heartbeat timeout at {host.name}")
        self._transcript.report(host.name, "heartbeat lost; LOGICAL UNIT RESET of the quorum disk", is_detail=True)
        await host.quorum.reset()

    async def _challenge_and_win(self, host: _Host) -> None:
        await self._reset_after_heartbeat_loss(host)
        await self._win(host)

    async def _challenge_and_lose(self, host: _Host) -> None:
        await self._reset_after_heartbeat_loss(host)
        has_won = await self._reserve(host)
        self._transcript.check(f"{host.name} loses", not has_won, "its RESERVE got GOOD", is_detail=True)
        await self._check_quorum_write(host.name, host.quorum, ScsiStatus.RESERVATION_CONFLICT)

    async def _check_quorum_write(self, writer: str, disk: DemoDisk, expected: ScsiStatus) -> None:
        outcome = await disk.write(0, f"{writer} manages the cluster")
        claim = f"{writer} {'can' if expected is ScsiStatus.GOOD else 'cannot'} write to the quorum disk"
        self._transcript.check(claim, outcome.status == expected, f"it got {format_outcome(outcome)}", is_detail=True)

    async def _check_owner(self, host: _Host | None, state: PairState, *, is_detail: bool = False) -> None:
        status = await self._sites.wait_for_state(QUORUM, state, is_detail=is_detail)
        expected = host.name if host else "no host"
        found = shorten_iqn(status.owner.initiator_name) if status.owner else "no host"
        claim = f"both arrays agree that {expected} owns the quorum disk"
        self._transcript.check(claim, found == expected, f"{found} owns it", is_detail=True)
