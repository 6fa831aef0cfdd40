"""Failures and races in ``volume add``, ``remove`` and ``grow``, on one array that runs in the test's process."""

import asyncio
import shutil
import tomllib
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.protocol.management import JsonObject
from target.array.array import Array
from target.array.reload import Reloader
from target.configuration.config import ArrayConfig, assign_default_files, parse_document
from target.configuration.drop_ins import merge_drop_ins
from target.configuration.schema import Document
from target.management.context import Arguments
from target.management.service import ManagementService
from target.management.table import COMMANDS
from target.state.drop_in_store import DropInStore
from target.volumes.file_volume import FileVolume

MIB = 1 << 20
CONFIG = '[array]\nportals = ["127.0.0.1:0"]\nstate_dir = "{state}"\n[[volumes]]\nname = "old"\nsize = "1MiB"\n'


class Site:
    """An array whose hand-written file is ``text``."""

    def __init__(self, state: Path) -> None:
        self.state, self.text, self._running = state, CONFIG.format(state=state), AsyncExitStack()

    def _read_config(self, drop_ins: Mapping[str, Document]) -> ArrayConfig:
        document = merge_drop_ins(tomllib.loads(self.text), drop_ins, str(self.state))
        return assign_default_files(parse_document(document, "site.toml"))

    async def restart(self) -> None:
        await self.stop()
        self.array = Array.open(self._read_config(DropInStore(self.state).read_all()))
        reloader = Reloader(self.array, self._read_config)
        self.context = ManagementService(self.array, reloader).new_context("a test", is_local=True)
        await self.array.start()
        self._running.push_async_callback(self.array.stop)

    async def stop(self) -> None:
        await self._running.aclose()

    async def run(self, command: str, /, **arguments: Any) -> JsonObject:
        return await COMMANDS[command].handler(self.context, Arguments(command, arguments))


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    """An array with the hand-written volume old at LUN 0, and the added volume db at LUN 1."""
    site = Site(tmp_path)
    await site.restart()
    await site.run("volume add", name="db", size="1M")
    yield site
    await site.stop()


async def test_unusable_file_is_refused_before_a_drop_in_is_written(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DropInStore, "write", lambda store, changes: pytest.fail("a crash now would prevent a start"))
    too_much = f"{shutil.disk_usage(site.state).total // MIB + 1}M"
    with pytest.raises(UserError, match="not enough free space"):
        await site.run("volume add", name="new", size=too_much, full=True)
    with pytest.raises(UserError, match="no such directory"):
        await site.run("volume add", name="new", size="1M", file=str(site.state / "missing" / "new.img"))


async def test_reservation_that_arrives_during_the_removal_prevents_it(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    update_visibility = site.array.volumes.update_visibility

    def reserve_first(volume: Any) -> None:
        site.array.units[1].reservation.holder = ITNexus("iqn.2026-11.org.example:late", bytes(6))
        update_visibility(volume)

    monkeypatch.setattr(site.array.volumes, "update_visibility", reserve_first)
    with pytest.raises(UserError, match=r"reserved or registered by iqn.*:late"):
        await site.run("volume remove", name="db", erase=True)
    assert [each["pending"] for each in (await site.run("volume list"))["volumes"]] == ["", ""]


async def test_volume_that_is_also_hand_written_is_not_erased(site: Site) -> None:
    original = site.text
    site.text += '[[volumes]]\nname = "db"\nsize = "1MiB"\nfile = "db.img"\n'
    with pytest.raises(UserError, match=r"also in site\.toml"):
        await site.run("volume remove", name="db", erase=True)
    assert (site.state / "db.img").stat().st_size == MIB
    site.text = original
    await site.run("volume remove", name="db", erase=True)
    assert not (site.state / "db.img").exists()


async def test_file_of_an_offline_volume_is_not_erased(site: Site) -> None:
    await site.stop()
    (site.state / "db.img").write_bytes(b"another disk")
    await site.restart()
    with pytest.raises(UserError, match=r"is offline.*omit --erase"):
        await site.run("volume remove", name="db", erase=True)
    await site.run("volume remove", name="db")
    assert (site.state / "db.img").read_bytes() == b"another disk"


async def test_volume_that_grew_in_a_failed_reload_keeps_its_size(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(size_bytes: int) -> None:
        raise UserError("no space")

    await site.run("volume add", name="log", size="1M")
    drop_ins = DropInStore(site.state)
    original, edited = drop_ins.read_all()["volume-log"], drop_ins.read_all()["volume-log"]
    edited["volumes"][0]["size"] = "2MiB"
    drop_ins.write({"volume-log": edited})  # an edit that the next reload applies after the growth of db
    monkeypatch.setattr(site.array.volumes["log"].store, "grow", fail)
    with pytest.raises(UserError, match="no space"):
        await site.run("volume grow", name="db", size="2M")
    drop_ins.write({"volume-log": original})
    await site.run("reload")
    await site.restart()
    assert isinstance(db := site.array.volumes["db"].store, FileVolume) and db.size_bytes == 2 * MIB


async def test_volume_is_removed_only_after_its_snapshots_are_deleted(site: Site) -> None:
    await site.run("snapshot create", name="db", snapshot="monday")
    with pytest.raises(
        UserError, match=r"volume db has snapshots at .*: pairctl snapshot delete db monday --site \w+$"
    ):
        await site.run("volume remove", name="db", erase=True)
    await site.array.snapshots.invalidate("db", "a test")
    await site.run("volume remove", name="db", erase=True)
    assert not site.array.metadata.load_snapshots() and not list(site.state.glob("db.img*"))


async def test_reload_does_not_wait_for_the_command_lock_and_logs_a_refusal_as_an_error(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    """``systemctl reload`` runs this command."""
    async with site.context.this_site(), asyncio.timeout(30):
        assert (await site.run("reload"))["changes"] == []
        site.text += "typo = 1\n"
        with pytest.raises(UserError, match="typo"):
            await site.run("reload")
    assert [each.levelname for each in caplog.records if "not reloaded" in each.message] == ["ERROR"]
