"""Online growth of volumes."""

import errno
import os
from pathlib import Path

import pytest

from storage_model.errors import UserError
from target.volumes.file_volume import FileVolume
from target.volumes.memory_volume import MemoryVolume

MIB = 1 << 20


async def test_a_thin_file_grows_with_a_hole(tmp_path: Path) -> None:
    volume = FileVolume.open(tmp_path / "v", MIB, create=True)
    await volume.write(0, b"x" * 4096)
    await volume.grow(2 * MIB)
    assert volume.size_bytes == volume.file.file_bytes() == os.path.getsize(tmp_path / "v") == 2 * MIB
    assert bytes(await volume.read(2 * MIB - 512, 512)) == bytes(512)
    assert os.stat(tmp_path / "v").st_blocks * 512 < MIB
    assert bytes(await volume.read(0, 4096)) == b"x" * 4096
    await volume.close()


async def test_file_enlarged_externally_is_adopted_by_grow(tmp_path: Path) -> None:
    volume = FileVolume.open(tmp_path / "v", MIB, create=True)
    os.truncate(tmp_path / "v", 3 * MIB)
    assert (volume.size_bytes, volume.file.file_bytes()) == (MIB, 3 * MIB)
    await volume.grow(3 * MIB)
    assert volume.size_bytes == volume.file.file_bytes() == 3 * MIB
    await volume.close()


async def test_fully_provisioned_volume_allocates_the_added_space(tmp_path: Path) -> None:
    volume = FileVolume.open(tmp_path / "v", MIB, create=True, is_thin=False)
    await volume.grow(2 * MIB)
    assert os.stat(tmp_path / "v").st_blocks * 512 >= 2 * MIB
    await volume.close()


async def test_read_only_volume_grows_only_if_its_file_already_has(tmp_path: Path) -> None:
    (tmp_path / "v").write_bytes(bytes(MIB))
    volume = FileVolume.open(tmp_path / "v", read_only=True)
    with pytest.raises(UserError, match="read-only"):
        await volume.grow(2 * MIB)
    assert volume.size_bytes == MIB
    os.truncate(tmp_path / "v", 2 * MIB)
    await volume.grow(2 * MIB)
    assert volume.size_bytes == 2 * MIB
    await volume.close()


@pytest.mark.parametrize("is_thin", [True, False])
async def test_a_growth_that_fails_changes_nothing(
    tmp_path: Path, is_thin: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error is injected, because some file systems, such as tmpfs, accept any size."""

    def too_large(descriptor: int, length: int) -> None:
        raise OSError(errno.EFBIG, os.strerror(errno.EFBIG))

    volume = FileVolume.open(tmp_path / "v", MIB, create=True, is_thin=is_thin)
    monkeypatch.setattr(os, "ftruncate", too_large)
    with pytest.raises(UserError, match=f"{tmp_path / 'v'}: cannot"):
        await volume.grow((1 << 63) - 512)
    assert volume.size_bytes == volume.file.file_bytes() == MIB
    await volume.close()


async def test_growth_without_disk_space_fails_and_changes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_space(descriptor: int, offset: int, length: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    volume = FileVolume.open(tmp_path / "v", MIB, create=True, is_thin=False)
    monkeypatch.setattr(os, "posix_fallocate", no_space)
    with pytest.raises(UserError, match="No space left"):
        await volume.grow(2 * MIB)
    assert volume.size_bytes == volume.file.file_bytes() == MIB
    await volume.close()


async def test_memory_volume_grows_and_keeps_its_data() -> None:
    volume = MemoryVolume(MIB)
    await volume.write(MIB - 512, b"y" * 512)
    await volume.grow(2 * MIB)
    assert volume.size_bytes == 2 * MIB
    assert bytes(await volume.read(MIB - 512, 1024)) == b"y" * 512 + bytes(512)
