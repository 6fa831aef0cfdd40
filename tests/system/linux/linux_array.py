"""The array under test for Linux hosts, run from a configuration file."""

import mmap
import os
import signal
from contextlib import suppress
from functools import partial
from pathlib import Path

from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.processes import free_port
from target.testing.harness.waiting import wait_until
from tests.support.config_sections import section

TARGET = "iqn.2026-11.org.pairvol:linux"
HOST_SECRET = "a-secret-of-16-b"
ARRAY_SECRET = "another-secret-1"

# LUNs
DATA = 0
BLOCKS_4096 = 1
GROWING = 2
UNITS = 3
SMALL_BYTES = 64 << 20
"""Initial size of the volume "growing"."""


def _configuration(directory: Path, portals: list[str], growing_bytes: int) -> str:
    example = "iqn.2026-11.org.example"
    chap = {"chap_user": "host", "chap_secret_file": directory / "host-secret"}
    mutual = {"mutual_user": "array", "mutual_secret_file": directory / "array-secret"}
    # The hosts arrive from a loopback address. This is the default for hosts on other machines.
    volume = partial(section, "[[volumes]]", write_cache="off")
    sections = [
        section("[array]", iqn=TARGET, serial="30097", state_dir=directory, portals=portals[:1]),
        section("[[portal_groups]]", tag=2, portals=portals[1:], alua="active/non-optimized"),
        section("[[access]]", initiator=f"{example}:chap", **chap),
        section("[[access]]", initiator=f"{example}:mutual", **chap, **mutual),
        section("[[access]]", initiator=f"{example}:masked", luns=[BLOCKS_4096], read_only=True),
        section("[[access]]", initiator=f"{example}:stranger", addresses=["192.0.2.0/24"]),
        section("[[access]]", initiator=f"{example}:[!s]*"),  # all other initiators except "stranger"
        section("[[access]]", initiator="iqn.2026-11.org.pairvol:*.pairvol-shim"),  # the shim's control session
        volume(name="data", lun=DATA, size="512MiB", file="data.img"),
        volume(name="blocks4096", lun=BLOCKS_4096, size="64MiB", file="blocks4096.img", block=4096),
        volume(name="growing", lun=GROWING, size=f"{growing_bytes}B", file="growing.img"),
    ]
    return "".join(sections)


class LinuxArray(ArrayProgram):
    """An array with two ``portals``, each in its own group. A restart keeps its files and ports."""

    def __init__(self, directory: Path) -> None:
        self._config = directory / "array.toml"
        super().__init__(directory, "--config", str(self._config), name="array")
        self.portals = [f"127.0.0.1:{free_port()}" for _ in range(2)]
        for name, secret in (("host-secret", HOST_SECRET), ("array-secret", ARRAY_SECRET)):
            path = directory / name
            path.touch(0o600)
            path.write_text(secret + "\n")
        self.configure(SMALL_BYTES)

    def configure(self, growing_bytes: int) -> None:
        self._config.write_text(_configuration(self.directory, self.portals, growing_bytes))

    def grow_to(self, size_bytes: int) -> None:
        """Enlarge the volume "growing" by a configuration reload."""
        self.configure(size_bytes)
        os.truncate(self.file("growing"), size_bytes)
        os.kill(self.process.pid, signal.SIGHUP)

    async def replace_growing(self, name: str) -> None:
        """Map the LUN of the volume "growing" to a new, empty volume by a configuration reload."""
        self._config.write_text(self._config.read_text().replace('"growing', f'"{name}'))
        reloads = self.log.count("configuration reloaded")
        os.kill(self.process.pid, signal.SIGHUP)
        await wait_until(lambda: self.log.count("configuration reloaded") > reloads, what="the reload")

    async def start_afresh(self) -> None:
        """Restart the array without its data and registrations."""
        await self.stop()
        for path in self.directory.iterdir():
            if path.suffix == ".img" or ".sqlite" in path.name:
                path.unlink()
        self.configure(SMALL_BYTES)
        await self.start()

    def file(self, name: str) -> Path:
        return self.directory / f"{name}.img"

    def has_data(self, name: str) -> bool:
        """Return False if the volume's file is one hole. Its extended attributes may occupy a block nevertheless."""
        with self.file(name).open("rb") as file, suppress(OSError):  # ENXIO
            return os.lseek(file.fileno(), 0, os.SEEK_DATA) >= 0
        return False

    def allocated_bytes(self, name: str) -> int:
        """Return the disk space allocated to the volume's file."""
        return self.file(name).stat().st_blocks * 512

    def flip_byte(self, name: str, within: bytes) -> int:
        """Corrupt the first byte of the only occurrence of ``within``; return its offset for :meth:`flip_byte_at`."""
        with self.file(name).open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as contents:
            position = contents.find(within)
            assert position >= 0, f"{within!r} is not on volume {name}"
            assert contents.find(within, position + 1) < 0, f"{within!r} is on volume {name} more than once"
        self.flip_byte_at(name, position)
        return position

    def flip_byte_at(self, name: str, position: int) -> None:
        with self.file(name).open("r+b", buffering=0) as file:
            file.seek(position)
            (byte,) = file.read(1)
            file.seek(position)
            file.write(bytes([byte ^ 0x20]))
