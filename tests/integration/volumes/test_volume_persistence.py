"""What a user was promised to keep is there at the next start, or the start is refused in one line."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.harness.processes import ROOT
from tests.support.array_process import running_array
from tests.support.pair_of_arrays import write_cdb

ANY = ("--portal", "127.0.0.1:0")
READ = b"\x28" + bytes(7) + b"\x01\0"


def refusal(*words: str, directory: Path) -> str:
    """The one line that the array ends with, run in ``directory``."""
    command = [sys.executable, "-m", "target", *ANY, *words]
    environment = {"PYTHONPATH": str(ROOT), "PATH": "/usr/bin:/bin"}
    ended = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=20)
    assert (ended.returncode, ended.stdout, ended.stderr.count("\n")) == (2, "", 1), ended.stderr
    return ended.stderr


async def written(directory: Path, *words: str, data: bytes, lun: int = 0) -> None:
    async with running_array(directory, *ANY, *words) as array:
        session = await array.connect()
        await session.execute(lun, bytes(6))
        assert (await session.execute(lun, write_cdb(0, 1), data * 512)).status == 0
        await session.logout()


async def read(directory: Path, *words: str, lun: int = 0) -> bytes:
    async with running_array(directory, *ANY, *words) as array:
        session = await array.connect()
        await session.execute(lun, bytes(6))
        data = (await session.execute(lun, READ, data_in_length=512)).data_in
        await session.logout()
        return bytes(data[:1])


async def test_volumes_live_in_the_state_directory(tmp_path: Path) -> None:
    state = ("--state-dir", str(tmp_path / "state"))
    await written(tmp_path, *state, "--volume", "1MiB", data=b"k")
    assert await read(tmp_path, *state, "--volume", "1MiB") == b"k"
    await written(tmp_path, *state, "--volume", "1MiB,memory", data=b"m")
    assert await read(tmp_path, *state, "--volume", "1MiB,memory") == b"\0"
    assert await read(tmp_path, *state, "--volume", "1MiB") == b"k"


async def test_those_of_a_configuration_do_so_under_their_names(tmp_path: Path) -> None:
    config = tmp_path / "array.toml"
    volumes = ['[[volumes]]\nname = "a"\nsize = "1MiB"\n', '[[volumes]]\nname = "b"\nsize = "1MiB"\n']
    config.write_text('[array]\nstate_dir = "state"\n' + "".join(volumes))
    await written(tmp_path, "--config", str(config), data=b"a")
    config.write_text('[array]\nstate_dir = "state"\n' + "".join(reversed(volumes)))
    assert await read(tmp_path, "--config", str(config), lun=1) == b"a"


async def test_named_volumes_keep_their_data_in_any_order(tmp_path: Path) -> None:
    state, volumes = ("--state-dir", str(tmp_path / "state")), ["--volume", "1MiB,name=a", "--volume", "1MiB,name=b"]
    await written(tmp_path, *state, *volumes, data=b"a")
    assert await read(tmp_path, *state, *volumes[2:], *volumes[:2], lun=1) == b"a"


async def test_volumes_that_are_counted_otherwise_are_refused(tmp_path: Path) -> None:
    """The first was left out, or comes last: what the others would be given is empty, or another one's."""
    state = ("--state-dir", str(tmp_path / "state"))
    await written(tmp_path, *state, "--volume", "1MiB,name=log", "--volume", "2MiB", data=b"2", lun=1)
    line = refusal(*state, "--volume", "2MiB", directory=tmp_path)
    assert f"{tmp_path}/state/volume0.img is missing, but {tmp_path}/state/volume1.img exists" in line
    await written(tmp_path, *state, "--volume", f"file={tmp_path}/state/volume1.img", data=b"2")
    (tmp_path / "state" / "volume0.img").write_bytes(bytes(1 << 20))
    exchanged = (
        f"{tmp_path}/state/volume0.img: it has 1048576 bytes, not the 2097152 of the volume,"
        f" but {tmp_path}/state/volume1.img has that size; if volumes were reordered or removed"
    )
    assert exchanged in refusal(*state, "--volume", "2MiB", "--volume", "1MiB", directory=tmp_path)
    assert exchanged in refusal(*state, "--volume", "2MiB", directory=tmp_path)
    line = refusal(*state, "--volume", "2MiB", "--volume", "2MiB", directory=tmp_path)
    assert f"to make it larger: truncate -s 2097152 {tmp_path}/state/volume0.img" in line, "the other is where it was"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["", ",encrypted"])
async def test_a_missing_file_is_no_new_volume(tmp_path: Path, kind: str) -> None:
    """Its file system is not mounted, say: an empty disk would be served, and written to, in its place."""
    mount = tmp_path / "mount"
    mount.mkdir()
    words = ("--state-dir", str(tmp_path / "state"), "--volume", f"1MiB,file={mount}/data.img{kind}")
    await written(tmp_path, *words, data=b"k")
    mount.rename(tmp_path / "away")
    mount.mkdir()
    line = refusal(*words, directory=tmp_path)
    assert f"volume file {mount}/data.img is missing: is its file system mounted?" in line
    assert not list(mount.iterdir())
    mount.rmdir()
    assert f"volume file {mount}/data.img is missing" in refusal(*words, directory=tmp_path)
    (tmp_path / "away").rename(mount)
    assert await read(tmp_path, *words) == b"k"
    for file in mount.iterdir():
        file.unlink()
    (mend,) = re.findall(r"To serve a new, empty one: (touch .*)\n", line)
    subprocess.run(mend.split(), check=True)
    assert await read(tmp_path, *words) == b"\0"


async def test_the_file_of_a_renamed_volume_is_named_once(tmp_path: Path) -> None:
    """Its new name has a new file. One that was removed on purpose looks the same, and must stop no start."""
    state = tmp_path / "state"
    words = ("--state-dir", str(state), "--volume")
    await written(tmp_path, *words, "1MiB,name=data", data=b"k")
    told = f"{state}/data.img: no longer used, and left in place; if its volume was renamed, set file={state}/data.img"
    for _ in range(2):
        async with running_array(tmp_path, *ANY, *words, "1MiB,name=daten") as array:
            assert array.log.count(told) == 1, "the log goes on from start to start"
    assert await read(tmp_path, *words, f"1MiB,name=daten,file={state}/data.img") == b"k"


@pytest.mark.parametrize("state", [(), ("--state-dir", "state")])
async def test_a_relative_path_begins_in_the_working_directory(tmp_path: Path, state: tuple[str, ...]) -> None:
    """Not in the state directory: then a new, empty file would be served beside the one that was meant."""
    (tmp_path / "mine.img").write_bytes(b"?" * 1000)
    assert f"{tmp_path}/mine.img: it has 1000 bytes" in refusal(
        *state, "--volume", "1MiB,file=mine.img", directory=tmp_path
    )


def test_what_a_relative_path_meant_without_a_state_directory_is_not_left_behind(tmp_path: Path) -> None:
    (tmp_path / "array.toml").write_text('[array]\n[[volumes]]\nname = "v"\nsize = "1MiB"\nfile = "old.img"\n')
    (tmp_path / "old.img").write_bytes(bytes(1 << 20))
    line = refusal("--config", "array.toml", "--state-dir", "state", directory=tmp_path)
    assert "state/old.img is missing, but old.img exists" in line


async def test_a_state_directory_in_use_is_refused_until_its_array_ends(tmp_path: Path) -> None:
    words = ("--state-dir", str(tmp_path / "state"), "--volume", "1MiB")
    async with running_array(tmp_path, *ANY, *words) as array:
        assert f"state directory {tmp_path}/state: in use by another array" in refusal(*words, directory=tmp_path)
        await array.process.kill()
    assert await read(tmp_path, *words) == b"\0"
