"""A 64 MiB RBD image and the array processes that act as its gateways."""

import json
import secrets
import signal
from pathlib import Path

from target.ceph.connection import ImageName
from tests.support.array_process import ArrayProcess
from tests.support.disk_user import DiskUser
from tests.system.ceph.small_ceph import SmallCeph

X = b"x" * 512
Y = b"y" * 512


class Gateways:
    """A new RBD image and its gateways. ``arrays`` is keyed by portal group tag."""

    def __init__(self, ceph: SmallCeph, directory: Path) -> None:
        self.ceph = ceph
        self.directory = directory
        self.image = f"rbd/disk-{secrets.token_hex(4)}"
        self.arrays: dict[int, ArrayProcess] = {}
        self._users: list[DiskUser] = []
        ceph.run("rbd", "create", "--size", "64M", self.image)

    @property
    def volume(self) -> str:
        return f"rbd={self.image},ceph-conf={self.ceph.conf}"

    @property
    def name(self) -> ImageName:
        """Image name for an in-process RBD client."""
        return ImageName(self.image, str(self.ceph.conf))

    @property
    def record(self) -> str:
        """Name of the RADOS object that holds the image's gateway record."""
        return f"pairvol.{json.loads(self.ceph.run('rbd', 'info', '--format=json', self.image))['id']}"

    def words(self, tag: int, volume: str = "") -> list[str]:
        iqn = f"iqn.2026-11.org.example:gateway-{tag}"
        return ["--portal", f"127.0.0.1:0,{tag}", "--iqn", iqn, "--volume", volume or self.volume]

    async def start(self, tag: int, *more: str) -> DiskUser:
        """Start a gateway, and return a new host's session with it."""
        self.arrays[tag] = await ArrayProcess(self.directory, *self.words(tag), *more, name=f"gateway-{tag}").start()
        return await self.user(tag, f"host-{tag}")

    async def user(self, tag: int, host: str) -> DiskUser:
        self._users.append(DiskUser(await self.arrays[tag].connect(f"iqn.2026-11.org.example:{host}")))
        return self._users[-1]

    def send(self, tag: int, number: signal.Signals) -> None:
        self.arrays[tag].process.send_signal(number)

    def content(self) -> bytes:
        """Return the image's contents, read with ``rbd export``."""
        file = self.directory / secrets.token_hex(4)
        self.ceph.run("rbd", "export", self.image, file)
        return file.read_bytes()

    async def stop(self) -> None:
        for user in self._users:
            user.session.close()
        for array in self.arrays.values():
            await array.process.kill()
            print(array.log)
        assert not any("Traceback" in array.log or "internal error" in array.log for array in self.arrays.values())
