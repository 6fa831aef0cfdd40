"""Two sites with the active/active group ``shop``, and the vault ``oslo``, as processes."""

import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from target.api.protocol import JsonObject
from target.testing.harness.processes import running
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import read_cdb, write_cdb
from tests.support.client_tools import run_tool
from tests.support.managed_sites import ManagedSite, ManagedSites

SIZE_BYTES = 4 << 20
SECONDS = 60.0
RARELY = "366d"
"""An interval with which only the first transfer starts by itself."""
_CHUNK_BYTES = 1 << 20


@dataclass
class SitesWithVault:
    sites: ManagedSites
    oslo: ManagedSite
    token: str

    async def add_backup(self, name: str = "shop", every: str = RARELY, **options: str) -> JsonObject:
        """Start the backups of ``name``, and return the first recovery point."""
        await self.sites.berlin.manage("backup add", name=name, token=self.token, every=every, **options)
        return await self.wait_for_point(lambda point: point["name"] == name)

    async def wait_for_point(self, is_wanted: Callable[[JsonObject], bool]) -> JsonObject:
        """Wait until the newest point of a backup ``is_wanted``, and return it."""

        async def find() -> JsonObject:
            return next(filter(is_wanted, (await self.oslo.manage("backup list"))["points"]), {})

        return await wait_until(find, within=SECONDS, what="a recovery point")


@asynccontextmanager
async def running_installation(directory: Path, keep: str = "400s") -> AsyncIterator[SitesWithVault]:
    """Yield the sites, with the empty volumes ``db`` and ``log``, and a vault that has no backup yet."""
    oslo = ManagedSite(directory, "oslo")
    token = oslo.init_vault(keep)
    async with ManagedSites(directory) as sites, running(oslo):
        for name in ("db", "log"):
            await sites.berlin.manage("volume add", name=name, size=str(SIZE_BYTES), mode="active/active", group="shop")
        yield SitesWithVault(sites, oslo, token)


@asynccontextmanager
async def small_file_system(path: Path, size_bytes: int = 32 << 20) -> AsyncIterator[None]:
    await run_tool("mount", "--mkdir", "-t", "tmpfs", "-o", f"size={size_bytes},mode=700", "tmpfs", path)
    try:
        yield
    finally:
        await run_tool("umount", "--lazy", path)


async def find_volume(site: ManagedSite, name: str) -> JsonObject:
    return next(each for each in (await site.manage("volume list"))["volumes"] if each["name"] == name)


@asynccontextmanager
async def using(site: ManagedSite, name: str) -> AsyncIterator[Callable[[bytes, bytes, int], Awaitable[bytes]]]:
    """Yield a function that sends a CDB, its data and its allocation length to a volume, and expects GOOD."""

    async def execute(cdb: bytes, data: bytes, length: int) -> bytes:
        outcome = await execute_with_ua_retry(session, lun, cdb, data, length, SECONDS)
        assert outcome.status == 0, outcome
        return bytes(outcome.data_in)

    lun = (await find_volume(site, name))["lun"]
    session = await site.admin_session()
    try:
        yield execute
    finally:
        await session.logout()


async def scribble(site: ManagedSite, name: str, offset_bytes: int = 0, length_bytes: int = 4096) -> None:
    """Write new random data."""
    async with using(site, name) as execute:
        for start in range(0, length_bytes, _CHUNK_BYTES):
            data = random.randbytes(min(_CHUNK_BYTES, length_bytes - start))
            await execute(write_cdb((offset_bytes + start) // 512, len(data) // 512), data, 0)


async def read_all(site: ManagedSite, *names: str) -> list[bytes]:
    """Return the contents of each volume, as a host reads them."""
    contents = []
    for name in names:
        size_bytes = (await find_volume(site, name))["size_bytes"]
        async with using(site, name) as execute:
            chunks = [(at, min(_CHUNK_BYTES, size_bytes - at)) for at in range(0, size_bytes, _CHUNK_BYTES)]
            contents.append(b"".join([await execute(read_cdb(at // 512, n // 512), b"", n) for at, n in chunks]))
    return contents


def flip_bit(state_dir: Path, data: bytes) -> None:
    """Damage the start of ``data`` where the vault in ``state_dir`` stores it."""
    (path,) = (each for each in state_dir.glob("vault/*/packs/*.data") if data in each.read_bytes())
    with path.open("r+b") as file:
        file.seek(file.read().index(data))
        file.write(bytes([data[0] ^ 1]))
