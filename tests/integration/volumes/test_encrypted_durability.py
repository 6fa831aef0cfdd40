"""With the default settings, a change of an encrypted volume survives the loss of the page cache once it has GOOD."""

import asyncio
import subprocess

import pytest

from tests.support.array_process import running_array
from tests.support.disk_user import GOOD, DiskUser
from tests.support.durable_changes import CHANGES
from tests.support.loop_device import freezable_disk, shut_down_file_system  # noqa: F401 - a fixture


def mount_again(directory):
    device = subprocess.check_output(["findmnt", "--noheadings", "--output", "SOURCE", directory], text=True).strip()
    subprocess.run(["umount", directory], check=True)
    subprocess.run(["mount", device, directory], check=True)


@pytest.mark.parametrize("count", [1, 2, 3, 4], ids=["WRITE", "WRITE SAME", "UNMAP", "WRITE SAME of zeros"])
async def test_change_without_fua_survives_the_death_of_the_file_system(disk, tmp_path, count):
    arguments = "--portal", "127.0.0.1:0", "--volume", f"1MiB,file={disk / 'v.img'},encrypted"
    async with running_array(tmp_path, *arguments, name="killed") as array:
        host = DiskUser(await array.connect())
        for command, _ in CHANGES[:count]:
            assert await host.execute(command.cdb, command.data_out) == GOOD
        await asyncio.to_thread(shut_down_file_system, disk)
        await array.kill()
        host.session.close()
    await asyncio.to_thread(mount_again, disk)

    _, expected = CHANGES[count - 1]
    async with running_array(tmp_path, *arguments) as array:
        host = DiskUser(await array.connect())
        assert await host.read(0, len(expected) // 512) == expected
        await host.session.logout()
