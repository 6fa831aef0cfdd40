"""Persistent volumes keep their data across a restart, or the start fails with a one-line error."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from target.testing.harness.processes import ROOT
from tests.support.array_process import running_array
from tests.support.cdbs import TEST_UNIT_READY, read_cdb, write_cdb
from tests.support.management import local_cli

pytestmark = pytest.mark.sample("none")

ANY = ("--portal", "127.0.0.1:0")


def startup_error(*arguments: str, directory: Path) -> str:
    """Run the array in ``directory``, where it must exit with status 2, and return its one error line."""
    command = [sys.executable, "-m", "target", "serve", *ANY, *arguments]
    environment = {"PYTHONPATH": str(ROOT), "PATH": "/usr/bin:/bin"}
    ended = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=20)
    assert (ended.returncode, ended.stdout, ended.stderr.count("\n")) == (2, "", 1), ended.stderr
    return ended.stderr


async def write_block(directory: Path, *arguments: str, data: bytes, lun: int = 0) -> None:
    async with running_array(directory, *ANY, *arguments) as array:
        session = await array.connect()
        await session.execute(lun, TEST_UNIT_READY)
        assert (await session.execute(lun, write_cdb(0, 1), data * 512)).status == 0
        await session.logout()


async def read(directory: Path, *arguments: str, lun: int = 0) -> bytes:
    async with running_array(directory, *ANY, *arguments) as array:
        session = await array.connect()
        await session.execute(lun, TEST_UNIT_READY)
        data = (await session.execute(lun, read_cdb(0), data_in_length=512)).data_in
        await session.logout()
        return bytes(data[:1])


@pytest.mark.slow
async def test_volumes_live_in_the_state_directory(tmp_path: Path) -> None:
    state = ("--state-dir", str(tmp_path / "state"))
    await write_block(tmp_path, *state, "--volume", "1MiB", data=b"k")
    assert await read(tmp_path, *state, "--volume", "1MiB") == b"k"
    await write_block(tmp_path, *state, "--volume", "1MiB,memory", data=b"m")
    assert await read(tmp_path, *state, "--volume", "1MiB,memory") == b"\0"
    assert await read(tmp_path, *state, "--volume", "1MiB") == b"k"


@pytest.mark.slow
async def test_configured_volumes_are_stored_under_their_names(tmp_path: Path) -> None:
    config = tmp_path / "array.toml"
    volumes = ['[[volumes]]\nname = "a"\nsize = "1MiB"\n', '[[volumes]]\nname = "b"\nsize = "1MiB"\n']
    config.write_text('[array]\nstate_dir = "state"\n' + "".join(volumes))
    await write_block(tmp_path, "--config", str(config), data=b"a")
    config.write_text('[array]\nstate_dir = "state"\n' + "".join(reversed(volumes)))
    assert await read(tmp_path, "--config", str(config), lun=0) == b"a", "reordering renumbers no LUN"
    config.write_text('[array]\nstate_dir = "state"\n' + volumes[1] + volumes[0] + "lun = 5\n")
    assert await read(tmp_path, "--config", str(config), lun=5) == b"a"


async def test_named_volumes_keep_their_data_in_any_order(tmp_path: Path) -> None:
    state = ("--state-dir", str(tmp_path / "state"))
    volumes = ["--volume", "1MiB,name=a", "--volume", "1MiB,name=b"]
    await write_block(tmp_path, *state, *volumes, data=b"a")
    assert await read(tmp_path, *state, *volumes[2:], *volumes[:2], lun=1) == b"a"


async def test_renumbered_unnamed_volumes_are_rejected(tmp_path: Path) -> None:
    """If the first volume is removed or moved, the others would get an empty file or another volume's file."""
    state = ("--state-dir", str(tmp_path / "state"))
    await write_block(tmp_path, *state, "--volume", "1MiB,name=log", "--volume", "2MiB", data=b"2", lun=1)
    line = startup_error(*state, "--volume", "2MiB", directory=tmp_path)
    assert f"{tmp_path}/state/volume0.img is missing, but {tmp_path}/state/volume1.img exists" in line
    await write_block(tmp_path, *state, "--volume", f"file={tmp_path}/state/volume1.img", data=b"2")
    (tmp_path / "state" / "volume0.img").write_bytes(bytes(1 << 20))
    exchanged = (
        f"{tmp_path}/state/volume0.img: it has 1048576 bytes, not the 2097152 of the volume."
        f" The file {tmp_path}/state/volume1.img has the volume's size. If volumes were reordered or removed"
    )
    assert exchanged in startup_error(*state, "--volume", "2MiB", "--volume", "1MiB", directory=tmp_path)
    assert exchanged in startup_error(*state, "--volume", "2MiB", directory=tmp_path)
    line = startup_error(*state, "--volume", "2MiB", "--volume", "2MiB", directory=tmp_path)
    assert f"to make it larger: truncate -s 2097152 {tmp_path}/state/volume0.img" in line, "the other is where it was"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["", ",encrypted"])
async def test_missing_volume_file_is_not_recreated(tmp_path: Path, kind: str) -> None:
    """If its file system is not mounted, for example, hosts would otherwise write to a new, empty disk."""
    mount = tmp_path / "mount"
    mount.mkdir()
    arguments = ("--state-dir", str(tmp_path / "state"), "--volume", f"1MiB,file={mount}/data.img{kind}")
    await write_block(tmp_path, *arguments, data=b"k")
    mount.rename(tmp_path / "away")
    mount.mkdir()
    line = startup_error(*arguments, directory=tmp_path)
    assert f"volume file {mount}/data.img is missing: is its file system mounted?" in line
    assert not list(mount.iterdir())
    mount.rmdir()
    assert f"volume file {mount}/data.img is missing" in startup_error(*arguments, directory=tmp_path)
    (tmp_path / "away").rename(mount)
    assert await read(tmp_path, *arguments) == b"k"
    for file in mount.iterdir():
        file.unlink()
    (repair_command,) = re.findall(r"To serve a new, empty one: (touch .*)\n", line)
    subprocess.run(repair_command.split(), check=True)
    assert await read(tmp_path, *arguments) == b"\0"


@pytest.mark.slow
async def test_unused_file_of_a_renamed_volume_is_logged_once(tmp_path: Path) -> None:
    """The new name gets a new file. This cannot be an error, because a deliberate removal looks the same."""
    state = tmp_path / "state"
    arguments = ("--state-dir", str(state), "--volume")
    await write_block(tmp_path, *arguments, "1MiB,name=data", data=b"k")
    message = (
        f"{state}/data.img: no longer used, and left in place; if its volume was renamed, set file={state}/data.img"
    )
    for _ in range(2):
        async with running_array(tmp_path, *ANY, *arguments, "1MiB,name=daten") as array:
            assert array.log.count(message) == 1, "the log spans both starts"
    assert await read(tmp_path, *arguments, f"1MiB,name=daten,file={state}/data.img") == b"k"


@pytest.mark.parametrize("state", [(), ("--state-dir", "state")])
async def test_relative_volume_path_starts_at_the_working_directory(tmp_path: Path, state: tuple[str, ...]) -> None:
    """Resolving it in the state directory would serve a new, empty file instead of the intended one."""
    (tmp_path / "mine.img").write_bytes(b"?" * 1000)
    assert f"{tmp_path}/mine.img: it has 1000 bytes" in startup_error(
        *state, "--volume", "1MiB,file=mine.img", directory=tmp_path
    )


def test_adding_a_state_directory_does_not_abandon_a_relative_volume_file(tmp_path: Path) -> None:
    (tmp_path / "array.toml").write_text('[array]\n[[volumes]]\nname = "v"\nsize = "1MiB"\nfile = "old.img"\n')
    (tmp_path / "old.img").write_bytes(bytes(1 << 20))
    line = startup_error("--config", "array.toml", "--state-dir", "state", directory=tmp_path)
    assert "state/old.img is missing, but old.img exists" in line


async def test_a_state_directory_in_use_is_refused_until_its_array_ends(tmp_path: Path) -> None:
    arguments = ("--state-dir", str(tmp_path / "state"), "--volume", "1MiB")
    async with running_array(tmp_path, *ANY, *arguments) as array:
        assert f"state directory {tmp_path}/state: in use by another array" in startup_error(
            *arguments, directory=tmp_path
        )
        await array.process.kill()
    assert await read(tmp_path, *arguments) == b"\0"


@pytest.mark.slow
async def test_advice_for_a_stopped_array_names_its_configuration_file(tmp_path: Path) -> None:
    config = tmp_path / "array.toml"
    state = tmp_path / "state"
    config.write_text('[array]\nstate_dir = "state"\n')
    for options in (f"--config {config} ", ""):
        async with running_array(tmp_path, *ANY, *(options or "--volume 1MiB").split(), "--state-dir", str(state)):
            pass
        assert f"start pairvol serve {options}--state-dir {state}" in (await local_cli(state, "health")).error
