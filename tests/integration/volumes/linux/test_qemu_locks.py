"""QEMU's tools and a served store exclude each other."""

import os
import subprocess

import pytest

from storage_model.errors import UserError
from target.testing.harness.waiting import wait_until
from target.volumes.file_volume import FileVolume
from target.volumes.opening import file_opening

DATA = os.urandom(1 << 20)


@pytest.fixture
def qemu_img(tmp_path, require_tool):
    (tmp_path / "disk").write_bytes(DATA)
    (tmp_path / "other").write_bytes(bytes(len(DATA)))

    def run(line):
        return subprocess.run([require_tool("qemu-img"), *line.split()], cwd=tmp_path, capture_output=True, check=False)

    return run


@pytest.mark.parametrize("read_only", [False, True])
@pytest.mark.parametrize(
    "line", ["convert other disk", "convert -n other disk", "create -f qcow2 disk 1M", "resize -f raw disk 2M"]
)
async def test_qemu_img_changes_a_file_only_after_its_close(tmp_path, qemu_img, line, read_only):
    volume = FileVolume.open(tmp_path / "disk", read_only=read_only)
    assert b"lock" in qemu_img(line).stderr
    await volume.close()
    assert (tmp_path / "disk").read_bytes() == DATA

    assert qemu_img(line).returncode == 0
    assert (tmp_path / "disk").read_bytes() != DATA


@pytest.mark.parametrize(("read_only", "option"), [(True, ""), (False, "--force-share")])
async def test_qemu_img_reads_a_write_protected_file_and_any_other_by_force(tmp_path, qemu_img, read_only, option):
    volume = FileVolume.open(tmp_path / "disk", read_only=read_only)
    assert qemu_img(f"info {option} disk").returncode == qemu_img(f"convert {option} disk other").returncode == 0
    await volume.close()
    assert (tmp_path / "other").read_bytes() == DATA


@pytest.mark.parametrize("is_writer", [False, True])
async def test_file_is_refused_only_while_qemu_writes_it(tmp_path, qemu_img, require_tool, monkeypatch, is_writer):
    monkeypatch.setattr(file_opening, "is_open_for_writing", lambda _: False)  # as for a file of another user
    path = tmp_path / "disk"
    command = [require_tool("qemu-io"), "-fraw", *([] if is_writer else ["-r"]), path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as qemu:
        assert qemu.stdout.read(8) == b"qemu-io>"
        for read_only in False, True:
            if is_writer:
                with pytest.raises(UserError, match="another program has it open for writing"):
                    FileVolume.open(path, read_only=read_only)
            else:
                await FileVolume.open(path, read_only=read_only).close()


async def test_backing_file_of_a_running_qemu_is_served_only_write_protected(tmp_path, qemu_img, require_tool):
    path = tmp_path / "disk"
    path.write_bytes(DATA * 16)  # several requests, because the rate limit admits the first at once
    assert qemu_img("create -f qcow2 -b disk -F raw overlay").returncode == 0
    command = [require_tool("qemu-img"), "convert", "-m", "1", "-r", "1k", "overlay", "copy"]  # it takes minutes
    with subprocess.Popen(command, cwd=tmp_path) as qemu:
        try:
            await wait_until((tmp_path / "copy").exists, what="the start of qemu-img")
            with pytest.raises(UserError, match="another program has locked it"):
                FileVolume.open(path)
            await FileVolume.open(path, read_only=True).close()
        finally:
            qemu.kill()
    await FileVolume.open(path).close()
