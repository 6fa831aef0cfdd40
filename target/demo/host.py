"""A simulated cluster host: its disks, its heartbeat, and its defence of the quorum disk. [IO]"""

import asyncio
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from typing import Self

from initiator_shim.initiator.session_errors import SessionError
from storage_model.standards.scsi_task import ScsiStatus
from target.demo.disk import DemoDisk
from target.demo.heartbeat import HeartbeatNetwork, HostHeartbeat
from target.demo.sites import DATA, QUORUM, TIMEOUT_SECONDS, DemoSite
from target.testing.harness.waiting import wait_until

RENEWAL_SECONDS = 0.25
"""The time between an owner's RESERVE commands. Clusters use up to 3 s, but several steps wait for a renewal."""


@dataclass(frozen=True, slots=True)
class Host:
    """The host of ``site``, from one boot until it is killed."""

    name: str
    site: DemoSite
    quorum: DemoDisk
    data: DemoDisk
    heartbeat: HostHeartbeat

    @classmethod
    async def boot(cls, site: DemoSite, network: HeartbeatNetwork, cleanup: AsyncExitStack) -> Self:
        """Log in and start the heartbeat. ``cleanup`` ends both. Raises SessionError or MqttError."""
        quorum = await site.open_disk(QUORUM, cleanup)
        data = await site.open_disk(DATA, cleanup)
        await data.check_path()  # as the scan of a real host does; health reports a standby that has not seen a disk
        heartbeat = await cleanup.enter_async_context(network.connect(site.host))
        return cls(site.host, site, quorum, data, heartbeat)


class Defence:
    """A task that repeats the RESERVE of ``host`` until :meth:`stop`, or until the session ends.

    It continues after a conflict, because on an overloaded machine a RESERVE can miss the shim's deadline.
    """

    def __init__(self, host: Host) -> None:
        self._host = host
        self._sent = 0
        self._last_good = 0
        """The number of the latest RESERVE that got GOOD."""
        self._is_stopped = False
        self._task = asyncio.create_task(self._run())

    async def wait_for_good(self) -> None:
        """Wait until a RESERVE that is sent after this call gets GOOD. Raises WaitTimeout."""
        sent_before = self._sent
        what = f"GOOD for the RESERVE of {self._host.name}"
        await wait_until(lambda: self._last_good > sent_before, within=TIMEOUT_SECONDS, what=what)

    async def stop(self) -> None:
        """Stop after the RESERVE in flight, so that it cannot follow a RELEASE."""
        self._is_stopped = True
        await self._task

    async def _run(self) -> None:
        with suppress(SessionError):
            while not self._is_stopped:
                self._sent += 1
                outcome = await self._host.quorum.reserve()
                if outcome.status == ScsiStatus.GOOD:
                    self._last_good = self._sent
                await asyncio.sleep(RENEWAL_SECONDS)
