"""The kinds of store that berlin can have, and the ways in which each loses its data while the array is stopped."""

import asyncio
import secrets
import shutil
from pathlib import Path
from typing import ClassVar

from tests.campaigns.drills.disks import attach_device, write_device
from tests.campaigns.drills.installation import Installation
from tests.campaigns.simulation.management.state_disk import FileImage
from tests.support.hosts import VOLUME_BYTES
from tests.system.ceph.small_ceph import SmallCeph


class Store:
    """Files in the directory ``disk`` of the installation."""

    name = "file"
    block_bytes = 512
    needs_root = False

    def __init__(self, installation: Installation) -> None:
        self._installation = installation
        self._copies: dict[str, FileImage] = {}

    def locate(self, volume: str) -> Path:
        return self._installation.disk / f"{volume}.img"

    async def provide(self, volume: str) -> str:
        """Create whatever the volume needs, and return the options of ``volume add``."""
        return f"{VOLUME_BYTES} --block {self.block_bytes} --file {self.locate(volume)}"

    async def remove(self, volume: str) -> None:
        """Remove the store, and the snapshots that were on its disk."""
        path = self.locate(volume)
        for each in path.parent.glob(f"{path.name}*"):
            if each.is_dir():
                shutil.rmtree(each)
            else:
                each.unlink()

    async def recreate(self, volume: str) -> None:
        """Replace the store with an empty one of the same name."""
        await self.remove(volume)
        FileImage(VOLUME_BYTES).write(self.locate(volume))

    async def save(self, volume: str) -> None:
        """Copy the store, with its attributes."""
        self._copies[volume] = FileImage.read(self.locate(volume))

    async def put_back(self, volume: str) -> None:
        """Replace the store with the copy from :meth:`save`."""
        self.locate(volume).unlink()
        self._copies[volume].write(self.locate(volume))


class LargeBlocks(Store):
    name = "4096-byte-blocks"
    block_bytes = 4096


class BlockDevice(Store):
    """A loop device without a UUID, behind a link such as those in /dev/disk. It needs root."""

    name = "block-device"
    needs_root = True

    async def provide(self, volume: str) -> str:
        attach_device(self._installation, self.locate(volume))
        return await super().provide(volume)

    async def remove(self, volume: str) -> None:
        self.locate(volume).unlink()

    async def recreate(self, volume: str) -> None:
        write_device(self.locate(volume), bytes(VOLUME_BYTES))

    async def save(self, volume: str) -> None:
        self._copies[volume] = FileImage(extents={0: self.locate(volume).read_bytes()})

    async def put_back(self, volume: str) -> None:
        write_device(self.locate(volume), self._copies[volume].extents[0])


class Rbd(Store):
    """Images in a namespace of the cluster ``ceph``, which the runner starts."""

    name = "rbd"
    needs_root = True
    ceph: ClassVar[SmallCeph]
    _place = ""

    async def provide(self, volume: str) -> str:
        if not self._place:
            self._place = f"rbd/drill-{secrets.token_hex(4)}"
            await self._run("namespace", "create", self._place)
            line = f"site set --store rbd:{self._place} --ceph-conf {self.ceph.conf}"
            await self._installation.must(self._installation.sites.berlin, line)
        return str(VOLUME_BYTES)

    async def remove(self, volume: str) -> None:
        await self._run("snap", "purge", f"{self._place}/{volume}")
        await self._run("rm", f"{self._place}/{volume}")

    async def recreate(self, volume: str) -> None:
        await self.remove(volume)
        await self._run("create", "--size", f"{VOLUME_BYTES}B", f"{self._place}/{volume}")

    async def save(self, volume: str) -> None:
        await self._run("snap", "create", f"{self._place}/{volume}@older")

    async def put_back(self, volume: str) -> None:
        await self._run("snap", "rollback", f"{self._place}/{volume}@older")
        await self._run("snap", "rm", f"{self._place}/{volume}@older")

    async def _run(self, *arguments: str) -> None:
        await asyncio.to_thread(self.ceph.run, "rbd", *arguments)


STORES = (Store, LargeBlocks, BlockDevice, Rbd)
