"""The demo's two running sites: their processes, their hosts' sessions, and the state of their volumes. [IO]"""

import asyncio
import re
import time
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import NamedTuple

from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.transport import IscsiSession
from storage_model.options.secret import Secret
from storage_model.pair.protection import Protection
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_status import PairStatus
from target.api.health_report import Kind
from target.catalog.catalog import Account
from target.demo.disk import DemoDisk
from target.demo.transcript import Transcript
from target.testing.harness.arrays import NamedTarget, Shim
from target.testing.harness.site import SiteProcess
from target.testing.harness.waiting import wait_until

TIMEOUT_SECONDS = 60.0
"""The limit for a login or a change of state, on a busy machine."""
_TRACE_LINE = re.compile(r"pairvol\.trace: shim at (\w+): (.*)")
_MACHINE_FINDINGS = (Kind.LOW_SPACE, Kind.DISK_SLOW)


class DemoVolume(NamedTuple):
    name: str
    lun: int


QUORUM = DemoVolume("quorum", 0)
DATA = DemoVolume("data", 1)


def shorten_iqn(initiator_name: str) -> str:
    return initiator_name.rpartition(":")[2]


@dataclass(frozen=True, slots=True)
class DemoSite:
    """An array, and the account and the shim of the host beside it. With --without-shims, ``shim`` is None."""

    array: SiteProcess
    web_ui: str
    initiator_name: str
    account: Account
    shim: Shim | None

    @property
    def name(self) -> str:
        return self.array.name

    @property
    def host(self) -> str:
        return shorten_iqn(self.initiator_name)

    @property
    def portal(self) -> NamedTarget:
        """The portal at which the host logs in."""
        return (self.shim or self.array).portal

    async def open_disk(
        self, volume: DemoVolume, cleanup: AsyncExitStack, portal: NamedTarget | None = None
    ) -> DemoDisk:
        """Log the host in with CHAP. Each volume has its own session, so that writes do not delay a RESERVE."""
        portal = portal or self.portal
        chap = ChapCredentials(self.account.user, Secret(self.account.secret.encode()))
        isid = bytes((0x80, 0, 0, 0, 0, volume.lun))
        session = await IscsiSession.connect(
            *portal.address, portal.target_name, self.initiator_name, isid, TIMEOUT_SECONDS, chap=chap
        )
        cleanup.callback(session.close)
        return DemoDisk(session, volume.lun)

    async def kill(self) -> None:
        """Kill the array and the shim, which ends all sessions of the host."""
        assert self.shim is not None
        await asyncio.gather(self.array.kill(), self.shim.kill())

    async def restart(self) -> None:
        assert self.shim is not None
        await self.array.start()
        await self.shim.start()


@dataclass(frozen=True, slots=True)
class Sites:
    """Both sites, and the transcript that shows their state."""

    berlin: DemoSite
    paris: DemoSite
    transcript: Transcript

    @property
    def both(self) -> tuple[DemoSite, DemoSite]:
        return self.berlin, self.paris

    async def open_second_paths(self, cleanup: AsyncExitStack) -> None:
        """Log each host in at the other site, as multipath software does. Health reports a host without that path."""
        for site, other in (self.both, self.both[::-1]):
            disk = await site.open_disk(DATA, cleanup, other.array.portal)
            await disk.check_path()

    async def wait_for_state(self, volume: DemoVolume, state: PairState, *, is_detail: bool = False) -> PairStatus:
        """Wait until the running arrays agree that ``volume`` is in ``state``, print it, and return one's status.

        Unless it is suspended, the volume must also be protected. Raises WaitTimeout.
        """
        arrays = [site.array for site in self.both if site.array.running]

        async def fetch_if_agreed() -> list[PairStatus]:
            statuses = await asyncio.gather(*(array.status(volume.lun) for array in arrays))
            views = {(each.state, each.epoch, each.owner, _name_primary(each)) for each in statuses}
            is_agreed = len(views) == 1 and statuses[0].state is state
            is_settled = state is PairState.PSUE or all(map(_is_protected, statuses))
            return statuses if is_agreed and is_settled else []

        what = f"{volume.name} in state {state.name}"
        statuses = await wait_until(fetch_if_agreed, within=TIMEOUT_SECONDS, interval=0.1, what=what)

        status = min(statuses, key=lambda each: each.role)  # the primary's, if its array runs
        summary = f"{status.state_name}, primary {_name_primary(status)}"
        if volume is QUORUM:
            summary += f", owner {shorten_iqn(status.owner.initiator_name)}" if status.owner else ", no owner"
        self.transcript.report(volume.name, summary, is_detail=is_detail)

        replicas = ", ".join(f"{each.site} {each.role.cci_label} {each.state.name}" for each in statuses)
        self.transcript.report("", replicas, is_detail=True)
        return status

    async def report_trace(self) -> None:
        """Print the trace of each shim, once both have their last line. Raises WaitTimeout."""
        shims = [site.shim for site in self.both if site.shim is not None]
        await wait_until(lambda: all(f"pair {QUORUM.name}: now" in shim.log for shim in shims), what="the traces")

        for shim in shims:
            for site, text in _TRACE_LINE.findall(shim.log):
                self.transcript.report(f"{site} shim", text)

    async def wait_until_protected(self) -> None:
        """Wait until the group would survive the loss of either site. Raises WaitTimeout."""

        async def is_protected() -> bool:
            statuses = await asyncio.gather(*(site.array.status(DATA.lun) for site in self.both))
            return all(map(_is_protected, statuses))

        await wait_until(is_protected, within=TIMEOUT_SECONDS, interval=0.1, what="a protected group")

    async def wait_until_healthy(self) -> None:
        """Wait until ``pairvol health`` has no finding that the demo has caused. Raises CheckFailed."""

        async def list_problems() -> list[str]:
            findings = [finding for site in self.both for finding in (await site.array.fetch_health()).findings]
            return [f"{each.subject}: {each.describe()}" for each in findings if each.kind not in _MACHINE_FINDINGS]

        deadline = time.monotonic() + TIMEOUT_SECONDS
        while (problems := await list_problems()) and time.monotonic() < deadline:  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.1)

        self.transcript.check("both sites have recovered", not problems, "; ".join(problems), is_detail=True)
        self.transcript.report("health", (await self.berlin.array.fetch_health()).format_headline())


def _is_protected(status: PairStatus) -> bool:
    return status.protection is Protection.PROTECTED


def _name_primary(status: PairStatus) -> str:
    return status.site if status.role is PairRole.P_VOL else status.peer_site
