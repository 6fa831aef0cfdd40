"""The space that ``snapshot restore`` and ``delete`` need, and long lists, on one array in the test's process."""

import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from storage_model.errors import UserError
from target.api.protocol import JsonObject
from target.array.reload import Reloader
from target.assembly.command_table import COMMANDS
from target.assembly.running_array import create_management
from target.management.commands import snapshots
from target.management.execution import space
from target.management.execution.context import Context
from target.snapshots.file_store import SideFileDirectory
from target.snapshots.side_file import SideFile
from tests.support.snapshot_array import running

pytestmark = pytest.mark.sample("none")

MIB = 1 << 20
DATA = os.urandom(6 * MIB)
VOLUME = '[[volumes]]\nname = "db"\nlun = 0\nldev = 1\nfile = "db.img"\nsize = "8MiB"\n'


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Context]:
    """An array whose thin volume db has ``DATA``, and the snapshot one of that."""
    async with running(tmp_path, VOLUME) as array:
        site = create_management(array, Reloader(array, lambda *_: array.config)).new_context("a test", is_local=True)
        await array.volumes["db"].filter.write(0, DATA)
        await run(site, "create")
        yield site


async def run(site: Context, verb: str, snapshot: str = "one", **arguments: Any) -> JsonObject:
    return await COMMANDS[f"snapshot {verb}"].execute(site, {"name": "db", "snapshot": snapshot, **arguments})


def set_space(monkeypatch: pytest.MonkeyPatch, free_bytes: int, reserve_bytes: int) -> None:
    monkeypatch.setattr(space, "_measure", lambda path: (0, free_bytes))
    monkeypatch.setattr(SideFileDirectory, "_measure", lambda self: (free_bytes, reserve_bytes))


async def test_restore_of_discarded_data_is_refused_unless_it_leaves_the_reserve(
    site: Context, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = site.array.volumes["db"]
    wwid = volume.unit.identity.linux_wwid
    await volume.filter.unmap(0, 8 * MIB)
    await run(site, "create", "two")  # its copies of the holes take no space
    set_space(monkeypatch, 7 * MIB - 1, MIB)
    with pytest.raises(UserError, match=r"not enough space .* needs 6\.0 MiB plus a reserve of 1\.0 MiB"):
        await run(site, "restore", force=True)
    assert not volume.unit.is_restoring and volume.unit.identity.linux_wwid == wwid
    set_space(monkeypatch, 7 * MIB, MIB)
    assert (await run(site, "restore", force=True))["wwids"] == {"db": volume.unit.identity.linux_wwid} != {"db": wwid}
    assert await volume.filter.read(0, len(DATA)) == DATA


async def test_restore_counts_the_copies_for_a_newer_snapshot(site: Context, monkeypatch: pytest.MonkeyPatch) -> None:
    await site.array.volumes["db"].filter.write(0, DATA[: 2 * MIB][::-1])
    await run(site, "create", "two")
    set_space(monkeypatch, 100 * MIB, MIB)
    assert [each["size_bytes"] for each in (await run(site, "restore", dry_run=True))["space"]] == [3 * MIB]


async def test_deletion_moves_data_to_the_older_snapshot_within_the_reserve(
    site: Context, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = site.array.volumes["db"]
    store = SideFile.store
    used = []

    async def store_and_measure(file: SideFile, regions: Any) -> None:
        await store(file, regions)
        used.append(sum(512 * each.stat().st_blocks for each in tmp_path.glob("db.img.snapshots/*")))

    await run(site, "create", "two")
    await volume.filter.unmap(0, len(DATA))
    set_space(monkeypatch, MIB, 4 * MIB)
    with pytest.raises(UserError, match="not enough space"):
        await run(site, "delete", "two", force=True)
    set_space(monkeypatch, 2 * MIB, 4 * MIB)
    monkeypatch.setattr(SideFile, "store", store_and_measure)
    await run(site, "delete", "two", force=True)
    assert max(used) < len(DATA) + 3 * MIB and await volume.filter.chain.read(1, 0, len(DATA)) == DATA


async def test_list_that_is_too_long_keeps_the_oldest_snapshots(site: Context, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "MAX_LISTED_SNAPSHOTS", 1)
    await run(site, "create", "two")
    result = await COMMANDS["snapshot list"].execute(site, {})
    assert [each["snapshot"] for each in result["snapshots"]] == ["one"] and "1 newest" in result["notes"][0]
