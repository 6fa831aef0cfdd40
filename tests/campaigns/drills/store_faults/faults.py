"""The faults of the store of ``db`` at berlin. Each mounts a file system, and therefore needs root."""

import signal
from abc import ABC, abstractmethod

from target.testing.harness.processes import ChildProcess
from target.testing.harness.waiting import wait_until
from tests.campaigns.drills.disks import fill_file_system, mount_small_disk
from tests.campaigns.drills.installation import Installation


class StoreFault(ABC):
    """A fault that lasts for one command. The methods are called in the order below."""

    name: str

    def __init__(self, installation: Installation) -> None:
        self.installation = installation

    @abstractmethod
    async def provide_disk(self) -> None:
        """Mount the directory of the file of ``db``, before the sites are set up."""

    @abstractmethod
    async def begin(self) -> None: ...

    @abstractmethod
    async def repair(self) -> None:
        """Remove the cause of the fault, without pairvol."""


class StoreFull(StoreFault):
    """The file is on an ext4 file system that has no free block."""

    name = "store-full"

    async def provide_disk(self) -> None:
        await mount_small_disk(self.installation, self.installation.disk)

    async def begin(self) -> None:
        await fill_file_system(self.installation.disk, 0)

    async def repair(self) -> None:
        (self.installation.disk / "ballast").unlink()


class StoreHung(StoreFault):
    """The file is on a FUSE mount whose server does not respond, like a dead NFS server."""

    name = "store-hung"
    _server: ChildProcess

    async def provide_disk(self) -> None:
        directory = self.installation.directory
        disk = self.installation.disk
        for each in (disk, directory / "server"):
            each.mkdir()
        command = ["bindfs", "-f", str(directory / "server"), str(disk)]
        self._server = await ChildProcess.start("bindfs", command, directory)
        self.installation.cleanup.push_async_callback(self._server.end)
        await wait_until(disk.is_mount, what="the FUSE mount")

    async def begin(self) -> None:
        self._server.send_signal(signal.SIGSTOP)
        self.installation.cleanup.push_async_callback(self.repair)  # an array cannot exit while it is blocked
        await self.installation.write(self.installation.db, range(2, 3))

    async def repair(self) -> None:
        self._server.send_signal(signal.SIGCONT)


FAULTS = (StoreFull, StoreHung)
