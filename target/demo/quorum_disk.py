"""The demo's scenario: two cluster hosts and their quorum disk go through Figures 7 to 13 of the patent. [IO]

The hosts race for the quorum disk with RESERVE. The winner, the *owner*, repeats its RESERVE and runs an application on
the volume ``data``. The other host stands by, and challenges with a reset and a RESERVE if it misses the heartbeat. It
loses if only the heartbeat is cut, and wins if the owner's site is lost.

The hosts send only standard SCSI commands, and no operator acts after the setup. ``data`` follows the owner because it
is in the consistency group of the quorum disk.
"""

import asyncio
import time
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass

from storage_model.pair.states import PairState
from storage_model.pair.timeouts import QUORUM_DEFENCE_SECONDS
from storage_model.standards.scsi_task import ScsiStatus
from target.demo.application import Application, Records
from target.demo.disk import DemoDisk, format_outcome
from target.demo.heartbeat import HeartbeatNetwork
from target.demo.host import RENEWAL_SECONDS, Defence, Host
from target.demo.options import Options
from target.demo.sites import DATA, QUORUM, TIMEOUT_SECONDS, DemoSite, Sites, shorten_iqn
from target.testing.harness.waiting import wait_until

_RETRY_SECONDS = 1.0
"""The time between races. On an overloaded machine both RESERVE commands can miss the shim's deadline, and fail."""
_CHALLENGE_SECONDS = QUORUM_DEFENCE_SECONDS + 0.5
"""The time after a reset at which a disk that its owner does not defend is armed."""


@dataclass(frozen=True, slots=True)
class _Owner:
    """The host that has won the quorum disk, and its running tasks."""

    host: Host
    defence: Defence
    application: Application

    async def stop(self) -> None:
        await asyncio.gather(self.application.stop(), self.defence.stop())


class QuorumDiskScenario:
    """The steps of the demo. ``cleanup`` ends the hosts' sessions and heartbeats."""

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
            "A cluster on a quorum disk that spans both sites",
            "Each host reserves the replica at its own site. A proxy on each host, the shim, lets at most one win."
            if self._options.has_shims
            else "Each host reserves the replica at its own site. Here it is an ordinary volume, without shims.",
        )
        hosts = [await Host.boot(site, self._network, self._cleanup) for site in self._sites.both]
        await self._sites.open_second_paths(self._cleanup)

        winner = await self._run_first_race(hosts)
        standby = next(host for host in hosts if host is not winner)
        owner = await self._start_cluster(winner)

        await self._cut_heartbeat(owner, standby)
        owner = await self._lose_site(owner, standby)
        await self._restore_site(winner.site, owner)
        await self._stop_cluster(owner)

    # The start of the cluster (¶52-57)

    async def _run_first_race(self, hosts: list[Host]) -> Host:
        if self._options.has_shims:
            await self._transcript.begin_step("The cluster is stopped", figure=7, is_detail=True)
            await self._check_owner(None, PairState.PSUS, is_detail=True)

        await self._transcript.begin_step("Both hosts race for the quorum disk")
        winners = await wait_until(
            lambda: self._race(hosts), within=TIMEOUT_SECONDS, interval=_RETRY_SECONDS, what="a winner of the race"
        )
        self._transcript.check("exactly one host wins", len(winners) == 1, "both hosts won")
        if self._options.has_shims and self._options.is_verbose:
            await self._transcript.begin_step("The same race, as pairvol shim --trace cdb shows it", figure=5)
            await self._sites.report_trace()
        return winners[0]

    async def _race(self, hosts: list[Host]) -> list[Host]:
        """Send RESERVE from both hosts, and return those that got GOOD."""
        if first := self._options.first_site:
            in_order = sorted(hosts, key=lambda host: host.site.name != first)
            return [host for host in in_order if await self._reserve(host)]

        results = await asyncio.gather(*map(self._reserve, hosts))
        return [host for host, has_won in zip(hosts, results, strict=True) if has_won]

    async def _start_cluster(self, host: Host) -> _Owner:
        """Let the winner of the race defend the quorum disk and start the application (Figures 8 to 11)."""
        transcript = self._transcript
        defence = Defence(host)
        await self._check_owner(host, PairState.PAIR)

        await transcript.begin_step("The owner writes the cluster's management data", figure=8, is_detail=True)
        await self._check_write(host.name, host.quorum, "the quorum disk", is_allowed=True)

        await transcript.begin_step("The owner starts the application", figure=9, is_detail=True)
        application = Application(host.name, host.data, self._records)
        await self._sites.wait_for_state(DATA, PairState.PAIR, is_detail=True)

        await transcript.begin_step("The owner prepares for the next race", figure=10, is_detail=True)
        transcript.report(host.name, "sends no split, because the arrays arm an undefended disk", is_detail=True)

        await transcript.begin_step("The owner runs the application, and the other host stands by", figure=11)
        await asyncio.gather(defence.wait_for_good(), application.wait_for_progress())
        transcript.report(host.name, f"repeats its RESERVE every {RENEWAL_SECONDS:g} s, and writes records to data")
        await self._sites.wait_for_state(DATA, PairState.PAIR)
        return _Owner(host, defence, application)

    # The failures (¶58-61)

    async def _cut_heartbeat(self, owner: _Owner, standby: Host) -> None:
        """Let the standby challenge a living owner, and check that the owner keeps the quorum disk."""
        transcript = self._transcript
        await transcript.begin_step("The hosts' heartbeat is cut", figure=12)
        self._network.is_cut = True
        await self._challenge(standby)

        # An earlier RESERVE would fail even if the owner were dead.
        await asyncio.sleep(_CHALLENGE_SECONDS)
        await owner.application.wait_for_progress()
        await self._check_defence(owner, standby)

        await transcript.begin_step("The heartbeat returns", is_detail=True)
        self._network.is_cut = False
        await wait_until(lambda: not standby.heartbeat.has_lost_peer, what=f"a heartbeat at {standby.name}")
        await self._check_owner(owner.host, PairState.PAIR, is_detail=True)

    async def _lose_site(self, owner: _Owner, standby: Host) -> _Owner:
        """Kill the owner's site while its application writes, and return the new owner."""
        transcript = self._transcript
        await transcript.begin_step("The owner's site is lost: its array and its host are killed", figure=13)
        await self._sites.wait_until_protected()

        lost_at = time.monotonic()
        await owner.host.site.kill()
        owner.host.heartbeat.stop()
        await owner.stop()

        await self._challenge(standby)
        defence = Defence(standby)
        await defence.wait_for_good()
        transcript.report(standby.name, "RESERVE: GOOD, because the witness lets its site continue alone")

        application = Application(standby.name, standby.data, self._records)
        await application.wait_for_progress(records=1)
        transcript.report(standby.name, f"writes resumed {time.monotonic() - lost_at:.1f} s after the loss")

        await application.wait_for_progress()
        await self._check_owner(standby, PairState.PSUE)
        await self._records.check_readable(standby.data, standby.name, transcript)
        return _Owner(standby, defence, application)

    async def _restore_site(self, site: DemoSite, owner: _Owner) -> None:
        """Restart the former owner's site. Check that it gets every record, and that its host cannot write."""
        transcript = self._transcript
        await transcript.begin_step("The lost site returns, and catches up by itself")
        await site.restart()
        host = await Host.boot(site, self._network, self._cleanup)

        # The array has started from a state in which this host is the owner, so do not wait for the resync.
        await self._check_locked_out(host)

        await self._sites.open_second_paths(self._cleanup)
        await self._sites.wait_for_state(DATA, PairState.PAIR)
        await self._check_owner(owner.host, PairState.PAIR, is_detail=True)
        await self._check_defence(owner, host)
        await self._check_intruders()
        await self._records.check_readable(host.data, host.name, transcript)
        await self._sites.wait_until_healthy()

    async def _stop_cluster(self, owner: _Owner) -> None:
        await self._transcript.begin_step("The owner sends RELEASE, and the disk arms itself for the next race")
        await owner.stop()
        await owner.host.quorum.release()
        await self._check_owner(None, PairState.PSUS)

    # The commands of a host, and the checks of their results

    async def _reserve(self, host: Host) -> bool:
        started_at = time.monotonic()
        outcome = await host.quorum.reserve()
        milliseconds = 1000 * (time.monotonic() - started_at)
        self._transcript.report(host.name, f"RESERVE: {format_outcome(outcome)} after {milliseconds:.0f} ms")
        return outcome.status == ScsiStatus.GOOD

    async def _challenge(self, host: Host) -> None:
        await wait_until(lambda: host.heartbeat.has_lost_peer, what=f"a heartbeat timeout at {host.name}")
        self._transcript.report(host.name, "misses the heartbeat, and challenges the owner with a LUN reset")
        await host.quorum.reset()

    async def _check_defence(self, owner: _Owner, rival: Host) -> None:
        """Check that the RESERVE of ``rival`` fails, and that it can write to neither volume."""
        # If this machine has stalled for longer than the defence takes, the rival could rightly win before a renewal.
        await owner.defence.wait_for_good()
        has_won = await self._reserve(rival)
        self._transcript.check(f"{owner.host.name} is still the only owner", not has_won, f"{rival.name} won too")
        await self._check_locked_out(rival)

    async def _check_locked_out(self, host: Host) -> None:
        await self._check_write(host.name, host.quorum, "the quorum disk", is_allowed=False)
        await self._check_write(host.name, host.data, f"data at {host.site.name}", is_allowed=False)

    async def _check_intruders(self) -> None:
        """Check that the arrays themselves protect the quorum disk, from a session that bypasses the shims."""
        for site in self._sites.both:
            with closing(await site.array.admin_session()) as session:
                disk = DemoDisk(session, QUORUM.lun)
                await self._check_write(f"an intruder at {site.name}", disk, "the quorum disk", is_allowed=False)

    async def _check_write(self, writer: str, disk: DemoDisk, disk_name: str, *, is_allowed: bool) -> None:
        outcome = await disk.write(0, f"{writer} manages the cluster")
        has_written = outcome.status == ScsiStatus.GOOD
        claim = f"{writer} {'can' if is_allowed else 'cannot'} write to {disk_name}"
        self._transcript.check(claim, has_written == is_allowed, f"it got {format_outcome(outcome)}", is_detail=True)

    async def _check_owner(self, host: Host | None, state: PairState, *, is_detail: bool = False) -> None:
        status = await self._sites.wait_for_state(QUORUM, state, is_detail=is_detail)
        expected = host.name if host else "no host"
        reported = shorten_iqn(status.owner.initiator_name) if status.owner else "no host"
        claim = f"each running array reports that {expected} owns the quorum disk"
        self._transcript.check(claim, reported == expected, f"{reported} owns it", is_detail=True)
