"""``pairvol snapshot export`` and ``unexport`` at real arrays."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import AsyncMock

import aiohttp
import pytest

from pairvol.testing import Device, VpdPage
from storage_model.errors import UserError
from storage_model.snapshot import SnapshotExport
from storage_model.volume import SpaceExhausted
from target.api.protocol import JsonObject
from target.scsi.unit.attachments import Attachment
from target.snapshots import file_store
from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.processes import free_port
from target.testing.harness.waiting import wait_until
from tests.support.array_reload import reload_array
from tests.support.client_tools import run_tool
from tests.support.disk_user import GOOD, DiskUser
from tests.support.fault_commands import read_letters
from tests.support.managed_sites import ManagedSites
from tests.support.management import local_cli, manage
from tests.support.snapshot_array import (
    FILE,
    NEW,
    OLD,
    OTHER,
    list_states,
    make_config,
    running,
    snapshot_and_overwrite,
)

pytestmark = pytest.mark.sample("none")

APP = "iqn.2026-11.org.example:app"
BACKUP = "iqn.2026-11.org.example:backup"
NO_SUCH_LUN = "5/25/00"


class Site(ArrayProgram):
    """A single array without access rules. Its volume ``db`` is encrypted."""

    def __init__(self, directory: Path, devices: ExitStack) -> None:
        self.state = directory / "state"
        self.config = directory / "array.toml"
        self.http = f"127.0.0.1:{free_port()}"
        volume = 'name = "db"\nsize = "1MiB"\nfile = "db.vol"\nencrypted = true\n'
        self.config.write_text(f'[array]\nserial = "30095"\n[[volumes]]\n{volume}')
        options = f"--state-dir={self.state}", "--portal=127.0.0.1:0", f"--http={self.http}"
        super().__init__(directory, f"--config={self.config}", *options, name="array")
        self._devices = devices

    def disk(self, host: str, lun: int) -> Device:
        url = f"iscsi://127.0.0.1:{self.port}/{self.iqn}/{lun}"
        # Without the block size, a READ CAPACITY would get the errors that the tests expect.
        device = self._devices.enter_context(Device(url, host, clear_unit_attention=False, block_size=512))
        device.send("TEST UNIT READY")
        return device

    async def snapshot(self, verb: str, snapshot: str = "one", **arguments: object) -> JsonObject:
        return await manage(self.state, f"snapshot {verb}", name="db", snapshot=snapshot, **arguments)

    async def list_findings(self) -> list[str]:
        return [each["kind"] for each in (await manage(self.state, "health"))["findings"]]


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    """An array whose snapshot ``one`` starts with two blocks of ``a``, and whose volume with two of ``b``."""
    devices = ExitStack()
    array = await Site(tmp_path, devices).start()
    try:
        with devices:
            disk = array.disk(APP, 0)
            disk.write(0, b"a" * 1024)
            await array.snapshot("create")
            disk.write(0, b"b" * 1024)
            yield array
    finally:
        await array.stop()


async def test_only_the_named_host_sees_the_export(site: Site) -> None:
    app = site.disk(APP, 0)
    backup = site.disk(BACKUP, 0)
    command = "snapshot", "export", "db", "one", "--host", BACKUP, "--read-only"
    status, _, error = await local_cli(site.state, *command)
    assert (status, backup.report_luns()) == (2, [0]) and "a second disk with the UUIDs of its live db" in error
    status, output, _ = await local_cli(site.state, *command, "--force")
    assert status == 0 and f"iscsi://127.0.0.1:{site.port}/{site.iqn}/1" in output and "also sees the live" in output
    assert (app.send("READ(10)").sense, backup.send("READ(10)").sense) == (None, "6/3F/0E")
    assert (app.report_luns(), backup.report_luns()) == ([0], [0, 1])
    assert site.disk(APP, 1).send("READ(10)").sense == NO_SUCH_LUN
    export = site.disk(BACKUP, 1)
    assert (read_letters(export, 0, 3), export.send("WRITE(10)", write=b"x" * 512).sense) == (b"aa\0", "7/27/00")
    assert export.vpd_page(VpdPage.DEVICE_IDENTIFICATION) != app.vpd_page(VpdPage.DEVICE_IDENTIFICATION)
    assert export.inquiry().product == "SNAPSHOT"

    await manage(site.state, "host add", name=APP, volumes=["db"], chap=False, force=True)
    await manage(site.state, "host add", name=BACKUP, chap=False, force=True)
    assert (site.disk(APP, 0).report_luns(), site.disk(BACKUP, 1).report_luns()[-1]) == ([0], 1)
    assert (await site.snapshot("export", host="backup"))["luns"][0]["lun"] == 1
    export = site.disk(BACKUP, 1)
    await site.snapshot("unexport")
    assert export.send("READ(10)").sense == NO_SUCH_LUN
    await site.snapshot("delete", force=True)


async def test_writable_export_survives_a_crash_and_is_discarded_by_the_unexport(site: Site) -> None:
    await site.snapshot("export", host=BACKUP, quota="64K")
    export = site.disk(BACKUP, 1)
    identity = export.vpd_page(VpdPage.DEVICE_IDENTIFICATION)
    export.write(1, b"w" * 512)
    assert export.send("WRITE(10)", lba=128, write=b"w" * 512).sense == "7/27/07"
    assert export.send("SANITIZE/CRYPTOGRAPHIC ERASE").sense == export.send("SANITIZE/BLOCK ERASE").sense == "5/24/00"
    await site.kill()
    (overlay,) = site.state.glob("db.vol.snapshots/*.overlay")
    assert b"w" * 32 not in overlay.read_bytes() and b"a" * 32 not in overlay.read_bytes()
    await site.start()
    with pytest.raises(UserError, match=r"backup loses the export .* 64.0 KiB of writes"):  # it is not logged in
        await site.snapshot("unexport")
    export = site.disk(BACKUP, 1)
    assert (read_letters(export, 0, 2), export.vpd_page(VpdPage.DEVICE_IDENTIFICATION)[:40]) == (b"aw", identity[:40])
    assert read_letters(site.disk(APP, 0), 0, 2) == b"bb"
    async with aiohttp.ClientSession() as http, http.get(f"http://{site.http}/metrics") as response:
        assert 'pairvol_snapshot_used_bytes{kind="user",scope="db",snapshot="one"} 131072.0' in await response.text()

    await site.snapshot("unexport", force=True)
    assert not overlay.exists()
    (disk,) = (await site.snapshot("export", host=BACKUP))["luns"]
    assert (disk["lun"], disk["quota_bytes"]) == (2, 1 << 30)  # the host still has the disk at LUN 1
    export = site.disk(BACKUP, 2)
    assert read_letters(export, 0, 2) == b"aa" and export.vpd_page(VpdPage.DEVICE_IDENTIFICATION)[:40] != identity[:40]

    assert site.disk(APP, 0).send("SANITIZE/BLOCK ERASE").sense == "5/2C/00"
    assert read_letters(export, 0, 2) == b"aa" and await site.list_findings() == []


async def test_damaged_region_fails_only_its_reads(site: Site) -> None:
    await site.snapshot("export", host=BACKUP, writable=False)
    export = site.disk(BACKUP, 1)
    (side_file,) = site.state.glob("db.vol.snapshots/*")
    with side_file.open("r+b") as file:
        file.seek(2 << 16)
        file.write(b"damage")
    assert (export.send("READ(10)").sense, export.send("READ(10)", lba=2000).sense) == ("3/11/00", None)


async def test_truncated_side_file_ends_the_export(site: Site) -> None:
    await site.snapshot("export", host=BACKUP, writable=False)
    await site.stop()
    (side_file,) = site.state.glob("db.vol.snapshots/*")
    with side_file.open("r+b") as file:
        file.truncate(2 << 16)
    await site.start()
    assert site.disk(BACKUP, 1).send("READ(10)", lba=2000).sense == NO_SUCH_LUN
    assert read_letters(site.disk(APP, 0)) == b"b"
    with pytest.raises(UserError, match="is invalid"):
        await site.snapshot("export", host=BACKUP)


async def test_volume_never_shares_a_lun_with_an_export(site: Site) -> None:
    await site.snapshot("export", host=BACKUP)
    site.config.write_text(site.config.read_text() + '[[volumes]]\nname = "new"\nsize = "1MiB"\nlun = 1\n')
    with pytest.raises(UserError, match="LUN 1 belongs to an exported snapshot"):
        await manage(site.state, "config reload")
    await site.stop()
    await site.start()
    assert read_letters(site.disk(APP, 1)) == read_letters(site.disk(BACKUP, 1)) == b"\0"
    assert await site.list_findings() == ["export_failed"]
    await site.snapshot("unexport")
    assert (await site.snapshot("export", host=BACKUP, force=True))["luns"][0]["lun"] == 2


async def test_removal_of_a_host_ends_its_export(site: Site) -> None:
    for host in (APP, BACKUP):
        await manage(site.state, "host add", name=host, chap=False, force=True)
    await site.snapshot("export", host="backup")
    with pytest.raises(UserError, match="backup loses the export of snapshot one of db"):
        await manage(site.state, "host remove", name=BACKUP)
    await manage(site.state, "host remove", name=BACKUP, force=True)
    await manage(site.state, "host add", name=BACKUP, chap=False, force=True)
    assert site.disk(BACKUP, 0).report_luns() == [] and not list(site.state.glob("db.vol.snapshots/*.overlay"))


async def test_bad_request_gets_one_line_with_the_fix(site: Site) -> None:
    await manage(site.state, "host add", name=BACKUP, chap=False, read_only=True)
    await site.snapshot("export", host="backup")
    for verb, arguments, message in (
        ("export", {"host": "bakup"}, "no such host.*backup"),
        ("export", {"host": "iqn.2026-11.org.example:other"}, "first run pairvol host add"),
        ("export", {"host": "backup", "writable": True}, "omit --writable"),
        ("export", {"host": "backup", "writable": False, "quota": "1G"}, "omit --quota, which"),
        ("export", {"host": APP}, "has a read-only export to .*:backup; first run pairvol snapshot unexport db one"),
        ("delete", {"snapshot": "a\nb"}, r"^snapshot name: 'a\\nb' is not a name"),
        ("delete", {}, "first run pairvol snapshot unexport db one"),
    ):
        with pytest.raises(UserError, match=message):
            await site.snapshot(verb, **arguments)


def make_rules(*initiators: str) -> str:
    return FILE + "".join(f'[[access]]\ninitiator = "{initiator}"\n' for initiator in initiators)


@pytest.mark.parametrize("is_stopped", [False, True])
async def test_export_ends_with_the_hand_written_rule_of_its_host(tmp_path: Path, is_stopped: bool) -> None:
    async with running(tmp_path, make_rules(APP, BACKUP, "*")) as array:
        await array.snapshots.export(await snapshot_and_overwrite(array), {"v": SnapshotExport(BACKUP, 1, "0" * 32)})
        await reload_array(array, make_config(tmp_path, make_rules(BACKUP, "*")))
        assert array.volumes.exports.list_luns()
        if not is_stopped:
            await reload_array(array, make_config(tmp_path, make_rules("*")))
    async with running(tmp_path, make_rules(APP if is_stopped else BACKUP)) as array:
        assert not array.volumes.exports.list_luns()


async def test_export_ends_although_the_disk_of_its_overlay_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path) as array:
        await array.snapshots.export(await snapshot_and_overwrite(array), {"v": SnapshotExport(BACKUP, 1, "0" * 32)})
        responds = asyncio.Event()
        monkeypatch.setattr(array.snapshots.get_snapshots("v").overlays, "delete", lambda number: responds.wait())
        monkeypatch.setattr("target.array.snapshots.snapshot_services.UNEXPORT_WAIT_SECONDS", 0.1)
        monkeypatch.setattr(array.metadata, "save_snapshots", AsyncMock())  # a slow save would exceed that time
        await asyncio.wait_for(array.volumes.snapshot_services.unexport(array.snapshots.table.list_records()[0]), 60)
        assert 1 not in array.server.logical_units
        responds.set()


async def test_lun_that_the_host_remembers_is_the_last_choice(tmp_path: Path) -> None:
    async with running(tmp_path) as array:
        array.server.attachments.restore((lun, BACKUP, Attachment(of_lost_sessions="wwid")) for lun in range(253))
        choose = array.volumes.exports.choose_luns
        assert choose(2, APP, preferred=range(2, 255)) == [2, 3]
        assert (choose(2, BACKUP, preferred=[1, 254]), choose(3, BACKUP, preferred=[])) == ([253, 254], [1, 253, 254])


async def test_writes_to_an_export_survive_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running(tmp_path, FILE + OTHER) as array:
        await array.units[0].volume.write(1 << 16, OLD)  # zeros would need no space
        await snapshot_and_overwrite(array)
        exported = await array.snapshots.create(["other"], "other", "s")
        await array.snapshots.export(exported, {"other": SnapshotExport(BACKUP, 2, "0" * 32, 1 << 20)})
        await array.server.logical_units[2].volume.write(0, NEW)
        monkeypatch.setattr(file_store, "_MEASUREMENT_SECONDS", -1.0)
        monkeypatch.setattr(file_store.SideFileDirectory, "_measure", lambda self: (0, 0))
        with pytest.raises(SpaceExhausted):
            await array.units[0].volume.write(1 << 16, NEW)
        assert list_states(array) == ["valid", "valid"]
        assert await array.server.logical_units[2].volume.read(0, len(NEW)) == NEW


async def test_full_overlay_leaves_space_for_the_snapshot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running(tmp_path) as array:
        number = await snapshot_and_overwrite(array)
        await array.snapshots.export(number, {"v": SnapshotExport(BACKUP, 255, "0" * 32, 1 << 20)})
        monkeypatch.setattr(file_store, "_MEASUREMENT_SECONDS", -1.0)
        monkeypatch.setattr(file_store.SideFileDirectory, "_measure", lambda self: (2 << 20, 1 << 20))
        with pytest.raises(SpaceExhausted):
            await array.server.logical_units[255].volume.write(0, NEW)
        await array.units[0].volume.write(1 << 16, NEW)
        assert list_states(array) == ["valid"]


def count_up() -> Iterator[tuple[int, bytes]]:
    """Yield the LBA and data of numbered writes, which cycle through 16 regions."""
    return ((128 * (number % 16), number.to_bytes(8) * 64) for number in itertools.count(1))


async def test_active_active_pair_is_backed_up_at_the_s_vol_under_writes(
    tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    image = tmp_path / "backup.raw"
    written = 0

    async def write_forever(user: DiskUser) -> None:
        nonlocal written
        for lba, data in count_up():
            assert await user.write(lba, data) == GOOD
            written += 1

    async with ManagedSites(tmp_path) as sites:
        berlin = sites.berlin
        names = {"name": "db", "snapshot": "nightly", "site": "paris"}
        await berlin.manage("volume add", name="db", size="1GiB", mode="active/active")
        await berlin.manage("host add", name=BACKUP, chap=False)
        session = await berlin.admin_session()
        writer = asyncio.create_task(write_forever(DiskUser(session)))
        try:
            await wait_until(lambda: written > 32, within=30, what="writes")
            before = written
            await berlin.manage("snapshot create", **names)
            after = written
            await wait_until(lambda: written > after + 8, within=30, what="writes after the snapshot")
            result = await berlin.manage("snapshot export", **names, host="backup")
            assert (result["site"], result["warning"]) == ("paris", None)
            portal = f"portal=127.0.0.1:{sites.paris.port},target={sites.paris.iqn},lun={result['luns'][0]['lun']}"
            source = f"driver=iscsi,transport=tcp,{portal},initiator-name={BACKUP}"
            await run_tool(require_tool("qemu-img"), "convert", "--image-opts", source, "-O", "raw", str(image))
            assert not writer.done()
        finally:
            writer.cancel()
            session.close()
    with image.open("rb") as file:
        numbers = sorted(int.from_bytes(file.read(1 << 16)[:8]) for _ in range(16))
    assert numbers == list(range(numbers[0], numbers[0] + 16)) and before <= numbers[-1] <= after + 1
    assert image.stat().st_size == 1 << 30 and image.stat().st_blocks * 512 < 2 << 20
