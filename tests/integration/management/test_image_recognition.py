"""The checks of ``volume add --from``, with files from the real tools. importing.md has the results."""

import bz2
import gzip
import lzma
import os
import random
import re
import shlex
import subprocess
import tarfile
import zipfile
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from scripts.harness.managed_sites import ManagedSite
from storage_model.errors import UserError
from target.testing.harness.processes import running
from target.volumes.disk_image import DiskImage
from tests.support.backups import SECONDS

MIB = 1 << 20
_SECRET = "--object secret,id=key,data=passphrase"
_IMPORTED = {
    "qcow2": "-O qcow2",
    "qcow2 version 2": "-O qcow2 -o compat=0.10",
    "qcow2 with zlib": "-O qcow2 -c",
    "qcow2 with zstd and subclusters": "-O qcow2 -c -o compression_type=zstd,extended_l2=on",
    "preallocated qcow2": "-O qcow2 -o preallocation=metadata",
    "monolithicSparse": "-O vmdk",
    "streamOptimized": "-O vmdk -o subformat=streamOptimized",
}
_WITH_FURTHER_FILE = {
    "base": "create -f qcow2 -b base -F qcow2",
    "base.vmdk": "create -f vmdk -b base.vmdk -F vmdk",
    "data": "convert -O qcow2 -o data_file={directory}/data disk",
    "image-flat": "convert -O vmdk -o subformat=monolithicFlat disk",
    "image-f001": "convert -O vmdk -o subformat=twoGbMaxExtentFlat disk",
    "image-s001": "convert -O vmdk -o subformat=twoGbMaxExtentSparse disk",
}
"""The arguments of ``qemu-img``, by the name of the file that has the data."""
_CONVERTED = (
    "-O qcow",
    "-O qed",
    "-O vdi",
    "-O vdi -o static=on",
    "-O vpc -o force_size=on",
    "-O vpc -o force_size=on,subformat=fixed",
    "-O vhdx -o block_size=1M",
    "-O vhdx -o block_size=1M,subformat=fixed",
    "-O parallels",
)


@dataclass
class Workshop:
    """A site, and a directory in which the tests make images."""

    site: ManagedSite
    directory: Path
    require_tool: Callable[[str], str]
    count: int = 0

    def run(self, command: str, answers: str = "") -> None:
        tool, *arguments = shlex.split(command)
        words = self.require_tool(tool), *arguments
        subprocess.run(words, cwd=self.directory, input=answers, text=True, check=True, timeout=SECONDS)

    def make_disk(self, table: str = "g", block: int = 512, size_mib: int = 3) -> Path:
        """Return a raw image with compressible data in one partition. ``table`` is fdisk's ``g`` or ``o``."""
        disk = self.directory / "disk"
        disk.write_bytes(bytes(MIB) + random.Random(0).randbytes(MIB // 2).hex().encode())
        os.truncate(disk, size_mib * MIB)
        kind = "p\n" if table == "o" else ""
        self.run(f"fdisk -b {block} disk", f"{table}\nn\n{kind}1\n{MIB // block}\n+1M\nw\n")
        return disk

    def convert(self, options: str, name: str = "image") -> Path:
        self.run(f"qemu-img convert -f raw {options} disk {name}")
        return self.directory / name

    async def add(self, image: Path, **options: object) -> bytes:
        """Import ``image``, and return the data of the volume."""
        self.count += 1
        await self.site.manage("volume add", name=f"v{self.count}", image=str(image), **options)
        return (self.site.state / f"v{self.count}.img").read_bytes()

    async def print_import(self, image: Path, *options: str) -> str:
        self.count += 1
        result = await self.site.cli("volume", "add", f"v{self.count}", "--from", str(image), *options)
        assert result.status == 0, result.error
        return result.output

    async def assert_cuts_are_refused(self, image: Path, file: Path, *, force: bool) -> None:
        """Truncate ``file`` at ten sector boundaries, of which the first is in its last cluster."""
        size = file.stat().st_size
        for length in (size - 4096, *(size * tenths // 10 for tenths in range(9, 0, -1))):
            os.truncate(file, length - length % 512)
            with pytest.raises(UserError, match=r"truncated|corrupt|complete|first convert"):
                await self.add(image, force=force)
        assert not list(self.site.state.glob("*.partial"))


@pytest.fixture
async def workshop(tmp_path: Path, require_tool: Callable[[str], str]) -> AsyncIterator[Workshop]:
    require_tool("qemu-img")
    (site := ManagedSite(tmp_path, "rome")).init()
    (directory := tmp_path / "my images").mkdir()
    async with running(site):
        yield Workshop(site, directory, require_tool)


async def test_raw_image_is_exact_and_its_partition_table_reveals_each_cut(workshop: Workshop) -> None:
    disk = workshop.make_disk()
    assert await workshop.add(disk) == disk.read_bytes()
    await workshop.assert_cuts_are_refused(disk, disk, force=False)


async def test_single_file_is_exact_and_each_cut_is_refused_despite_force(workshop: Workshop) -> None:
    data = workshop.make_disk().read_bytes()
    for name, options in _IMPORTED.items():
        image = workshop.convert(options)
        assert await workshop.add(image) == data, name
        if name == "streamOptimized":  # QEMU leaves unused space after the last grain
            image.write_bytes(image.read_bytes().rstrip(b"\0"))
        await workshop.assert_cuts_are_refused(image, image, force=True)


async def test_image_with_a_further_file_is_exact_and_each_cut_of_that_is_refused(workshop: Workshop) -> None:
    data = workshop.make_disk().read_bytes()
    workshop.convert("-O qcow2", "base")
    workshop.convert("-O vmdk", "base.vmdk")
    image = workshop.directory / "image"
    for name, arguments in _WITH_FURTHER_FILE.items():
        workshop.run(f"qemu-img {arguments.format(directory=shlex.quote(str(workshop.directory)))} image")
        assert await workshop.add(image, force=True) == data, name
        await workshop.assert_cuts_are_refused(image, workshop.directory / name, force=True)


async def test_forced_dry_run_lists_the_named_files_and_the_other_warnings(workshop: Workshop) -> None:
    (private := workshop.directory / "private").write_bytes(b"key " * 128)
    workshop.run("qemu-img create -f qcow2 -b private -F raw middle")
    workshop.run("qemu-img create -f qcow2 -b middle -F qcow2 image")
    output = await workshop.print_import(workshop.directory / "image", "--force", "--dry-run")
    assert f"names: {workshop.directory / 'middle'}, {private}\n" in output
    assert "LOSS: hosts may get no usable disk" in output


async def test_other_format_gets_a_conversion_that_is_exact_and_each_cut_is_refused(workshop: Workshop) -> None:
    data = workshop.make_disk().read_bytes()
    for options in _CONVERTED:
        image = workshop.convert(options)
        with pytest.raises(UserError, match="first convert it with") as refusal:
            await workshop.add(image, force=True)
        workshop.run(str(refusal.value).partition("convert it with ")[2])
        assert await workshop.add(workshop.directory / "FILE") == data, options
        await workshop.assert_cuts_are_refused(image, image, force=False)


async def test_encrypted_qcow2_is_refused_and_luks_stays_encrypted(workshop: Workshop) -> None:
    workshop.make_disk()
    image = workshop.convert(f"{_SECRET} -O qcow2 -o encrypt.format=aes,encrypt.key-secret=key")
    with pytest.raises(UserError, match="it is encrypted; first decrypt it"):
        await workshop.add(image, force=True)
    # qemu-img -O luks calibrates its key derivation for seconds, so only the start of its header is written here.
    image.write_bytes(b"LUKS\xba\xbe\0\x01aes".ljust(4 * MIB, b"\0"))
    assert "raw, 512-byte blocks, crypto_LUKS header" in await workshop.print_import(image)


async def test_second_extent_of_a_split_vmdk_is_checked_against_its_own_file(workshop: Workshop) -> None:
    workshop.run("qemu-img create -f vmdk -o subformat=twoGbMaxExtentFlat image 2049M")
    image = DiskImage.examine(workshop.directory / "image")
    await image.check()
    os.truncate(workshop.directory / "image-f002", MIB - 512)
    with pytest.raises(UserError, match="image-f002 is truncated"):
        await image.check()


async def test_qcow2_cut_in_its_last_l2_table_is_refused(workshop: Workshop) -> None:
    """The lost entry reads as unallocated, so neither ``qemu-img check`` nor ``qemu-img map`` finds an error."""
    workshop.run("qemu-img create -f qcow2 image 512M")
    workshop.run("qemu-io -f qcow2 -c 'write 500M 512' image")
    image = workshop.directory / "image"
    await DiskImage.examine(image).check()
    os.truncate(image, image.stat().st_size - 3 * 32768)
    with pytest.raises(UserError, match="it is truncated"):
        await workshop.add(image, force=True)


@pytest.mark.parametrize("compression", ["zlib", "zstd"])
async def test_compressed_qcow2_may_lack_its_padding_but_no_data(workshop: Workshop, compression: str) -> None:
    data = workshop.make_disk().read_bytes()
    image = workshop.convert(f"-O qcow2 -c -o compression_type={compression}")
    unpadded_bytes = len(image.read_bytes().rstrip(b"\0"))
    assert 16 < unpadded_bytes % 512 < 500, "both cuts must be in the last sector"
    os.truncate(image, unpadded_bytes + 2)
    assert await workshop.add(image) == data
    os.truncate(image, unpadded_bytes - 16)
    with pytest.raises(UserError, match=r"truncated|complete"):
        await workshop.add(image, force=True)


async def test_qcow2_with_wrong_reference_counts_is_refused(workshop: Workshop) -> None:
    workshop.make_disk()
    image = workshop.convert("-O qcow2")
    with image.open("r+b") as file:
        file.seek(2 * 65536)
        file.write(bytes(512))
    with pytest.raises(UserError, match=r"it is corrupt.*qemu-img check"):
        await workshop.add(image, force=True)


async def test_archive_gets_the_command_that_unpacks_it(workshop: Workshop) -> None:
    disk = workshop.make_disk()
    data = disk.read_bytes()[: MIB + 512]
    disk.write_bytes(data)
    for name, module in (("gzip", gzip), ("xz", lzma), ("bzip2", bz2)):
        (workshop.directory / name).write_bytes(module.compress(data))
    with tarfile.open(workshop.directory / "tar", "w") as tar_file:
        tar_file.add(disk, "disk")
    with zipfile.ZipFile(workshop.directory / "unzip", "w") as zip_file:
        zip_file.write(disk, "disk")
    for tool in ("gzip", "xz", "bzip2", "tar", "unzip"):
        archive = workshop.directory / tool
        with pytest.raises(UserError, match=f"first unpack it with {tool} .*{re.escape(shlex.quote(str(archive)))}"):
            await workshop.add(archive, force=True)


async def test_unknown_content_needs_force_and_gets_a_warning(workshop: Workshop) -> None:
    (page := workshop.directory / "error.qcow2").write_text("<!DOCTYPE html><title>404</title>")
    with pytest.raises(UserError, match=r"middle of a 512-byte sector.*blkid finds no partition table"):
        await workshop.add(page)
    output = await workshop.print_import(page, "--force")
    assert "raw, 512-byte blocks, unknown content" in output
    assert "warning: hosts may get no usable disk" in output


async def test_block_size_follows_the_partition_table(workshop: Workshop) -> None:
    for table, name in (("g", "GPT"), ("o", "MBR")):
        for block, other in ((512, 4096), (4096, 512)):
            workshop.make_disk(table, block, size_mib=20)
            workshop.run(f"mkfs.ext4 -qF -E offset={MIB} disk 1M")
            image = workshop.convert("-O qcow2")
            assert f"qcow2, {block}-byte blocks, {name} partition table" in await workshop.print_import(image)
            volumes = {each["name"]: each for each in (await workshop.site.manage("volume list"))["volumes"]}
            assert volumes[f"v{workshop.count}"]["block"] == block
            with pytest.raises(UserError, match=f"which needs --block {block}"):
                await workshop.add(image, block=other)


async def test_mbr_that_fits_both_block_sizes_needs_the_option(workshop: Workshop) -> None:
    disk = workshop.make_disk("o", 4096)
    with pytest.raises(UserError, match="does not show the block size; add --block 512, or --block 4096"):
        await workshop.add(disk)
    assert "raw, 4096-byte blocks, MBR partition table" in await workshop.print_import(disk, "--block", "4096")


async def test_mbr_partition_beyond_the_end_needs_force(workshop: Workshop) -> None:
    os.truncate(disk := workshop.make_disk("o"), MIB + 512)
    with pytest.raises(UserError, match=r"truncated disk: the MBR partition table.*--accept"):
        await workshop.add(disk)


async def test_file_system_is_named_and_limits_the_block_size(workshop: Workshop) -> None:
    workshop.run("mkfs.ext4 -q -b 1024 disk 2M")
    disk = workshop.directory / "disk"
    assert "raw, 512-byte blocks, ext4 file system" in await workshop.print_import(disk)
    with pytest.raises(UserError, match="which needs --block 512"):
        await workshop.add(disk, block=4096)
