"""The two sites from ``init`` and ``join``, with their volumes, and their hosts with a shim each."""

import asyncio
import resource
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.pair_client import report_pair_status
from scripts.harness.managed_sites import HostAccount, ManagedSite, ManagedSites
from storage_model.process.locations import ISCSI_SOCKET
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from target.emulator.faults.proxy import CutMode
from target.testing.harness.arrays import ArrayProgram, Shim
from target.testing.harness.processes import ChildProcess, ProcessFailed, free_port
from target.testing.harness.waiting import wait_until
from tests.chaos.pairs.volumes import SITES, VOLUMES, PairedVolume
from tests.simulation.clients import Client

ARRAY = (ArrayProgram.module,)
"""The module that runs as the array, followed by its first arguments."""
_HOSTS = (("berlin", "host-a"), ("paris", "host-b"), ("berlin", "host-c"))
"""Site and name of each host. Two share a site, so that their array's local RESERVE arbitrates first."""
_STATUS_SECONDS = 10.0


class Host:
    """A host near ``site``, with its shim and a client that logs in there. The shim's port survives restarts."""

    def __init__(self, name: str, number: int, site: ManagedSite, account: HostAccount) -> None:
        port = free_port()
        isid = bytes((0, 2, 0x3D, 0, 0, number))
        self.number = number
        self.site = site.site
        self.account = account
        self.shim = Shim(site.directory, account.shim_token, "--listen", f"127.0.0.1:{port}", name=f"shim-{name}")
        self.client = Client(account.iqn, isid, "127.0.0.1", port, target=site.iqn, chap=account.chap)


class Site:
    """One array, and an operator session on its admin socket that reconnects."""

    def __init__(self, array: ManagedSite) -> None:
        self.name = array.site
        self.array = array
        self.files: dict[str, Path] = {}
        socket = str(array.state / ISCSI_SOCKET)
        self.operator = Client(ADMIN_INITIATOR_NAME, bytes((0x80, 0, 0, 0, 0, 1)), socket, 0, target=None)

    async def status(self, volume: PairedVolume) -> PairStatus:
        """Query the status of a pair. Raises SessionError."""
        return await report_pair_status(self.operator, volume.lun, _STATUS_SECONDS)

    def content(self, volume: PairedVolume) -> bytes:
        """Return the contents of the volume's backing file."""
        return self.files[volume.name].read_bytes()

    def limit_files(self, size_bytes: int) -> None:
        """Simulate a full disk: the array's writes beyond ``size_bytes`` fail with EFBIG. -1 removes the limit."""
        _, hard = resource.prlimit(self.array.process.pid, resource.RLIMIT_FSIZE)
        resource.prlimit(self.array.process.pid, resource.RLIMIT_FSIZE, (size_bytes, hard))


class Stage(ManagedSites):
    """Two sites with the volumes and the hosts of the test. ``program`` has the form of ``ARRAY``."""

    def __init__(self, directory: Path, program: Sequence[str] = ARRAY) -> None:
        super().__init__(directory, has_witness=False, has_cable=True)
        self.sites = {name: Site(self[name]) for name in SITES}
        self.hosts: list[Host] = []
        for array in (self.berlin, self.paris):
            array.module = program[0]
            array.arguments[:0] = program[1:]

    async def start(self) -> Self:
        await super().start()
        for volume in VOLUMES:
            await self._add_volume(volume)
        for site in self.sites.values():
            site.files = await site.array.list_files()

        for number, (near, name) in enumerate(_HOSTS, 1):
            account = await self[near].add_host(name, [volume.name for volume in VOLUMES])
            self.hosts.append(Host(name, number, self[near], account))
        await asyncio.gather(*(host.shim.start() for host in self.hosts))
        return self

    async def _add_volume(self, volume: PairedVolume) -> None:
        await self[volume.p_site].manage(
            "volume add",
            name=volume.name,
            size=str(volume.size_bytes),
            lun=volume.lun,
            mode="active/passive",
            fence=volume.fence,
            quorum=volume.quorum,
            tuning={"copy_rate": volume.copy_rate},
        )

    async def until_pairs_are_linked(self) -> None:
        """Wait until every pair reports the link as up at both arrays. Raises WaitTimeout.

        Unlike :meth:`linked`, this does not read the logs, which a full disk can cut short.
        """

        async def are_linked() -> bool:
            statuses = [await site.status(volume) for site in self.sites.values() for volume in VOLUMES]
            return all(StatusFlag.LINK_UP in status.flags for status in statuses)

        await wait_until(are_linked, what="link up at both arrays", retry_on=(SessionError,))

    def children(self) -> list[ChildProcess]:
        return [self.berlin.process, self.paris.process, *(host.shim.process for host in self.hosts)]

    def check_running(self) -> None:
        """Raise ProcessFailed if an array or shim has exited."""
        for child in self.children():
            if not child.running:
                raise ProcessFailed(f"{child.name} ended by itself with {child.exit_status}:\n{child.log_tail()}")

    async def stop(self) -> None:
        self.cable.cut(CutMode.RESET)
        for site in self.sites.values():
            with suppress(SessionError):
                site.operator.close()
        for host in self.hosts:
            host.client.close()
            await host.shim.stop()
        await super().stop()
