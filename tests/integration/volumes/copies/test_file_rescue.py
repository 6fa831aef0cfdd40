"""A volume file that is deleted while it is served keeps its data through a clean stop."""

import os
import random
import shutil
import tempfile
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from storage_model.volume import MediumFailure
from target.testing.harness.waiting import wait_until
from target.volumes.copies import file_rescue, live_copy
from target.volumes.copies.file_rescue import FileRescue
from target.volumes.file_volume import FileVolume
from tests.support.array_process import identity, running_array
from tests.support.backups import small_file_system
from tests.support.disk_user import GOOD, DiskUser
from tests.support.management import manage

pytestmark = pytest.mark.sample("none")

MIB = 1 << 20
SIZE = 8 * MIB + 512
X = b"x" * 4096
Y = b"y" * 4096


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(file_rescue, "PASS_PAUSE_SECONDS", 0.01)
    monkeypatch.setattr(file_rescue, "RETRY_SECONDS", 0.01)


@pytest.fixture
def state(tmp_path):
    (path := tmp_path / "state").mkdir()
    return path


@pytest.fixture(params=[None, "/dev/shm"])
def directory(request, tmp_path):
    with tempfile.TemporaryDirectory(dir=request.param or tmp_path) as name:
        yield Path(name)


@asynccontextmanager
async def served(path, state):
    volume = FileVolume.open(path, SIZE, create=True)
    rescue = FileRescue(volume.file, state)
    await volume.write(0, X)
    try:
        yield volume, rescue
    finally:
        async with rescue.completing():
            await volume.close()


async def until_logged(caplog, text):
    await wait_until(lambda: text in caplog.text, within=20, what=text)


async def test_every_kind_of_change_reaches_the_rescued_file(directory, caplog):
    path = directory / "db.img"
    choose = random.Random(1)
    async with served(path, None) as (volume, rescue):
        await volume.write(0, os.urandom(SIZE))
        path.chmod(0o640)
        path.unlink()
        rescue.start()
        await until_logged(caplog, "the rescue is ready")

        # Each change has regions of its own, so that no other one has them copied.
        await volume.grow(2 * SIZE)
        (partial,) = directory.glob("db.img.*.rescuing")
        await wait_until(lambda: partial.stat().st_size == 2 * SIZE, within=20, what="the growth of the copy")
        places = iter(range(0, SIZE, 128 << 10))
        for _ in range(5):
            await volume.write(next(places), choose.randbytes(4096))
            await volume.write(next(places), choose.randbytes(512), fua=True)
            await volume.write_through(next(places), choose.randbytes(4096))
            await volume.write_atomic(next(places), choose.randbytes(4096))
            await volume.unmap(next(places), 8192)
            await volume.write_zeros(next(places), 8192)
            volume.write_now([(next(places), choose.randbytes(4096))])
            data = bytes(await volume.read(0, 2 * SIZE))
            await wait_until(lambda data=data: partial.read_bytes() == data, within=20, what="a current copy")
        await volume.write(2 * SIZE - 512, Y[:512])
        expected = bytes(await volume.read(0, 2 * SIZE))

    assert path.read_bytes() == expected
    assert (path.stat().st_mode & 0o777, path.stat().st_blocks * 512 < SIZE + MIB) == (0o640, True)
    assert not list(directory.glob("*.rescu*"))
    reopened = FileVolume.open(path)
    assert reopened.volume_id == volume.volume_id
    await reopened.close()


async def test_close_copies_only_the_last_changes(tmp_path, caplog, monkeypatch):
    async with served(path := tmp_path / "db.img", None) as (volume, rescue):
        await volume.write(0, os.urandom(SIZE))
        path.unlink()
        rescue.start()
        await until_logged(caplog, "the rescue is ready")
        copied = []
        copy_chunk = live_copy.LiveCopy._copy_chunk
        monkeypatch.setattr(
            live_copy.LiveCopy, "_copy_chunk", lambda *each: (copied.append(each[2] - each[1]), copy_chunk(*each))
        )
        await volume.write(MIB, Y)
    assert 0 < sum(copied) <= 128 << 10


@pytest.mark.parametrize("name", ["renamed.img", ".nfs000000000012d68700000001"])
async def test_renamed_file_is_rescued_only_if_nfs_will_delete_it(tmp_path, name):
    async with served(path := tmp_path / "db.img", None):
        path.rename(tmp_path / name)
    assert path.exists() == name.startswith(".nfs")


async def test_file_that_has_taken_the_path_stays(tmp_path, caplog):
    async with served(path := tmp_path / "db.img", None):
        path.unlink()
        path.write_bytes(Y)
    (rescued,) = tmp_path.glob("db.img.*.rescued")
    assert (path.read_bytes(), rescued.read_bytes()) == (Y, X.ljust(SIZE, b"\0"))
    assert f"mv {rescued} {path}" in caplog.text


async def test_file_of_a_deleted_directory_goes_to_the_state_directory(tmp_path, state):
    (old := tmp_path / "old").mkdir()
    async with served(old / "db.img", state):
        shutil.rmtree(old)
    (rescued,) = state.iterdir()
    assert rescued.read_bytes() == X.ljust(SIZE, b"\0")


async def test_loss_is_an_error_if_no_directory_takes_the_copy(tmp_path, caplog):
    (old := tmp_path / "old").mkdir()

    async def serve():
        async with served(old / "db.img", None) as (_, rescue):
            shutil.rmtree(old)
            rescue.start()
            await until_logged(caplog, "do not stop the array")

    with pytest.raises(MediumFailure, match="its data is lost"):
        await serve()


@pytest.mark.slow
async def test_copy_leaves_a_full_file_system_to_the_hosts(tmp_path, state, caplog):
    (small := tmp_path / "small").mkdir(exist_ok=True)
    data = os.urandom(SIZE)
    async with small_file_system(small, 16 * MIB), served(small / "db.img", state) as (volume, rescue):
        await volume.write(0, data)
        volume.path.unlink()
        rescue.start()
        await until_logged(caplog, f"the rescue is ready, in {state}")
        assert not list(small.glob("db.img*"))
    (rescued,) = state.iterdir()
    assert rescued.read_bytes() == data


@pytest.mark.parametrize("is_erased", [False, True])
async def test_erased_or_replaced_store_leaves_no_copy(tmp_path, caplog, is_erased):
    async with served(tmp_path / "db.img", None) as (volume, rescue):
        volume.path.unlink()
        rescue.start()
        await until_logged(caplog, "the rescue is ready")
        if is_erased:
            volume.file.erase_now()
        else:
            await rescue.abandon()
    assert not list(tmp_path.glob("db.img*"))


@pytest.mark.slow
@pytest.mark.parametrize("is_noticed", [False, True])
async def test_restart_serves_a_deleted_file_with_its_wwid_and_snapshot(tmp_path, state, is_noticed):
    path = tmp_path / "db.img"
    arguments = "--portal", "127.0.0.1:0", "--state-dir", str(state), "--volume", f"8M,name=db,file={path}"
    async with running_array(tmp_path, *arguments) as array:
        host = DiskUser(await array.connect())
        wwid = await identity(host.session, 0)
        assert await host.write(0, X) == GOOD
        await manage(state, "snapshot create", name="db", snapshot="before")
        path.unlink()
        if is_noticed:
            await wait_until(lambda: "the rescue is ready" in array.log, within=30, what="the rescue")
        assert await host.write(8, Y) == await host.flush() == GOOD
        await host.session.logout()

    async with running_array(tmp_path, *arguments, name="again") as array:
        host = DiskUser(await array.connect())
        assert (await host.read(0, 16), await identity(host.session, 0)) == (X + Y, wwid)
        assert [each["state"] for each in (await manage(state, "snapshot list"))["snapshots"]] == ["valid"]
        await host.session.logout()
