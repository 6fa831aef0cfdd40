"""A store that is not the recorded one, or whose side files are unavailable, is left alone until it is accepted."""

import errno
import gzip
import os
import shutil
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairOut
from storage_model.protocol.pair_status import StatusFlag
from target.api.site_facts import CauseKind
from target.array.array import Array
from target.volumes.companions.volume_identity import generate_volume_id, read_volume_id, write_volume_id
from tests.support.array_process import running_array
from tests.support.array_reload import reload_array
from tests.support.config_sections import PairSpec
from tests.support.configuration import check_configuration
from tests.support.hand_written_sites import HandWrittenSites
from tests.support.loop_device import AttachLoop
from tests.support.management import local_cli, manage
from tests.support.snapshot_array import (
    FILE,
    OLD,
    OTHER,
    SIZE_BYTES,
    list_states,
    make_config,
    read_snapshot,
    running,
    snapshot_and_overwrite,
)

pytestmark = pytest.mark.sample("none")

FULL = FILE + 'provisioning = "full"\n'


def copy_without_attributes(path: Path, *, keeps_mtime: bool) -> None:
    """Replace a file by its copy, as ``tar`` does, or as ``cp`` does without ``keeps_mtime``."""
    mtime = int(path.stat().st_mtime)
    Path(shutil.copyfile(path, f"{path}.copy")).rename(path)
    os.utime(path, (mtime, mtime if keeps_mtime else mtime + 5))


def replace_with_other_data(path: Path) -> None:
    copy_without_attributes(path, keeps_mtime=False)
    path.write_bytes(b"F" * path.stat().st_size)


def list_causes(array: Array) -> list[CauseKind]:
    return [cause.kind for cause in array.volumes.offline.volumes.values()]


@pytest.mark.sample("one case")
@pytest.mark.parametrize("volume", [FILE, FULL], ids=["thin", "full"])
@pytest.mark.parametrize("keeps_mtime", [True, False])
async def test_copied_files_keep_wwids_and_snapshots(tmp_path: Path, volume: str, keeps_mtime: bool) -> None:
    async with running(tmp_path, volume + OTHER) as array:
        number = await snapshot_and_overwrite(array)
        wwids = [unit.identity for unit in array.units.values()]
    for name in ("v.img", "other.img"):
        copy_without_attributes(tmp_path / name, keeps_mtime=keeps_mtime)
    await check_configuration(make_config(tmp_path, volume + OTHER))
    assert read_volume_id(tmp_path / "v.img") is None
    async with running(tmp_path, volume + OTHER) as array:
        assert [unit.identity for unit in array.units.values()] == wwids and await read_snapshot(array, number) == OLD
        assert array.snapshots.table.list_records()[0].is_suspect is not keeps_mtime


@pytest.mark.parametrize("dependant", [None, "host"])
async def test_modified_file_gets_a_new_wwid_if_its_old_data_is_known(tmp_path: Path, dependant: str | None) -> None:
    async with running(tmp_path) as array:
        old = array.units[0].identity
        identities = array.server.attachments
        nexus = ITNexus("iqn.host", bytes(6))
        identities.on_nexus_established(nexus)
        identities.record_use(nexus, array.units[0])
        identities.on_nexus_lost(nexus, {}, logged_out=dependant != "host")
    (tmp_path / "v.img").write_bytes(b"F" * SIZE_BYTES)
    os.utime(tmp_path / "v.img", (0, 0))
    async with running(tmp_path) as array:
        assert ((new := array.units[0].identity) == old) is (dependant is None)
    async with running(tmp_path) as array:
        assert array.units[0].identity == new


async def test_swapped_files_are_offline_until_they_are_back(tmp_path: Path) -> None:
    def swap() -> None:
        for old, new in (("v.img", "x"), ("other.img", "v.img"), ("x", "other.img")):
            (tmp_path / old).rename(tmp_path / new)

    async with running(tmp_path, FILE + OTHER) as array:
        number = await snapshot_and_overwrite(array)
    swap()
    async with running(tmp_path, FILE + OTHER) as array:
        assert list_causes(array) == 2 * [CauseKind.FOREIGN_STORE]
        swap()
        await reload_array(array, make_config(tmp_path, FILE + OTHER))
        assert await read_snapshot(array, number) == OLD


def describe_devices(**devices: object) -> str:
    return "".join(f'[[volumes]]\nname = "{name}"\nfile="{path}"\n' for name, path in devices.items())


def point(link: Path, device: Path | str) -> None:
    link.unlink(missing_ok=True)
    link.symlink_to(device)


async def test_device_that_has_taken_the_name_is_not_served(tmp_path: Path, attach_loop: AttachLoop) -> None:
    point(tmp_path / "sdb", attach_loop())
    async with running(tmp_path, describe_devices(v=tmp_path / "sdb")) as array:
        await array.units[0].volume.write(0, OLD)
    point(tmp_path / "sdb", attach_loop("--offset", "4096"))
    async with running(tmp_path, describe_devices(v=tmp_path / "sdb")) as array:
        assert list_causes(array) == [CauseKind.FOREIGN_STORE]


async def test_swapped_devices_with_equal_samples_are_not_served(tmp_path: Path, attach_loop: AttachLoop) -> None:
    devices = [attach_loop(), attach_loop("--offset", "4096")]
    for order, causes in ((devices, []), (devices[::-1], 2 * [CauseKind.FOREIGN_STORE])):
        point(tmp_path / "sdb", order[0])
        point(tmp_path / "sdc", order[1])
        async with running(tmp_path, describe_devices(v=tmp_path / "sdb", w=tmp_path / "sdc")) as array:
            assert list_causes(array) == causes


@pytest.mark.parametrize("has_data", [True, False])
async def test_device_of_a_renamed_machine_keeps_its_wwid_also_once_no_sample_is_left(
    tmp_path: Path, attach_loop: AttachLoop, monkeypatch: pytest.MonkeyPatch, has_data: bool
) -> None:
    volume = describe_devices(v=attach_loop())
    async with running(tmp_path, volume) as array:
        await array.units[0].volume.write(0, OLD if has_data else bytes(len(OLD)))
        await array.snapshots.create(["v"], "v", "s")
        wwid = array.units[0].identity

    monkeypatch.setattr("socket.gethostname", lambda: "renamed")
    for _ in range(2):
        async with running(tmp_path, volume) as array:
            assert (list_causes(array), list_states(array), array.units[0].identity) == ([], ["valid"], wwid)
            await array.units[0].volume.unmap(0, len(OLD))
            await array.crash()


async def test_next_device_under_the_name_of_a_renamed_one_gets_another_id(tmp_path: Path) -> None:
    async with running(tmp_path) as array:
        files = array.storage.served_files
        await files.rename("vdb", "vdc")
        assert files.resolve_id("vdc") == "vdb"
        assert files.resolve_id("vdb") not in ("vdb", "vdc")


@pytest.mark.parametrize("is_name_reused", [False, True])
async def test_rename_of_an_erased_file_is_deleted_unless_a_device_needs_it(
    tmp_path: Path, is_name_reused: bool
) -> None:
    async with running(tmp_path) as array:
        files = array.storage.served_files
        erased = replace(array.config.volumes[0], file="copy-of-vdb.img")
        await files.confirm(erased, "vdb")
        await files.rename("vdb", "")
        next_id = files.resolve_id("vdb")
        if is_name_reused:
            await files.confirm(replace(erased, file="/dev/vdb"), next_id)

        await files.forget(erased)
        assert array.metadata.load_renamed_stores() == ({"vdb": ""} if is_name_reused else {})
        assert files.resolve_id("vdb") == (next_id if is_name_reused else "vdb")


async def test_empty_file_replaces_a_missing_one_in_a_reload(tmp_path: Path) -> None:
    async with running(tmp_path, FILE + OTHER):
        pass
    (tmp_path / "v.img").unlink()
    async with running(tmp_path, FILE + OTHER) as array:
        (tmp_path / "v.img").touch()
        await reload_array(array, make_config(tmp_path, FILE + OTHER))
        assert "v" in array.volumes


@pytest.mark.parametrize("code", [errno.ENOENT, errno.EMFILE, errno.EIO])
async def test_unavailable_side_file_keeps_the_volume_offline_and_the_snapshot_valid(tmp_path: Path, code: int) -> None:
    def fail(path: Any, *arguments: Any, **options: Any) -> int:
        if ".snapshots/" in str(path):
            raise OSError(code, os.strerror(code))
        return open_file(path, *arguments, **options)

    open_file = os.open
    async with running(tmp_path) as array:
        number = await snapshot_and_overwrite(array)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "open", fail)
        async with running(tmp_path) as array:
            assert list_causes(array) == [CauseKind.SIDE_FILES] and list_states(array) == ["valid"]
            patch.undo()
            await reload_array(array, make_config(tmp_path))
            assert await read_snapshot(array, number) == OLD


async def test_container_is_refused_unless_a_host_has_written_it_to_a_volume(tmp_path: Path) -> None:
    header = b"QFI\xfb".ljust(4096, b"\0")
    (tmp_path / "other.img").write_bytes(header)
    async with running(tmp_path) as array:
        await array.units[0].volume.write(0, header)
    async with running(tmp_path) as array:
        assert "v" in array.volumes
        with pytest.raises(UserError, match=r"other\.img: it is a qcow2 image, .* qemu-img convert -f qcow2"):
            await reload_array(array, make_config(tmp_path, FILE + OTHER))


async def test_file_that_another_program_writes_is_refused(tmp_path: Path) -> None:
    (tmp_path / "other.img").write_bytes(bytes(SIZE_BYTES))
    async with running(tmp_path) as array:
        with (tmp_path / "other.img").open("r+b"), pytest.raises(UserError, match="has it open for writing"):
            await reload_array(array, make_config(tmp_path, FILE + OTHER))
        with (tmp_path / "other.img").open("rb"):
            await reload_array(array, make_config(tmp_path, FILE + OTHER))


@pytest.mark.slow
async def test_snapshot_of_a_touched_file_is_exported_only_after_acceptance(tmp_path: Path) -> None:
    state = tmp_path / "state"
    arguments = "--portal", "127.0.0.1:0", "--state-dir", str(state), "--volume", "1MiB,name=v"
    export = partial(manage, state, "snapshot export", name="v", host="iqn.2026-11.org.example:backup", force=True)
    async with running_array(tmp_path, *arguments):
        await manage(state, "snapshot create", name="v", snapshot="before")
        wwid = (await manage(state, "volume accept", name="v"))["wwid"]
    os.utime(state / "v.img", (1e9, 1e9))

    async with running_array(tmp_path, *arguments):
        result = await manage(state, "volume accept", name="v")  # without the option, it vouches for nothing
        assert (result["problem"], result["wwid"]) == ("", wwid)
        await manage(state, "snapshot create", name="v", snapshot="after")
        assert (await export(snapshot="after"))["luns"]
    async with running_array(tmp_path, *arguments):
        with pytest.raises(UserError, match=r"may have wrong data.*pairvol volume accept v --same-data"):
            await export(snapshot="before")
        await manage(state, "volume accept", name="v", same_data=True)
    async with running_array(tmp_path, *arguments):
        assert (await export(snapshot="before"))["luns"]


@pytest.mark.slow
@pytest.mark.parametrize("doubt", ["copy", "foreign", "side files"])
async def test_accept_lists_the_losses_and_serves_the_volume(tmp_path: Path, doubt: str) -> None:
    state = tmp_path / "state"
    arguments = "--portal", "127.0.0.1:0", "--state-dir", str(state), "--volume", "1MiB,name=v"
    async with running_array(tmp_path, *arguments):
        await manage(state, "snapshot create", name="v", snapshot="s")
        wwid = (await manage(state, "volume accept", name="v"))["wwid"]
    if doubt == "side files":
        shutil.rmtree(state / "v.img.snapshots")
    else:
        replace_with_other_data(state / "v.img")
    async with running_array(tmp_path, *arguments):
        assert "pairvol volume accept v --accept " in (await local_cli(state, "health")).output
        with pytest.raises(UserError, match=r"nothing was changed.*loses its snapshots at .*: s;"):
            await manage(state, "volume accept", name="v")
        result = await manage(state, "volume accept", name="v", same_data=doubt == "copy", force=True)
        assert (result["problem"], result["wwid"] == wwid) == ("", doubt != "foreign")
        (snapshot,) = (await manage(state, "snapshot list"))["snapshots"]
        assert snapshot["state"] == ("valid" if doubt == "copy" else "invalid")


@pytest.mark.slow
async def test_foreign_replica_is_not_resynced_until_it_is_accepted(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data")]) as arrays:
        b = arrays.b
        file = arrays.b.state / "data.vol"
        await arrays.create()
        await b.stop()
        file.unlink()
        file.write_bytes(b"F" * (4 << 20))
        os.utime(file, (0, 0))
        await b.start()
        health = (await local_cli(b.state, "health")).output
        assert "is not the disk that holds this site's replica" in health and "pairvol pair resync" not in health
        with pytest.raises(UserError, match="the next resync of pair data overwrites"):
            await manage(b.state, "volume accept", name="data")
        (key := file.with_name("data.vol.key")).touch()
        with pytest.raises(UserError, match="so the volume is encrypted"):
            await manage(b.state, "volume accept", name="data", force=True)
        key.unlink()
        assert read_volume_id(file) is None
        assert "resync" in (await manage(b.state, "volume accept", name="data", force=True))["problem"]
        status = await b.status(0)
        assert StatusFlag.QUARANTINED in status.flags and status.state is not PairState.COPY


@pytest.mark.slow
async def test_copy_of_the_peers_file_gets_its_own_wwid(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data")]) as arrays:
        await arrays.create()
        copy = shutil.copy2(arrays.a.state / "data.vol", tmp_path / "copy.img")
        await manage(arrays.b.state, "volume add", name="copy", size="4MiB", file=str(copy), mode="local")
        assert len({each["wwid"] for each in (await manage(arrays.b.state, "volume list"))["volumes"]}) == 2


@pytest.mark.slow
async def test_same_data_is_refused_for_a_file_of_another_volume_or_size(tmp_path: Path) -> None:
    state = tmp_path / "state"
    other_id = generate_volume_id()
    arguments = (
        "--portal",
        "127.0.0.1:0",
        "--state-dir",
        str(state),
        "--volume",
        "1MiB,name=v",
        "--volume",
        "1MiB,name=w",
    )
    async with running_array(tmp_path, *arguments):
        pass
    for name in "vw":
        replace_with_other_data(state / f"{name}.img")
    write_volume_id(state / "v.img", other_id)
    os.truncate(state / "w.img", 4096)
    async with running_array(tmp_path, *arguments):
        health = (await local_cli(state, "health")).output
        assert "volume accept v" in health and "volume accept w" not in health
        for name, message in (("v", "has the ID of another volume"), ("w", "4096 bytes.*with zeros.*truncate")):
            with pytest.raises(UserError, match=message):
                await manage(state, "volume accept", name=name, same_data=True, force=True)
    assert [read_volume_id(state / f"{name}.img") for name in "vw"] == [other_id, None]


@pytest.mark.slow
async def test_accept_warns_that_it_gives_up_the_only_current_replica(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data")]) as arrays:
        a = arrays.a
        await arrays.create()
        await a.control(0, PairOut.SPLIT)
        assert (await a.write(0, 0, OLD)).status == 0
        await a.stop()
        replace_with_other_data(a.state / "data.vol")
        await a.start()
        with pytest.raises(UserError, match="loses its only current replica"):
            await manage(a.state, "volume accept", name="data")


@pytest.mark.parametrize(
    ("data", "cause"),
    [(b"QFI\xfb", "a qcow2 image"), (gzip.compress(OLD), "compressed with gzip")],
    ids=["qcow2", "gzip"],
)
async def test_backup_that_was_copied_onto_the_file_is_not_told_to_grow(
    tmp_path: Path, data: bytes, cause: str
) -> None:
    async with running(tmp_path, FILE + OTHER):
        pass
    (tmp_path / "v.img").write_bytes(data)
    async with running(tmp_path, FILE + OTHER) as array:
        (problem,) = array.volumes.offline.list_problems()
        assert cause in problem and "truncate" not in problem


async def test_lun_never_disappears_while_a_reload_brings_its_volume_online(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "v.img"
    async with running(tmp_path, FILE + OTHER):
        pass
    hidden = file.rename(tmp_path / "hidden")
    async with running(tmp_path, FILE + OTHER) as array:
        inventories = []
        notify = array.server.on_inventory_changed

        def record(lun: int) -> None:
            inventories.append(sorted(array.server.logical_units))
            notify(lun)

        monkeypatch.setattr(array.server, "on_inventory_changed", record)
        hidden.rename(file)
        await reload_array(array, make_config(tmp_path, FILE + OTHER))
        assert array.server.logical_units[0] is array.volumes["v"].unit
        assert inventories == [[0, 1]]
