"""Failures and races in ``volume add``, ``remove`` and ``grow``, on one array that runs in the test's process."""

import asyncio
import os
import shutil
import tomllib
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from target.api.protocol import JsonObject
from target.array.array import Array
from target.array.reload import Reloader
from target.assembly.command_table import COMMANDS
from target.assembly.running_array import create_management
from target.configuration.config import ArrayConfig, read_document
from target.configuration.derivation import Sources, derive_config, keep_closed
from target.configuration.schema import Document
from target.health.monitor import HealthMonitor
from target.iscsi.access import NOBODY
from target.management.commands.volume_facts import open_volume
from target.management.execution import context, space
from target.snapshots.file_store import SideFileDirectory
from target.state.site_files import SiteFiles
from target.volumes.file_volume import FileVolume
from target.volumes.store_access import access_store
from tests.support.hung_mount import hung

pytestmark = pytest.mark.sample("none")

MIB = 1 << 20
HOST = "iqn.2026-11.org.example:node1"
CONFIG = '[array]\nportals = ["127.0.0.1:0"]\nstate_dir = "{state}"\n[[volumes]]\nname = "old"\nsize = "1MiB"\n'


class Site:
    """An array whose hand-written file is ``text``."""

    def __init__(self, state: Path) -> None:
        self.state = state
        self.text = CONFIG.format(state=state)
        self._running = AsyncExitStack()

    def _read_file(self) -> Document:
        return tomllib.loads(self.text)

    def _build_config(self, sources: Sources) -> ArrayConfig:
        config = derive_config(read_document(sources.file, "site.toml"), sources.record, sources.catalog)
        config.check()
        return keep_closed(config, sources.record)

    async def restart(self) -> None:
        await self.stop()
        files = SiteFiles(self.state)
        sources = Sources(self._read_file(), files.load_record(), files.load_catalog().catalog)
        self.array = Array.open(self._build_config(sources), HealthMonitor)
        reloader = Reloader(self.array, self._build_config, self._read_file)
        service = create_management(self.array, reloader)
        self.context = service.new_context("a test", is_local=True)
        await self.array.start()
        self._running.push_async_callback(self.array.stop)
        service.start()
        self._running.push_async_callback(service.stop)

    async def stop(self) -> None:
        await self._running.aclose()

    async def run(self, command: str, /, **arguments: Any) -> JsonObject:
        return await COMMANDS[command].execute(self.context, arguments)


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    """An array with the hand-written volume old at LUN 0, and the added volume db at LUN 1."""
    site = Site(tmp_path)
    await site.restart()
    await site.run("volume add", name="db", size="1M")
    yield site
    await site.stop()


async def test_unusable_file_is_refused_before_the_record_is_written(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        SiteFiles, "save_record", lambda files, record: pytest.fail("a crash now would prevent a start")
    )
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


async def test_file_of_a_volume_that_has_left_the_list_can_be_added_again(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reconciler removes volumes without the command lock, and the list changes before its reload has ended."""
    has_removed = asyncio.Event()
    may_end = asyncio.Event()

    async def pause() -> None:
        has_removed.set()
        await may_end.wait()

    monkeypatch.setattr(site.array.volumes, "record_files", pause)
    removal = asyncio.create_task(site.context.reloader.change_record(lambda record: record.with_volume("db", None)))
    await has_removed.wait()
    assert [each["name"] for each in (await site.run("volume list"))["volumes"]] == ["old"]
    monkeypatch.setattr(context, "PROGRESS_DELAY_SECONDS", 0.05)
    site.context = replace(site.context, _send=lambda progress: may_end.set())  # the command reports that it waits
    try:
        await site.run("volume add", name="new", size="1M", file=str(site.state / "db.img"))
    finally:
        may_end.set()
        await removal


async def test_hung_reload_does_not_block_other_commands(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("target.array.reload.RELOAD_WAIT_SECONDS", 0.01)
    async with site.context.reloader._lock, asyncio.timeout(10), site.context.this_site():
        pass


async def test_volume_belongs_either_to_the_file_or_to_the_commands(site: Site) -> None:
    for command, arguments in (("volume grow", {"size": "2M"}), ("volume remove", {"force": True})):
        with pytest.raises(UserError, match=r"volume old .*is defined in site\.toml; .*config reload"):
            await site.run(command, name="old", **arguments)
    site.text += '[[volumes]]\nname = "db"\nsize = "1MiB"\nfile = "db.img"\n'
    with pytest.raises(UserError, match=r"site\.toml: volumes\[1\]: volume db belongs to pairvol volume add"):
        await site.run("config reload")


async def test_file_of_an_offline_volume_is_not_erased(site: Site) -> None:
    await site.stop()
    (site.state / "db.img").write_bytes(b"another disk")
    await site.restart()
    with pytest.raises(UserError, match=r"is offline.*omit --erase"):
        await site.run("volume remove", name="db", erase=True)
    await site.run("volume remove", name="db")
    assert (site.state / "db.img").read_bytes() == b"another disk"


async def test_volume_that_grew_in_a_failed_reload_keeps_its_size(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(site.array.volumes, "record_files", AsyncMock(side_effect=UserError("no space")))
    with pytest.raises(UserError, match="no space"):
        await site.run("volume grow", name="db", size="2M")
    await site.restart()
    assert isinstance(db := site.array.volumes["db"].store, FileVolume) and db.size_bytes == 2 * MIB


async def test_command_does_not_apply_an_unfinished_edit(site: Site) -> None:
    site.text += '[[volumes]]\nname = "edited"\nsize = "1MiB"\nlun = 9\nldev = 9\n'
    await site.run("volume add", name="log", size="1M")
    await site.run("host add", name=HOST, volumes=["log"])
    assert set(site.array.volumes) == {"old", "db", "log"}
    assert (await site.run("config reload"))["changes"] == ["volume edited: added"]


async def test_dead_host_loses_its_registration_only_with_force_and_a_later_volume_has_no_hosts(site: Site) -> None:
    await site.run("host add", name=HOST, volumes=["old", "db"])
    site.array.units[1].reservation.holder = ITNexus(HOST, bytes(6))
    with pytest.raises(UserError, match=f"{HOST}, which is not logged in, loses its registration"):
        await site.run("volume remove", name="db")
    await site.run("volume remove", name="db", force=True)
    await site.run("volume add", name="db", size="1M")
    assert site.array.config.access[0].volumes == ("old",)


async def test_host_keeps_its_existing_account_until_the_secret_is_rotated(site: Site) -> None:
    account = {"user": "existing", "secret": "existing-secret1"}
    assert (await site.run("host add", name=HOST, chap_account=account))["chap"] == account
    await site.restart()
    assert (await site.run("host add", name=HOST, volumes=["db"]))["chap"] == account
    with pytest.raises(UserError, match="cannot also be a mutual CHAP secret"):
        await site.run("host add", name=HOST, mutual_account=account)
    rotated = (await site.run("host add", name=HOST, new_secret=True))["chap"]
    (rule,) = site.array.portal.access.rules
    assert rule.chap is not None and (rule.chap.user, rule.chap.secret.value) == (
        "existing",
        rotated["secret"].encode(),
    )
    assert rotated != account


async def test_erase_does_not_confirm_the_loss_of_snapshots(site: Site) -> None:
    await site.run("snapshot create", name="db", snapshot="monday")
    with pytest.raises(UserError, match=r"volume db loses its snapshots at .*: monday; .* --accept"):
        await site.run("volume remove", name="db", erase=True)
    await site.run("volume remove", name="db", erase=True, force=True)
    assert not site.array.metadata.load_snapshots() and not list(site.state.glob("db.img*"))


async def test_volume_with_snapshots_is_removed_from_a_hung_disk(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    await site.run("snapshot create", name="db", snapshot="monday")
    monkeypatch.setattr(access_store, "__defaults__", (0.5,))
    monkeypatch.setattr("target.array.volumes.CLOSE_TIMEOUT_SECONDS", 0.5)
    with hung(site.state / "db.img"):
        await site.run("volume remove", name="db", force=True)
        assert "db" not in site.array.volumes and not site.array.metadata.load_snapshots()


async def test_reload_does_not_wait_for_the_command_lock_and_logs_a_refusal_as_an_error(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    """``systemctl reload`` runs this command."""
    async with site.context.this_site(), asyncio.timeout(30):
        assert (await site.run("config reload"))["changes"] == []
        site.text += "typo = 1\n"
        with pytest.raises(UserError, match="typo"):
            await site.run("config reload")
    assert [each.levelname for each in caplog.records if "not reloaded" in each.message] == ["ERROR"]


async def test_new_volume_inherits_the_hosts_of_a_deleted_namesake_only_with_force(site: Site) -> None:
    await site.run("host add", name=HOST, volumes=["old"])
    site.text = site.text.partition("[[volumes]]")[0]
    await site.run("config reload")
    with pytest.raises(UserError, match=f"{HOST} gets access to the data of old"):
        await site.run("volume add", name="old", size="1M")
    await site.run("volume add", name="old", size="1M", force=True)


async def test_hosts_are_locked_out_and_cannot_change_while_the_catalog_is_missing(site: Site) -> None:
    await site.run("host add", name=HOST, volumes=["db"])
    await site.stop()
    (site.state / "secrets" / "catalog.json").unlink()
    await site.restart()
    with pytest.raises(UserError, match="the catalog of this site is missing"):
        await site.run("host add", name=f"{HOST}-other")
    assert [rule.initiator for rule in site.array.config.access] == [NOBODY]


async def test_offline_volume_lends_its_wwid_to_no_other(site: Site) -> None:
    file = site.state / "db.img"
    copy = site.state / "copy.img"
    wwid = site.array.units[1].identity.linux_wwid
    await site.stop()
    shutil.copy2(file, copy)
    shutil.copyfile(file, plain := site.state / "plain.img")
    file.rename(site.state / "unmounted")
    await site.restart()
    with pytest.raises(UserError, match=r"copy\.img has the same volume ID as volume db; if it is a copy: "):
        await site.run("volume add", name="copy", size="1M", file=str(copy), dry_run=True)
    with pytest.raises(UserError, match="belongs to volume db"):
        await site.run("volume add", name="copy", size="1M", file=str(plain), wwid=wwid)
    site.text += f'[[volumes]]\nname = "copy"\nlun = 2\nldev = 9\nfile = "{copy}"\n'
    with pytest.raises(UserError, match="same volume ID as volume db"):
        await site.run("config reload")


async def test_copy_of_another_volume_cannot_be_accepted(site: Site) -> None:
    await site.stop()
    (site.state / "db.img").unlink()
    shutil.copy2(site.state / "old.img", site.state / "db.img")
    await site.restart()
    with pytest.raises(UserError, match="same volume ID as volume old"):
        await site.run("volume accept", name="db", force=True)
    await site.restart()
    assert list(site.array.volumes) == ["old"]


async def test_full_provisioning_needs_space_for_holes_and_leaves_the_reserve_of_snapshots(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    (sparse := site.state / "sparse.img").write_bytes(b"x" * MIB)
    os.truncate(sparse, 9 * MIB)
    await site.run("volume add", name="full", size="1M", full=True)
    device = site.state.stat().st_dev
    monkeypatch.setattr(space, "_measure", lambda path: (device, 7 * MIB))
    with pytest.raises(UserError, match=r"needs 8\.0 MiB"):
        await site.run("volume add", name="new", size="9M", file=str(sparse), full=True)
    monkeypatch.setattr(SideFileDirectory, "_measure", lambda self: (7 * MIB, 2 * MIB))
    await site.run("snapshot create", name="db", snapshot="nightly")
    with pytest.raises(UserError, match=r"needs 6\.0 MiB plus a reserve of 2\.0 MiB"):
        await site.run("volume add", name="new", size="6M", full=True)
    with pytest.raises(UserError, match=r"needs 6\.0 MiB plus a reserve of 2\.0 MiB"):
        await site.run("volume grow", name="full", size="7M")


async def test_new_volume_avoids_the_lun_of_an_ended_export_that_a_host_remembers(site: Site) -> None:
    await site.run("snapshot create", name="db", snapshot="nightly")
    (export,) = (await site.run("snapshot export", name="db", snapshot="nightly", host=HOST))["luns"]
    server = site.array.server
    nexus = ITNexus(HOST, bytes(6))
    server.nexus_established(nexus)
    server.attachments.record_use(nexus, server.logical_units[export["lun"]])
    await site.run("snapshot unexport", name="db", snapshot="nightly")
    assert (await site.run("volume add", name="new", size="1M"))["lun"] == export["lun"] + 1


async def test_removal_does_not_advise_deleting_an_exported_snapshot(site: Site) -> None:
    await site.run("snapshot create", name="db", snapshot="nightly")
    await site.run("snapshot export", name="db", snapshot="nightly", host=HOST)
    with pytest.raises(UserError, match="starting with: pairvol snapshot unexport db nightly --site"):
        open_volume(site.context, "db").check_snapshots(may_lose=False)  # as at a peer that was down
    with pytest.raises(UserError, match=f"host {HOST} loses the export of snapshot nightly"):
        await site.run("volume remove", name="db")


@pytest.mark.parametrize("field", ["chap_account", "mutual_account"])
@pytest.mark.parametrize("character", "\n\r\t\0\x1b\x7f\x9b")
async def test_secret_with_a_control_character_is_refused(site: Site, field: str, character: str) -> None:
    account = {field: {"user": "existing", "secret": f"existing{character}secret"}}
    await site.run("host add", name=HOST)
    for command in ("host add", "host set"):
        with pytest.raises(UserError, match="has a control character"):
            await site.run(command, name=HOST, **account)


async def test_witness_password_with_a_control_character_is_refused(site: Site) -> None:
    with pytest.raises(UserError, match="has a control character"):
        await site.run("witness set", endpoints=["http://127.0.0.1:1"], user="me", password="two\nlines\n")


@pytest.mark.parametrize("ending", ["\n", "\r\n"])
async def test_final_line_ending_of_a_secret_is_ignored(site: Site, ending: str) -> None:
    result = await site.run("host add", name=HOST, chap_account={"user": "me", "secret": f"existing secret{ending}"})
    assert result["chap"]["secret"] == "existing secret"


async def test_stored_secret_with_a_control_character_still_loads(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    account = {"user": "existing", "secret": "existing\tsecret"}
    with monkeypatch.context() as previous_release:
        previous_release.setattr("target.management.commands.hosts.check_new_secret", lambda *_: None)
        await site.run("host add", name=HOST, chap_account=account)
    await site.restart()
    assert (await site.run("host set", name=HOST, volumes=["db"]))["chap"] == account
