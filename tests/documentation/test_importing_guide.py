"""The procedure of importing.md, by the commands of the page. The tests provide only the downloaded files."""

import asyncio
import bz2
import gzip
import lzma
import os
import random
import shlex
import shutil
import subprocess
from collections.abc import AsyncIterator, Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

import pytest

from storage_model.errors import UserError
from tests.support.backups import SECONDS, find_volume
from tests.support.managed_sites import ManagedSites
from tests.support.page_commands import Command, list_commands

MIB = 1 << 20
CHECKSUM, INFO, CHECK, *CONVERSION, ADDITION = list_commands("Import an image")


@dataclass
class Importer:
    """An operator at berlin. ``directory`` is the working directory, and also stands for /srv."""

    sites: ManagedSites
    directory: Path

    async def shell(self, script: str) -> tuple[int, str]:
        environment = os.environ | {"PATH": f"{os.environ['PATH']}:/sbin"}
        process = await asyncio.create_subprocess_shell(
            script, cwd=self.directory, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        output, _ = await asyncio.wait_for(process.communicate(), SECONDS)
        return await process.wait(), output.decode()

    async def must(self, script: str) -> None:
        status, output = await self.shell(script)
        assert status == 0, output

    async def follow(self, commands: Iterable[Command]) -> None:
        for command in commands:
            text = command.text.replace("/srv/", f"{self.directory}/")
            if text.startswith("pairvol "):
                result = await self.sites.cli(command.machine, *shlex.split(text)[1:])
                command.check(result.status, result.output + result.error)
            else:
                command.check(*await self.shell(text))

    async def download(self, block: int = 512) -> bytes:
        """Write the image of a disk with a GPT and one partition, and its checksum. Return the data of the disk."""
        disk = self.directory / "disk"
        disk.write_bytes(bytes(MIB) + random.Random(0).randbytes(MIB) + bytes(2 * MIB))
        await self.must(rf"printf 'g\nn\n1\n{MIB // block}\n+1M\nw\n' | fdisk --sector-size {block} disk")
        await self.must("qemu-img convert -f raw -O qcow2 disk vm.qcow2 && sha256sum vm.qcow2 >vm.qcow2.sha256")
        return disk.read_bytes()

    async def assert_replicas(self, data: bytes, block: int) -> None:
        for site in (self.sites.berlin, self.sites.paris):
            assert (await find_volume(site, "vm"))["block"] == block
            assert (await site.list_files())["vm"].read_bytes() == data


@pytest.fixture
async def importer(tmp_path: Path, require_tool: Callable[[str], str]) -> AsyncIterator[Importer]:
    require_tool("qemu-img")
    require_tool("fdisk")
    (directory := tmp_path / "srv").mkdir()
    async with ManagedSites(tmp_path) as sites:
        yield Importer(sites, directory)


async def test_image_reaches_both_sites_and_a_repetition_stops_before_it_overwrites(importer: Importer) -> None:
    data = await importer.download()
    await importer.follow([CHECKSUM, INFO, CHECK, *CONVERSION, ADDITION])
    await importer.assert_replicas(data, 512)

    with pytest.raises(AssertionError, match=r"mkdir: .* File exists"):
        await importer.follow(CONVERSION)


async def test_image_of_a_4kn_disk_keeps_its_block_size(importer: Importer) -> None:
    data = await importer.download(4096)
    await importer.follow([CHECKSUM, INFO, CHECK, *CONVERSION, *list_commands("Block size")])
    await importer.assert_replicas(data, 4096)


async def test_checks_reveal_a_truncated_image_and_a_backing_file(importer: Importer) -> None:
    await importer.download()
    os.truncate(importer.directory / "vm.qcow2", MIB)
    for command in (CHECKSUM, CHECK):
        status, output = await importer.shell(command.text)
        assert status != 0, output

    await importer.must("qemu-img create -f qcow2 -b disk -F raw vm.qcow2")
    _, output = await importer.shell(INFO.text)
    assert "\nbacking file: disk\n" in output


async def test_unconverted_image_is_refused_with_a_conversion_that_is_exact(importer: Importer) -> None:
    data = await importer.download()
    image = importer.directory / "image"
    formats = ("qcow", "qcow2", "qed", "vdi", "vhdx -o block_size=1M", "vpc -o force_size=on", "parallels")
    for options in (*formats, "vmdk", "vmdk -o subformat=streamOptimized", "vmdk -o subformat=monolithicFlat"):
        await importer.must(f"rm -f FILE && qemu-img convert -f raw -O {options} disk image")
        with pytest.raises(UserError, match=r"see importing\.md") as refusal:
            await importer.sites.berlin.manage("volume add", name="vm", file=str(image), mode="active/passive")

        await importer.must(str(refusal.value).partition("convert it with ")[2].partition(", ")[0])
        assert (importer.directory / "FILE").read_bytes() == data, options


async def test_archive_is_refused_with_the_command_that_unpacks_it(importer: Importer) -> None:
    directory = importer.directory
    data = await importer.download()
    archives = {
        "tar": shutil.make_archive(str(directory / "vm"), "tar", directory, "disk"),
        "unzip": shutil.make_archive(str(directory / "vm"), "zip", directory, "disk"),
    }
    for tool, module in (("gzip", gzip), ("xz", lzma), ("bzip2", bz2)):
        (directory / tool).write_bytes(module.compress(data))
        archives[tool] = str(directory / tool)

    for tool, archive in archives.items():
        with pytest.raises(UserError, match=f"first unpack it with {tool} "):
            await importer.sites.berlin.manage("volume add", name="vm", file=archive, mode="local", force=True)
