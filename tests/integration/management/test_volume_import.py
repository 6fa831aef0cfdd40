"""``volume add --from``, with qemu-img and array processes."""

import asyncio
import random
import subprocess
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import TypeAlias

import pytest

from scripts.harness.managed_sites import ManagedSite, ManagedSites
from storage_model.errors import UserError
from target.testing.harness.processes import running
from target.testing.harness.waiting import wait_until
from tests.support.backups import SECONDS, read_all

MIB = 1 << 20
DATA = (bytes(510) + b"\x55\xaa").ljust(MIB, b"\0") + random.Random(0).randbytes(MIB)
"""A disk with an empty MBR partition table."""
MakeImage: TypeAlias = Callable[..., str]


@pytest.fixture
def make_image(tmp_path: Path, require_tool: Callable[[str], str]) -> MakeImage:
    """A function that writes ``DATA`` to an image in the format of its suffix, and returns the path."""

    def make(name: str, *options: str) -> str:
        command = require_tool("qemu-img"), "convert", "-O", name.partition(".")[2], *options, "data", name
        subprocess.run(command, cwd=tmp_path, check=True, timeout=SECONDS)
        return str(tmp_path / name)

    (tmp_path / "data").write_bytes(DATA)
    return make


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[ManagedSite]:
    (site := ManagedSite(tmp_path, "rome")).init()
    async with running(site):
        yield site


async def test_each_format_is_imported_over_the_file_of_a_crash(site: ManagedSite, make_image: MakeImage) -> None:
    for name, *options in (["a.raw"], ["b.qcow2", "-c"], ["c.vmdk"], ["d.vmdk", "-osubformat=streamOptimized"]):
        (site.state / f"{name}.img.partial").write_bytes(b"x" * len(DATA))
        await site.manage("volume add", name=name, image=make_image(name, *options), full=name == "a.raw")
        assert await read_all(site, name) == [DATA]
        assert ((site.state / f"{name}.img").stat().st_blocks * 512 >= len(DATA)) == (name == "a.raw")
    assert not list(site.state.glob("*.partial"))


async def test_larger_volume_in_a_chosen_file_reaches_both_sites(tmp_path: Path, make_image: MakeImage) -> None:
    file = tmp_path / "chosen.img"
    words = f"volume add db 8M --from {make_image('db.qcow2')} --file {file} --active-active".split()
    async with ManagedSites(tmp_path) as sites:
        assert (await sites.paris.cli(*words, "--dry-run")).output.count("needs 1.4 MiB") == 2
        assert not file.exists()
        assert "protected" in (await sites.paris.cli(*words)).output
        assert file.read_bytes() == (sites.berlin.state / "db.img").read_bytes() == DATA + bytes(6 * MIB)


async def test_image_that_names_other_files_needs_confirmation(
    site: ManagedSite, make_image: MakeImage, tmp_path: Path
) -> None:
    for image in (
        make_image("overlay.qcow2", "-B", make_image("base.raw"), "-Fraw"),
        make_image("external.qcow2", f"-odata_file={tmp_path}/external.raw"),
        make_image("child.vmdk", "-B", make_image("parent.vmdk"), "-Fvmdk"),
        make_image("flat.vmdk", "-osubformat=monolithicFlat"),
    ):
        name = Path(image).stem
        with pytest.raises(UserError, match=r"hosts can read any file of this machine.*--accept"):
            await site.manage("volume add", name=name, image=image)
        await site.manage("volume add", name=name, image=image, force=True)
        assert await read_all(site, name) == [DATA]


async def test_bad_input_gets_a_fix_and_leaves_nothing(site: ManagedSite, make_image: MakeImage) -> None:
    image = make_image("db.qcow2")
    await site.manage("volume add", name="old", size="2M")
    cases: list[tuple[dict[str, object], str]] = [
        ({"image": f"{image}.missing"}, "No such file"),
        ({"image": make_image("db.vdi")}, "it is a VDI image"),
        ({"image": str(site.state / "old.img")}, "it is in use"),
        ({"size": "1M"}, "give at least 2MiB"),
        ({"name": "old"}, "choose another name"),
        ({"file": image}, "name a new file"),
        ({"lun": 0}, "belongs to volume old"),
        ({"write_protected": True}, "cannot be combined with --write-protected"),
    ]
    for arguments, message in cases:
        with pytest.raises(UserError, match=message):
            await site.manage("volume add", **{"name": "db", "image": image, **arguments})
    assert not list(site.state.glob("db*"))


async def test_missing_qemu_img_is_explained_and_an_unfinished_import_leaves_nothing(
    tmp_path: Path, make_image: MakeImage, require_tool: Callable[[str], str], monkeypatch: pytest.MonkeyPatch
) -> None:
    image = make_image("db.qcow2")
    real = require_tool("qemu-img")
    wrapper = tmp_path / "qemu-img"
    monkeypatch.setenv("PATH", str(tmp_path))
    (site := ManagedSite(tmp_path, "rome")).init()

    def run_before_convert(command: str) -> None:
        wrapper.write_text(f'#!/bin/sh\nif [ $1 = convert ]; then {command}; fi\nexec {real} "$@"\n')
        wrapper.chmod(0o755)

    async def list_imports() -> list[int]:
        return [each["id"] for each in (await site.manage("job list"))["jobs"] if "importing" in str(each["progress"])]

    async with running(site):
        with pytest.raises(UserError, match="apt install qemu-utils"):
            await site.manage("volume add", name="db", image=image)

        run_before_convert("trap '' XFSZ; ulimit -f 1")
        with pytest.raises(UserError, match="File too large"):
            await site.manage("volume add", name="db", image=image)
        assert not list(site.state.glob("db*"))

        run_before_convert("kill -STOP $$")
        adding = asyncio.create_task(site.manage("volume add", name="db", image=image))
        (job,) = await wait_until(list_imports, within=SECONDS, what="the progress of the import")
        await site.cli("job", "cancel", str(job))
        with pytest.raises(UserError, match="cancelled"):
            await adding
        assert not list(site.state.glob("db*"))


async def test_import_is_padded_to_whole_blocks(site: ManagedSite, make_image: MakeImage, tmp_path: Path) -> None:
    (tmp_path / "data").write_bytes(data := DATA + b"x" * 512)
    await site.manage("volume add", name="db", image=make_image("db.qcow2"), block=4096, full=True)
    assert (site.state / "db.img").read_bytes() == data + bytes(4096 - 512)
    assert (site.state / "db.img").stat().st_blocks * 512 >= len(data)
