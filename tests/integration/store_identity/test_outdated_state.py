"""A state directory that is put back without the volume files does not give restored data its old WWID."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest

from storage_model.errors import UserError
from storage_model.volume import MediumFailure
from target.array.array import Array
from target.snapshots.rollback import SnapshotRollback
from target.state.stored_format import METADATA_FILE
from target.volumes.companions import volume_identity
from tests.support.snapshot_array import FILE, OTHER, running, snapshot_and_overwrite

pytestmark = pytest.mark.sample("none")

HOST = "iqn.2026-11.org.example:host"
WITH_HOST = f'{FILE}[[access]]\ninitiator = "{HOST}"\n'


def back_up_state(directory: Path) -> None:
    """Copy the metadata of an array, which may be running."""
    with (
        closing(sqlite3.connect(directory / "state" / METADATA_FILE)) as source,
        closing(sqlite3.connect(directory / "backup")) as backup,
    ):
        source.backup(backup)


def put_back_state(directory: Path) -> None:
    for path in (directory / "state").glob(f"{METADATA_FILE}*"):
        path.unlink()
    shutil.copy(directory / "backup", directory / "state" / METADATA_FILE)


async def restore(array: Array) -> None:
    await array.restores.start(array.restores.open_snapshot(array.snapshots.table.list_records())).wait()


@pytest.mark.parametrize("is_complete", [True, False], ids=["restored", "half restored"])
async def test_restored_data_gets_a_new_wwid_and_rejects_the_forgotten_host(tmp_path: Path, is_complete: bool) -> None:
    async with running(tmp_path, WITH_HOST) as array:
        old_wwid = array.volumes["v"].wwid
        await snapshot_and_overwrite(array)
        back_up_state(tmp_path)
        if is_complete:
            await restore(array)
        else:
            failure = MediumFailure("EIO")
            with patch.object(SnapshotRollback, "write_back", side_effect=failure), pytest.raises(UserError):
                await restore(array)
    put_back_state(tmp_path)
    async with running(tmp_path, WITH_HOST) as array:
        assert (wwid := array.volumes["v"].wwid) != old_wwid
        assert array.server.attachments.list_stale_hosts(array.units[0]) == [HOST]
    async with running(tmp_path, WITH_HOST) as array:
        assert array.volumes["v"].wwid == wwid


async def test_state_from_after_the_restore_keeps_the_wwid(tmp_path: Path) -> None:
    async with running(tmp_path) as array:
        await snapshot_and_overwrite(array)
        await restore(array)
        wwid = array.volumes["v"].wwid
        back_up_state(tmp_path)
    put_back_state(tmp_path)
    async with running(tmp_path) as array:
        assert array.volumes["v"].wwid == wwid


async def test_new_state_directory_serves_a_restored_file_under_its_new_wwid(tmp_path: Path) -> None:
    async with running(tmp_path) as array:
        await snapshot_and_overwrite(array)
        await restore(array)
        wwid = array.volumes["v"].wwid
    shutil.rmtree(tmp_path / "v.img.snapshots")
    for state in (None, "new", "new"):
        async with running(tmp_path, state=state) as array:
            assert array.volumes["v"].wwid == wwid


async def test_copy_with_a_new_id_does_not_take_the_wwid_of_the_restored_file(tmp_path: Path) -> None:
    async with running(tmp_path) as array:
        await snapshot_and_overwrite(array)
        await restore(array)
    shutil.copy2(tmp_path / "v.img", tmp_path / "other.img")
    volume_identity.write_volume_id(tmp_path / "other.img", volume_id := volume_identity.generate_volume_id())
    async with running(tmp_path, FILE + OTHER) as array:
        assert array.volumes["other"].wwid == volume_id
