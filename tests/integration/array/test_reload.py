"""Configuration reload by SIGHUP while hosts use the array."""

import asyncio
import os
import signal
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.named_commands import build_command
from storage_model.standards.scsi_pages import VpdPage
from target.testing.harness.waiting import wait_until
from tests.support.array_process import HOST, running_array
from tests.support.array_reload import ARRAY, VOLUME, Served
from tests.support.cdbs import RESERVE_6, TEST_UNIT_READY, read_cdb, write_cdb
from tests.support.management import reattach

pytestmark = pytest.mark.sample("none")

MIB = 1 << 20
OTHER = VOLUME.format(1, 1).replace("v1", "other")
DEVICE_IDENTIFICATION = build_command("INQUIRY", page_code=VpdPage.DEVICE_IDENTIFICATION, read=255).cdb
READ_LAST_OF_2_MIB = read_cdb(4095)


@pytest.fixture
async def served(tmp_path: Path) -> AsyncIterator[Served]:
    config = tmp_path / "array.toml"
    config.write_text(ARRAY + VOLUME.format(0, 1) + VOLUME.format(1, 1))
    async with running_array(tmp_path, "--config", str(config), "--state-dir", str(tmp_path)) as array:
        session = await array.connect()
        await session.execute(1, TEST_UNIT_READY)
        yield Served(array, config, session)
        await session.logout()


@pytest.mark.sample("all")
async def test_volume_grows_when_its_configured_size_grows(served: Served, tmp_path: Path) -> None:
    assert await served.sense(0, READ_LAST_OF_2_MIB) == "5 2100"
    assert "configuration reloaded" in await served.reload(VOLUME.format(0, 2), VOLUME.format(1, 1))
    assert (tmp_path / "v0.img").stat().st_size == 2 * MIB
    assert await served.sense(0) == "6 2a09"
    assert await served.sense(0, READ_LAST_OF_2_MIB) == ""
    assert await served.capacity(0) == 2 * MIB
    assert await served.sense(1) == "" and await served.capacity(1) == MIB


async def test_volume_without_a_size_grows_with_its_file(served: Served, tmp_path: Path) -> None:
    os.truncate(tmp_path / "v0.img", 2 * MIB)
    assert await served.sense(0, READ_LAST_OF_2_MIB) == "5 2100"
    without_size = VOLUME.format(0, 2).replace('size = "2MiB"\n', "")
    assert "configuration reloaded" in await served.reload(without_size, VOLUME.format(1, 1))
    assert await served.sense(0) == "6 2a09"
    assert await served.capacity(0) == 2 * MIB


async def test_added_volume_raises_unit_attentions_and_is_served(served: Served) -> None:
    assert await served.sense(7) == "5 2500"
    assert "configuration reloaded" in await served.reload(*(VOLUME.format(lun, 1) for lun in (0, 1, 7)))
    assert [await served.sense(lun) for lun in (0, 1, 7)] == ["6 3f0e", "6 3f0e", "6 2900"]
    assert [await served.sense(lun) for lun in (0, 1, 7)] == ["", "", ""]
    assert await served.capacity(7) == MIB


async def test_removed_and_added_volume_keeps_its_data(served: Served) -> None:
    write = write_cdb(3)
    read = read_cdb(3)
    assert (await served.session.execute(1, write, b"k" * 512)).status == 0
    assert "configuration reloaded" in await served.reload(VOLUME.format(0, 1))
    assert [await served.sense(lun) for lun in (0, 1)] == ["6 3f0e", "5 2500"]
    assert "configuration reloaded" in await served.reload(VOLUME.format(0, 1), VOLUME.format(1, 1))
    assert [await served.sense(lun) for lun in (0, 1)] == ["6 3f0e", "6 2900"]
    assert (await served.session.execute(1, read, data_in_length=512)).data_in == b"k" * 512


async def test_adding_a_known_volume_fails_if_its_file_is_missing(served: Served, tmp_path: Path) -> None:
    stay = (VOLUME.format(0, 1), VOLUME.format(1, 1))
    mount = tmp_path / "mount"
    mount.mkdir()
    mounted = VOLUME.format(2, 1).replace("v2.img", "mount/v2.img")
    assert "configuration reloaded" in await served.reload(*stay, mounted)
    assert "configuration reloaded" in await served.reload(*stay)
    (mount / "v2.img").unlink()
    assert f"volume file {mount}/v2.img is missing" in await served.reload(*stay, mounted)
    assert await served.sense(2) == "5 2500" and not (mount / "v2.img").exists()
    (mount / "v2.img").touch()
    assert "configuration reloaded" in await served.reload(*stay, mounted)
    assert (mount / "v2.img").stat().st_size == MIB


async def test_reassigned_lun_rejects_io_until_the_host_is_reattached(served: Served, tmp_path: Path) -> None:
    assert (await served.session.execute(1, write_cdb(0), b"a" * 512)).status == 0
    assert "configuration reloaded" in await served.reload(VOLUME.format(0, 1), OTHER)
    assert [await served.sense(0) for _ in range(2)] == ["6 3f0e", ""]
    for _ in range(8):
        assert (await served.session.execute(1, write_cdb(0), b"a" * 512)).sense[12:14] == b"\x25\0"
    assert b"a" not in (tmp_path / "other.img").read_bytes()
    assert "LUN 1: the WWID changed since" in served.array.log
    await served.session.execute(1, DEVICE_IDENTIFICATION, data_in_length=255)
    assert await served.sense(1) == "5 2500"
    await reattach(tmp_path, HOST)
    assert [await served.sense(1) for _ in range(2)] == ["6 2900", ""]
    assert (await served.session.execute(1, write_cdb(0), b"b" * 512)).status == 0


async def test_reassigned_lun_rejects_io_after_a_new_login(served: Served) -> None:
    assert "configuration reloaded" in await served.reload(VOLUME.format(0, 1), OTHER)
    await served.session.logout()
    served.session = await served.array.connect()
    assert await served.sense(1) == "5 2500"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
async def test_lun_reassigned_across_a_restart_rejects_io(tmp_path: Path, number: signal.Signals) -> None:
    """Initiators log in again automatically and keep writing, so each host's LUN mapping is persisted."""
    config = tmp_path / "array.toml"
    config.write_text(ARRAY + VOLUME.format(0, 1) + VOLUME.format(1, 1))
    arguments = "--config", str(config), "--state-dir", str(tmp_path)
    async with running_array(tmp_path, *arguments) as array:
        session = await array.connect()
        assert await session.execute(1, TEST_UNIT_READY)
        await wait_until(lambda: _disks_known(tmp_path) == 2, what="the persisted LUN mapping")
        os.kill(array.process.pid, number)
        await wait_until(lambda: not array.process.running, what="the array's end")
    config.write_text(ARRAY + VOLUME.format(0, 1) + OTHER)
    async with running_array(tmp_path, *arguments) as array:
        session = await array.connect()
        for _ in range(8):
            assert (await session.execute(1, write_cdb(0), b"a" * 512)).sense[12:14] == b"\x25\0"
        assert (await session.execute(0, write_cdb(0), b"a" * 512)).status == 0
        await session.logout()


async def test_host_that_has_logged_out_just_before_a_crash_is_admitted_to_another_disk(tmp_path: Path) -> None:
    config = tmp_path / "array.toml"
    config.write_text(ARRAY + VOLUME.format(0, 1) + VOLUME.format(1, 1))
    arguments = "--config", str(config), "--state-dir", str(tmp_path)
    async with running_array(tmp_path, *arguments) as array:
        session = await array.connect()
        assert await session.execute(1, TEST_UNIT_READY)
        await wait_until(lambda: _disks_known(tmp_path) == 2, what="the persisted LUN mapping", interval=0.001)
        await session.logout()
        os.kill(array.process.pid, signal.SIGKILL)
        await wait_until(lambda: not array.process.running, what="the array's end")
    config.write_text(ARRAY + VOLUME.format(0, 1) + OTHER)
    async with running_array(tmp_path, *arguments) as array:
        session = await array.connect()
        assert (await execute_with_ua_retry(session, 1, write_cdb(0), b"a" * 512, 0, 10.0)).status == 0
        await session.logout()


def _disks_known(state_dir: Path) -> int:
    with closing(sqlite3.connect(state_dir / "metadata.sqlite")) as database:
        return len(database.execute("SELECT lun FROM attachment").fetchall())


@pytest.mark.parametrize(
    "rules",
    [
        'initiator = "{0}"\nluns = [0, 1]\n',
        'initiator = "*"\n',
        'initiator = "iqn.2026-11.org.example:two"\n[[access]]\ninitiator = "{0}"\nluns = [0]\n',
        '# a comment\naddresses = ["127.0.0.0/8", "::1"]\ninitiator = "{0}"\nluns = [0]\n',
    ],
    ids=["one LUN more", "a wider rule", "a rule for another host", "a comment, an address more"],
)
async def test_access_change_that_revokes_nothing_keeps_the_session(served: Served, rules: str) -> None:
    """The host keeps its session, and therefore its reservation."""
    volumes = VOLUME.format(0, 1) + VOLUME.format(1, 1)
    first = f'[[access]]\naddresses = ["127.0.0.0/8"]\ninitiator = "{HOST}"\nluns = [0]\n'
    assert "configuration reloaded" in await served.reload(volumes, first)
    assert await served.sense(0) == "6 3f0e"  # access to LUN 1 was revoked
    assert (await served.session.execute(0, RESERVE_6)).status == 0
    assert "configuration reloaded" in await served.reload(volumes, "[[access]]\n" + rules.format(HOST))
    assert await served.sense(0) == ("" if "luns = [0]" in rules else "6 3f0e")
    assert await served.sense(0) == ""


@pytest.mark.parametrize(
    ("sections", "reason"),
    [
        (["[[volumes"], "not TOML"),
        ([VOLUME.format(0, 1), '[array2]\n'], "array2 is not a known key"),
        ([VOLUME.format(0, 1).replace('"1MiB"', '"512KiB"')], "volume v0 cannot shrink from 1048576 to 524288 bytes"),
        ([VOLUME.format(0, 1), "block = 4096\n"], "block of volume v0 cannot change while the array runs"),
        ([VOLUME.format(0, 1), VOLUME.format(2, 1).replace("v2.img", "missing/v2.img")], "no such directory"),
        ([VOLUME.format(0, 1), '[[portal_groups]]\ntag = 2\nportals = ["127.0.0.1:0"]\n'],
         "portal group 2 cannot be added"),
        ([VOLUME.format(0, 1), '[[access]]\nchap_user = "u"\nchap_secret_file = "nowhere"\n'], "nowhere"),
    ],
    ids=["no TOML", "unknown key", "shrink", "block length", "file", "portals", "secret"],
)  # fmt: skip
async def test_failed_reload_logs_one_line_and_changes_nothing(
    served: Served, sections: list[str], reason: str
) -> None:
    """A reload is atomic: LUN 1 is still served, although the rejected configurations omit it."""
    line = await served.reload(*sections)
    assert (
        " ERROR " in line and "configuration not reloaded (the old one remains in effect): " in line and reason in line
    )
    assert [await served.sense(lun) for lun in (0, 1)] == ["", ""]
    assert "configuration reloaded" in await served.reload(VOLUME.format(0, 1), VOLUME.format(1, 1))
    assert "Traceback" not in served.array.log


async def test_failed_reload_closes_the_files_that_it_opened(served: Served) -> None:
    """A leaked file lock would prevent the volume from ever being served."""
    volumes = [VOLUME.format(lun, 1) for lun in (0, 1, 3)]
    impossible = VOLUME.format(4, 1).replace("v4.img", "missing/v4.img")
    assert "no such directory" in await served.reload(*volumes, impossible)
    assert "configuration reloaded" in await served.reload(*volumes)
    assert [await served.sense(lun) for lun in (0, 3)] == ["6 3f0e", "6 2900"]


async def test_missing_configuration_file_fails_the_reload(served: Served) -> None:
    served.config.rename(served.config.with_suffix(".old"))
    os.kill(served.array.process.pid, signal.SIGHUP)
    await wait_until(lambda: "array.toml: No such file or directory" in served.array.log, what="the error")
    assert await served.sense(0) == ""


async def test_session_is_dropped_when_its_access_is_revoked(served: Served) -> None:
    rule = '[[access]]\ninitiator = "iqn.2026-11.org.example:somebody-else"\n'
    assert "configuration reloaded" in await served.reload(VOLUME.format(0, 1), VOLUME.format(1, 1), rule)
    async with asyncio.timeout(10):
        assert "is dropping the connection" in str(await served.session.ended)


async def test_reload_changes_the_alua_state_of_a_port_group(served: Served) -> None:
    group = '[[portal_groups]]\ntag = 1\nalua = "standby"\n'
    volumes = VOLUME.format(0, 1), VOLUME.format(1, 1)
    assert "configuration reloaded" in await served.reload(*volumes, group)
    assert [await served.sense(0) for _ in range(2)] == ["6 2a06", "2 040b"]
    assert "configuration reloaded" in await served.reload(*volumes, group.replace("standby", "active/optimized"))
    assert [await served.sense(0) for _ in range(2)] == ["6 2a06", ""]


async def test_sighup_without_a_configuration_file_is_harmless(tmp_path: Path) -> None:
    async with running_array(tmp_path) as array:
        os.kill(array.process.pid, signal.SIGHUP)
        await wait_until(lambda: "configuration reloaded" in array.log, what="an answer to SIGHUP")
        await array.assert_serving()
