"""A vault's directory in a real file system, whose content is untrusted."""

import os
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.volume import MediumFailure
from target.backup.model.protocol import LIST, ListRequest
from target.backup.vault import directory
from target.backup.vault.copied_vault import CopiedVault
from target.backup.vault.directory import VaultDirectory
from target.volumes.linux.file_system import punch_hole

pytestmark = pytest.mark.sample("one case")

_DATA = b"\1" * (2 * REGION_BYTES)


@pytest.fixture
def files(tmp_path: Path) -> Iterator[VaultDirectory]:
    yield (files := VaultDirectory(tmp_path, is_writable=True))
    files.close()


@pytest.mark.parametrize("has_holes", [True, False])
async def test_file_is_removed_when_its_last_slot_is_freed(files: VaultDirectory, has_holes: bool) -> None:
    await files.write("v/pack", [(0, _DATA)])
    with patch.object(directory, "punch_hole", punch_hole if has_holes else lambda *_: False):
        await files.free("v/pack", [(0, REGION_BYTES)])
        assert await files.read([("v/pack", 0, len(_DATA))]) == [bytes(REGION_BYTES) + _DATA[REGION_BYTES:]]
        await files.free("v/pack", [(REGION_BYTES, REGION_BYTES)])
    assert not await files.list_names("v")


async def test_copy_with_hard_links_keeps_the_data_that_the_vault_frees(files: VaultDirectory, tmp_path: Path) -> None:
    await files.write("pack", [(0, _DATA)])
    os.link(tmp_path / "pack", tmp_path / "copy")
    await files.free("pack", [(0, REGION_BYTES)])
    rest = bytes(REGION_BYTES) + _DATA[REGION_BYTES:]
    assert await files.read([("pack", 0, len(_DATA))]) == [rest]
    os.link(tmp_path / "pack", tmp_path / "later")
    await files.free("pack", [(REGION_BYTES, REGION_BYTES)])
    assert await files.read([("copy", 0, len(_DATA)), ("later", 0, len(_DATA))]) == [_DATA, rest]
    assert sorted(await files.list_names("")) == ["copy", "later"]


async def test_special_files_read_as_damage_and_are_not_written(files: VaultDirectory, tmp_path: Path) -> None:
    await files.write("secret", [(0, _DATA)])
    await files.write("directory/file", [(0, _DATA)])
    os.mkfifo(tmp_path / "fifo")
    os.symlink("secret", tmp_path / "link")
    for name in ("fifo", "link", "directory", "missing", "secret/below"):
        assert await files.read([(name, 0, 512)]) == [b""]
    with pytest.raises(MediumFailure):
        await files.write("link", [(0, b"\2")])


async def test_copied_vault_lists_a_manifest_of_nonsense_as_unreadable(files: VaultDirectory, tmp_path: Path) -> None:
    with CopiedVault(tmp_path) as vault, pytest.raises(UserError, match="has no recovery points"):
        await vault.call(LIST, ListRequest())
    await files.write("vault/db/points/0000000001-9999-99-99T99_99_99.a", [(1 << 40, b"\1")])
    await files.write("vault/db/points/notes.a", [(0, b"\1")])
    for path in (tmp_path, tmp_path / "vault"):
        with CopiedVault(path) as vault:
            (point,) = (await vault.call(LIST, ListRequest())).points
        assert point.name == "db" and "is unreadable" in point.problem
