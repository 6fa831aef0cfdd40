"""An array process that serves a block device."""

import os
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path

from initiator_shim.named_commands import build_command
from target.testing.harness.waiting import wait_until
from tests.support.array_process import running_array
from tests.support.cdbs import READ_CAPACITY_10, SYNCHRONIZE_CACHE, read_cdb, write_cdb
from tests.support.loop_device import LOOP_BYTES, AttachLoop

BLOCKS = 512
"""Blocks per command: more than the array reads from the page cache in one piece."""


async def test_a_device_is_served_and_grows(
    attach_loop: AttachLoop, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    device = attach_loop()
    config = tmp_path / "array.toml"
    config.write_text(f'[array]\nportals = ["127.0.0.1:0"]\n[[volumes]]\nname = "lv"\nfile = "{device}"\n')
    async with running_array(tmp_path, "--config", str(config)) as array:
        session = await array.connect()
        data = os.urandom(BLOCKS * 512)
        assert (await session.execute(0, write_cdb(0, BLOCKS), data)).status == 0
        assert (await session.execute(0, *build_command("UNMAP", lba=8, blocks=8))).status == 0
        assert (await session.execute(0, SYNCHRONIZE_CACHE)).status == 0
        read = read_cdb(0, BLOCKS)
        found = (await session.execute(0, read, data_in_length=len(data))).data_in
        assert found == data[:4096] + bytes(4096) + data[8192:] == (tmp_path / "disk.img").read_bytes()[: len(data)]

        os.truncate(tmp_path / "disk.img", 2 * LOOP_BYTES)
        subprocess.run([require_tool("losetup"), "--set-capacity", device], check=True)
        os.kill(array.process.pid, signal.SIGHUP)
        await wait_until(lambda: "volume lv has grown" in array.log, what="the growth")
        while (capacity := await session.execute(0, READ_CAPACITY_10, data_in_length=8)).status:
            pass  # unit attentions
        assert int.from_bytes(capacity.data_in[:4]) + 1 == 2 * LOOP_BYTES // 512
        await session.logout()
