"""The kinds of backing store, the sizes and the names that ``volume add`` accepts, and the space that volumes use."""

import json
import re
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from storage_model.errors import UserError
from target.api.protocol import JsonObject
from target.catalog.settings import VolumeSettings
from target.configuration.site_record import Store, VolumeRecord
from target.configuration.volumes import MAX_NAME_LENGTH
from target.state.site_files import SiteFiles
from tests.support.managed_sites import ManagedSite, ManagedSites
from tests.support.operated_array import BLOCK

pytestmark = pytest.mark.sample("none")

DATA = b"d" * BLOCK
MIB = 1 << 20


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[ManagedSites]:
    async with ManagedSites(tmp_path, has_witness=False, has_operator=True) as sites:
        yield sites


async def add(array: ManagedSite, name: str, size: str | None = None, **arguments: Any) -> JsonObject:
    return await array.manage("volume add", name=name, size=size, **arguments)


async def list_usage(array: ManagedSite) -> dict[str, int | None]:
    return {each["name"]: each["used_bytes"] for each in (await array.manage("volume list"))["volumes"]}


@pytest.mark.slow
async def test_each_kind_of_local_store_is_served_after_a_restart(sites: ManagedSites, tmp_path: Path) -> None:
    berlin = sites.berlin
    image = tmp_path / "install.iso"
    image.write_bytes(DATA.ljust(MIB, b"x"))
    assert (await add(berlin, "cd", file=str(image), lun=0, write_protected=True))["size"] == "1MiB"
    added = await berlin.cli("volume", "add", "thin", "1.5Mi", "--physical=4K", "--local", "--lun=1", "--json")
    assert json.loads(added.output)["physical"] == 4096
    await add(berlin, "thick", "2M", full=True, mode="local", lun=2)
    await berlin.stop()
    await berlin.start()

    assert (await berlin.read(0, 0)).data_in == DATA and (await berlin.write(0, 0, DATA)).status != 0
    assert re.search(r"\nthick +2 +2.0 MiB +2.0 MiB +local", (await berlin.cli("volume", "list")).output)
    assert re.search(r"\nthick +2 +2.0 MiB +2.0 MiB +local", (await berlin.cli("status")).output)
    before = await list_usage(berlin)
    assert (before["cd"], before["thick"]) == (MIB, 2 * MIB)
    assert (await berlin.write(1, 0, DATA)).status == 0 and (await berlin.read(1, 0)).data_in == DATA
    assert (before["thin"] or 0) < ((await list_usage(berlin))["thin"] or 0) < MIB

    assert not (await add(berlin, "thin", physical=4096))["is_changed"]
    with pytest.raises(UserError, match=r"volume thick exists at .* without --write-protected"):
        await add(berlin, "thick", file=str(berlin.state / "thick.img"), write_protected=True)
    with pytest.raises(UserError, match=r"volume cd at .* cannot be replicated: it is write-protected"):
        await berlin.manage("volume set", name="cd", mode="active/passive")
    for option in ("--memory", "--emulate=tgt"):
        refused = await berlin.cli("volume", "add", "test", "1M", option)
        assert refused.status == 2 and "of pairvol serve --volume" in refused.error, refused
    refused = await berlin.cli("volume", "add", "test", "1M", "--encrypted")
    assert refused.status == 2 and "on an encrypted device such as LUKS" in refused.error, refused


@pytest.mark.slow
async def test_file_is_replicated_without_a_size_under_the_longest_names(sites: ManagedSites, tmp_path: Path) -> None:
    berlin = sites.berlin
    paris = sites.paris
    image = tmp_path / "old.img"
    uuid = "0f8fad5b-d9cb-469f-a165-70867728950e"
    name, group, snapshot = (f"{kind}-{uuid}".ljust(MAX_NAME_LENGTH, "x") for kind in ("pvc", "group", "snapshot"))
    image.write_bytes(DATA.ljust(3 * MIB, b"\0"))
    added = await add(berlin, name, file=str(image), mode="active/passive", group=group, physical="4096")
    assert (added["size"], added["state"], added["physical"]) == ("3MiB", "in sync", 4096)
    await berlin.manage("snapshot create", name=group, snapshot=snapshot)
    await paris.stop()
    await paris.start()
    assert (paris.state / f"{name}.img").read_bytes()[:BLOCK] == DATA
    assert ((status := await paris.status(0)).pair_name, status.group_name) == (name, group)
    assert snapshot in str(await berlin.manage("snapshot list"))

    refusals: list[tuple[str | None, JsonObject, str]] = [
        (None, {"mode": "local"}, "the size of volume new is missing; give it after the name"),
        (
            None,
            {"file": str(tmp_path / "missing.img"), "mode": "local"},
            "no such file; to create it, give the volume a size",
        ),
        ("/dev/sdb", {}, "to name the backing store, use --file /dev/sdb"),
        ("1M", {"file": str(image), "nbd": "nbd://host/a"}, "--file and --nbd are different backing stores"),
        ("1M", {"nbd": "nbd://host/a"}, "omit the size"),
        ("1M", {"write_protected": True}, "--write-protected requires --file"),
        (
            None,
            {"mode": "active/active", "file": str(image), "write_protected": True},
            "volume new cannot be replicated: .*host add --read-only",
        ),
    ]
    for size, arguments, message in refusals:
        with pytest.raises(UserError, match=message):
            await add(berlin, "new", size, **arguments)
    with pytest.raises(UserError, match="is not a name"):
        await add(berlin, name + "x", "1M")
    assert list(await list_usage(berlin)) == list(await list_usage(paris)) == [name]


async def test_erase_leaves_a_file_alone_that_has_replaced_that_of_the_volume(sites: ManagedSites) -> None:
    await add(sites.berlin, "old", "1M", mode="local")
    (path := sites.berlin.state / "old.img").unlink()
    path.write_bytes(DATA)
    with pytest.raises(UserError, match="is no longer the file of volume old"):
        await sites.berlin.manage("volume remove", name="old", erase=True, force=True)
    assert path.read_bytes() == DATA


async def test_array_starts_if_its_only_volume_is_lost_and_can_remove_it(sites: ManagedSites, tmp_path: Path) -> None:
    (disk := tmp_path / "disk").mkdir()
    await add(sites.berlin, "only", "1M", file=str(disk / "only.img"), mode="local")
    await sites.berlin.stop()
    shutil.rmtree(disk)
    await sites.berlin.start()
    assert (await sites.berlin.manage("volume remove", name="only", force=True))["is_changed"]


async def test_array_starts_after_a_stop_during_the_addition_of_an_unusable_store(sites: ManagedSites) -> None:
    await add(sites.berlin, "good", "1M", mode="local", lun=0)
    await sites.berlin.stop()
    files = SiteFiles(sites.berlin.state)
    never_served = VolumeRecord(VolumeSettings(1, MIB), Store(file="/nonexistent/new.img"), ldev=9)
    files.save_record(files.load_record().with_volume("new", never_served))
    await sites.berlin.start()
    assert (await sites.berlin.write(0, 0, DATA)).status == 0
    assert "volume new (LUN 1) is offline" in sites.berlin.log


async def test_request_with_an_unknown_argument_is_refused_and_adds_no_volume(sites: ManagedSites) -> None:
    with pytest.raises(UserError, match="unknown field `image`"):
        await add(sites.berlin, "vm", "1M", mode="local", image="/srv/vm.qcow2")
    assert not await list_usage(sites.berlin)
