"""Who an array and its volumes are: nobody else, and the same tomorrow, whatever the configuration calls them."""

import os
import shutil
import signal
from pathlib import Path

import pytest

from scripts.harness.processes import ROOT, free_port
from scripts.harness.waiting import wait_until
from tests.support.array_process import ArrayProcess, running_array
from tests.support.lu_identity import identity

ANY = ("--portal", "127.0.0.1:0")


async def identities(directory: Path, *words: str, luns: int = 1) -> list[tuple[object, ...]]:
    """The identities of all units of an array that runs only for this question."""
    async with running_array(directory, *ANY, *words) as array:
        session = await array.connect()
        found = [await identity(session, lun) for lun in range(luns)]
        await session.logout()
        return found


async def test_two_arrays_that_nobody_has_named(tmp_path: Path) -> None:
    """Multipath software would join the disks of one name."""
    words = (*ANY, "--volume", "1MiB", "--volume", "1MiB")
    async with running_array(tmp_path, *words) as one, running_array(tmp_path, *words, name="other") as other:
        assert one.iqn != other.iqn
        sessions = [await one.connect(), await other.connect()]
        assert len({await identity(session, lun) for session in sessions for lun in (0, 1)}) == 4
        for session in sessions:
            await session.logout()


async def test_an_array_without_a_name_has_the_same_at_the_same_portal(tmp_path: Path) -> None:
    """Hosts keep the name with the portal: a restart must not lose them."""
    names = []
    for port in (first := free_port(), first, free_port()):
        async with running_array(tmp_path, "--portal", f"127.0.0.1:{port}", "--volume", "1MiB") as array:
            names.append(array.iqn)
    assert names[0] == names[1] != names[2]


async def test_with_a_state_directory_the_name_is_kept_there(tmp_path: Path) -> None:
    words = (*ANY, "--volume", "1MiB", "--state-dir", str(tmp_path / "state"))
    first = await ArrayProcess(tmp_path, *words).start()
    session = await first.connect()
    unit = await identity(session, 0)
    await first.process.kill()
    async with running_array(tmp_path, *words, name="again") as again:
        assert again.iqn == first.iqn
        session = await again.connect()
        assert await identity(session, 0) == unit
        await session.logout()


async def test_a_volume_stays_the_disk_that_it_was(tmp_path: Path) -> None:
    """By another spelling of its path, at another LUN, another name, from a configuration, under another array."""
    file = tmp_path / "disk.img"
    (drawn,) = await identities(tmp_path, "--volume", f"1MiB,file={file}")
    (tmp_path / "link.img").symlink_to(file)
    relative = os.path.relpath(file, ROOT)
    for words in (f"file={relative}", f"1MiB,name=other,file={tmp_path}/./link.img", f"file={file},write-protected"):
        assert await identities(tmp_path, "--volume", words) == [drawn]
    state = ("--state-dir", str(tmp_path / "state"), "--iqn", "iqn.2026-11.org.example:moved")
    found = await identities(tmp_path, "--volume", "1MiB", "--volume", f"file={file}", *state, luns=2)
    assert found[1] == drawn != found[0]
    config = tmp_path / "array.toml"
    config.write_text('[array]\n[[volumes]]\nname = "v"\nfile = "disk.img"\n')
    assert await identities(tmp_path, "--config", str(config)) == [drawn]


async def test_a_copy_is_another_disk(tmp_path: Path) -> None:
    file, copy = tmp_path / "disk.img", tmp_path / "copy.img"
    (drawn,) = await identities(tmp_path, "--volume", f"1MiB,file={file}")
    shutil.copyfile(file, copy)
    found = await identities(tmp_path, "--volume", f"file={copy}", "--volume", f"file={file}", luns=2)
    assert found[1] == drawn != found[0]


async def test_a_reload_that_spells_a_path_otherwise_changes_nothing(tmp_path: Path) -> None:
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
async def test_what_lies_in_memory_is_a_new_disk_each_time(tmp_path: Path, how: str) -> None:
    words = ("--volume", "1MiB,memory", "--state-dir", str(tmp_path / "s")) if how == "memory" else ("--volume", "1MiB")
    assert await identities(tmp_path, *words) != await identities(tmp_path, *words)
