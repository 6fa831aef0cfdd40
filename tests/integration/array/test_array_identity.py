"""Array names and volume WWIDs are unique, and survive restarts and renames in the configuration."""

import os
import shutil
import signal
from pathlib import Path

import pytest

from target.testing.harness.processes import ROOT, free_port
from target.testing.harness.waiting import wait_until
from tests.support.array_process import ArrayProcess, identity, running_array
from tests.support.cdbs import write_cdb

pytestmark = pytest.mark.sample("none")

ANY = ("--portal", "127.0.0.1:0")


async def identities(directory: Path, *arguments: str, luns: int = 1) -> list[tuple[object, ...]]:
    """Start an array, return the identities of its first ``luns`` logical units, and stop it."""
    async with running_array(directory, *ANY, *arguments) as array:
        session = await array.connect()
        found = [await identity(session, lun) for lun in range(luns)]
        await session.logout()
        return found


async def test_two_unnamed_arrays_get_distinct_iqns_and_wwids(tmp_path: Path) -> None:
    """Multipath software would merge disks that have the same WWID."""
    arguments = (*ANY, "--volume", "1MiB", "--volume", "1MiB")
    async with running_array(tmp_path, *arguments) as one, running_array(tmp_path, *arguments, name="other") as other:
        assert one.iqn != other.iqn
        sessions = [await one.connect(), await other.connect()]
        assert len({await identity(session, lun) for session in sessions for lun in (0, 1)}) == 4
        for session in sessions:
            await session.logout()


@pytest.mark.slow
async def test_unnamed_array_keeps_its_iqn_on_the_same_portal(tmp_path: Path) -> None:
    """Hosts store the IQN with the portal, so it must not change at a restart."""
    names = []
    for port in (first := free_port(), first, free_port()):
        async with running_array(tmp_path, "--portal", f"127.0.0.1:{port}", "--volume", "1MiB") as array:
            names.append(array.iqn)
    assert names[0] == names[1] != names[2]


@pytest.mark.slow
async def test_unnamed_array_has_another_iqn_for_another_image_at_the_same_path(tmp_path: Path) -> None:
    """A host would otherwise log in again, and write its cache of the first image to the second."""
    portal = f"127.0.0.1:{free_port()}"
    image = tmp_path / "disk.img"

    async def serve(file: Path) -> str:
        volumes = "--volume", f"1MiB,file={file}", "--volume", "1MiB"
        async with running_array(tmp_path, "--portal", portal, *volumes) as array:
            await (await array.connect()).logout()
            return array.iqn

    first = await serve(image)
    moved = image.rename(tmp_path / "moved.img")
    moved.touch()
    assert await serve(image) != first
    assert await serve(moved) == first


@pytest.mark.slow
async def test_unnamed_array_keeps_its_iqn_for_another_lun_and_records_those_of_a_reload(tmp_path: Path) -> None:
    config = tmp_path / "array.toml"
    portal = f"127.0.0.1:{free_port()}"

    def configure(*names: str) -> None:
        volumes = [f'[[volumes]]\nname = "{name}"\nfile = "{name}.img"\nsize = "1MiB"\n' for name in names]
        luns = [f"{volume}lun = {lun}\n" for lun, volume in enumerate(volumes)]
        config.write_text(f'[array]\nportals = ["{portal}"]\n' + "".join(luns))

    async def serve(*names: str, reloaded: tuple[str, ...] = ()) -> str:
        configure(*names)
        async with running_array(tmp_path, "--config", str(config)) as array:
            if reloaded:
                configure(*reloaded)
                os.kill(array.process.pid, signal.SIGHUP)
                await wait_until(lambda: "configuration reloaded" in array.log, what="the reload")
            return array.iqn

    first = await serve("a")
    assert await serve("a", "b", reloaded=("a", "b", "c")) == first
    assert await serve("a", "b", "d") != first


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["thin", "write-protected"])
async def test_unnamed_array_has_another_iqn_for_an_image_that_was_overwritten_in_place(
    tmp_path: Path, setting: str
) -> None:
    image = tmp_path / "disk.img"
    arguments = "--portal", f"127.0.0.1:{free_port()}", "--volume", f"file={image},{setting}"

    async def serve(*, should_crash: bool = False) -> str:
        async with running_array(tmp_path, *arguments) as array:
            session = await array.connect()
            outcome = await session.execute(0, write_cdb(3001, 1), os.urandom(512))
            assert (outcome.status == 0) == (setting == "thin")
            await (array.kill() if should_crash else session.logout())
            return array.iqn

    image.write_bytes(b"1" * (2 << 20))
    first = await serve()
    image.touch()
    os.truncate(image, 3 << 20)
    assert await serve(should_crash=True) == await serve() == first

    image.write_bytes(b"2" * (3 << 20))
    second = await serve(should_crash=True)
    assert await serve() == second != first

    image.write_bytes(b"2" * (3 << 20))  # which undoes only the host's write
    assert (await serve() != second) == (setting == "thin")


@pytest.mark.slow
async def test_state_directory_preserves_iqn_and_wwid(tmp_path: Path) -> None:
    arguments = (*ANY, "--volume", "1MiB", "--state-dir", str(tmp_path / "state"))
    first = await ArrayProcess(tmp_path, *arguments).start()
    session = await first.connect()
    unit = await identity(session, 0)
    await first.process.kill()
    async with running_array(tmp_path, *arguments, name="again") as again:
        assert again.iqn == first.iqn
        session = await again.connect()
        assert await identity(session, 0) == unit
        await session.logout()


@pytest.mark.slow
async def test_volume_file_keeps_its_wwid(tmp_path: Path) -> None:
    """The WWID does not depend on the path's spelling, the LUN, the volume name, the array or the use of --config."""
    file = tmp_path / "disk.img"
    (original,) = await identities(tmp_path, "--volume", f"1MiB,file={file}")
    (tmp_path / "link.img").symlink_to(file)
    relative = os.path.relpath(file, ROOT)
    for volume in (
        f"file={relative}",
        f"1MiB,name=other,file={tmp_path}/./link.img",
        f"file={file},write-protected",
    ):
        assert await identities(tmp_path, "--volume", volume) == [original]
    state = ("--state-dir", str(tmp_path / "state"), "--iqn", "iqn.2026-11.org.example:moved")
    found = await identities(tmp_path, "--volume", "1MiB", "--volume", f"file={file}", *state, luns=2)
    assert found[1] == original != found[0]
    config = tmp_path / "array.toml"
    config.write_text('[array]\n[[volumes]]\nname = "v"\nfile = "disk.img"\n')
    assert await identities(tmp_path, "--config", str(config)) == [original]


async def test_copied_volume_file_gets_a_new_wwid(tmp_path: Path) -> None:
    file = tmp_path / "disk.img"
    copy = tmp_path / "copy.img"
    (original,) = await identities(tmp_path, "--volume", f"1MiB,file={file}")
    shutil.copyfile(file, copy)
    found = await identities(tmp_path, "--volume", f"file={copy}", "--volume", f"file={file}", luns=2)
    assert found[1] == original != found[0]


async def test_reload_accepts_another_spelling_of_a_volume_path(tmp_path: Path) -> None:
    text = '[array]\nportals = ["127.0.0.1:0"]\nstate_dir = "state"\n[[volumes]]\nname = "v"\nsize = "1MiB"\n'
    config = tmp_path / "array.toml"
    config.write_text(text)
    (tmp_path / "link").symlink_to("state")
    async with running_array(tmp_path, "--config", str(config)) as array:
        for file in ("v.img", "./v.img", str(tmp_path / "link" / "v.img")):
            config.write_text(f'{text}file = "{file}"\n')
            before = len(array.log)
            os.kill(array.process.pid, signal.SIGHUP)
            await wait_until(lambda: "onfiguration " in array.log[before:], what="an answer to SIGHUP")  # noqa: B023
            assert "configuration reloaded" in array.log[before:]


@pytest.mark.parametrize("how", ["memory", "no state directory"])
async def test_memory_volume_gets_a_new_wwid_at_each_start(tmp_path: Path, how: str) -> None:
    arguments = (
        ("--volume", "1MiB,memory", "--state-dir", str(tmp_path / "s")) if how == "memory" else ("--volume", "1MiB")
    )
    assert await identities(tmp_path, *arguments) != await identities(tmp_path, *arguments)
