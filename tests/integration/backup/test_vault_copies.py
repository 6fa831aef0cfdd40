"""A vault's directory is the backup: it needs no database, no original file and no writable disk."""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import REGION_BYTES
from target.testing.harness.processes import running
from tests.support.backups import RARELY, flip_bit, read_all, scribble
from tests.support.client_tools import run_tool
from tests.support.managed_sites import ManagedSite

pytestmark = pytest.mark.slow

_SIZE_BYTES = 16 * REGION_BYTES
_COLD = slice(9 * REGION_BYTES, 10 * REGION_BYTES)
"""A region that all points share."""


async def fill_vault(directory: Path) -> tuple[ManagedSite, dict[str, bytes]]:
    """Return a stopped vault, and the data of each of its points of ``db``."""
    berlin = ManagedSite(directory, "berlin")
    oslo = ManagedSite(directory, "oslo")
    berlin.init()
    token = oslo.init_vault("100")
    async with running(berlin), running(oslo):
        await berlin.manage("volume add", name="db", size=str(_SIZE_BYTES))
        await scribble(berlin, "db", 0, _SIZE_BYTES)
        await berlin.manage("backup add", name="db", token=token, every=RARELY)
        points = {}
        for _ in range(3):
            point = await berlin.manage("backup run", name="db")
            (points[point["point"]],) = await read_all(berlin, "db")
            await scribble(berlin, "db", random.randrange(4) * REGION_BYTES)
    return oslo, points


@asynccontextmanager
async def mounted_read_only(path: Path) -> AsyncIterator[None]:
    await run_tool("mount", "--bind", "-o", "ro", path, path)
    try:
        yield
    finally:
        await run_tool("umount", "--lazy", path)


@pytest.mark.usefixtures("require_root")
async def test_damaged_copy_on_a_read_only_disk_gives_all_but_one_region_back(tmp_path: Path) -> None:
    oslo, points = await fill_vault(tmp_path)
    copy = tmp_path / "copy"
    await run_tool("cp", "-r", oslo.state, copy)
    for path in copy.glob("metadata.sqlite*"):
        path.unlink()
    flip_bit(copy, next(iter(points.values()))[_COLD])
    rome = ManagedSite(tmp_path, "rome")
    rome.init()
    async with mounted_read_only(copy), running(rome):
        listed = await rome.cli("backup", "list", "db", "--vault", str(copy / "vault"))
        assert listed.status == 0 and all(each in listed.output for each in points)
        for number, (point, data) in enumerate(points.items()):
            words = "backup", "restore", "db", point, "--as", f"db{number}", "--vault", str(copy)
            refused = await rome.cli(*words)
            assert refused.status and "blocks 1152-1279" in refused.error and "--accept data:" in refused.error
            restored = await rome.cli(*words, "--force")
            assert restored.status == 0 and "db has lost 64.0 KiB, in the blocks 1152-1279" in restored.output
            assert await read_all(rome, f"db{number}") == [data.replace(data[_COLD], bytes(REGION_BYTES))]


async def test_vault_starts_without_its_database_and_its_deletions_free_all_data(tmp_path: Path) -> None:
    oslo, points = await fill_vault(tmp_path)
    for path in oslo.state.glob("metadata.sqlite*"):
        path.unlink()
    *_, (middle, _), (newest, data) = points.items()
    async with running(oslo):
        with pytest.raises(UserError, match=f"recovery point {middle} of db is lost"):
            await oslo.manage("backup delete", name="db", point=middle)
        assert (await oslo.manage("backup delete", name="db", point=middle, force=True))["deleted"] == [middle]
        assert (await oslo.cli("backup", "verify", "db")).status == 0
        await oslo.manage("backup promote", name="db", point=newest, new_name="drill")
        assert await read_all(oslo, "drill") == [data]
        await oslo.manage("volume remove", name="drill", erase=True, force=True)
        await oslo.manage("backup delete", name="db", all=True, force=True)
        assert not list((oslo.state / "vault").iterdir())
