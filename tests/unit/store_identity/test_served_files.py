"""Detection of backing files that the array served before and that are now missing or mixed up."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from storage_model.errors import UserError
from target.configuration.volumes import VolumeConfig
from target.state.metadata_store import MetadataStore, ServedFile
from target.store_identity.served_files import ServedFiles
from target.volumes.companions.companion_files import mark_as_placeholder

MIB = 1 << 20
STORES = {"v": ServedFile(True, "a" * 32, MIB)}


@pytest.fixture
def store() -> Iterator[MetadataStore]:
    with MetadataStore(None, "30095") as store:
        yield store


def volume(file: str, size_bytes: int | None = MIB) -> VolumeConfig:
    return VolumeConfig(name="v", lun=0, size_bytes=size_bytes, file=file)


async def test_missing_file_is_an_error_even_if_the_state_directory_moved(store: MetadataStore, tmp_path: Path) -> None:
    await ServedFiles(store, tmp_path / "before").record([volume("disk/v.img")], STORES)
    moved = ServedFiles(store, tmp_path / "after")
    for spelled in ("disk/v.img", "./disk/v.img", f"{tmp_path}/after/disk/v.img"):
        with pytest.raises(UserError, match=r"after/\S*v\.img is missing: is its file system mounted\?"):
            moved.check_file(volume(spelled), [])
    moved.check_file(volume("new.img"), [])
    (tmp_path / "after" / "disk").mkdir(parents=True)
    (tmp_path / "after" / "disk" / "v.img").touch()
    moved.check_file(volume("disk/v.img"), [])


async def test_removed_file_is_recreated_only_if_its_volume_was_removed(store: MetadataStore, tmp_path: Path) -> None:
    files = ServedFiles(store, tmp_path)
    await files.record([volume("v.img")], STORES)
    with pytest.raises(UserError, match=r"v\.img is missing.* touch "):
        files.check_file(volume("./v.img"), [])
    await files.record([], {})
    files.check_file(volume("v.img"), [])


async def test_placeholder_counts_as_missing_until_it_is_touched(store: MetadataStore, tmp_path: Path) -> None:
    files = ServedFiles(store, tmp_path)
    await files.record([volume("v.img")], STORES)
    (path := tmp_path / "v.img").touch()
    mark_as_placeholder(path)
    with pytest.raises(UserError, match="is its file system mounted"):
        files.check_file(volume("v.img"), [])
    path.touch()
    files.check_file(volume("v.img"), [])


async def test_missing_device_is_left_for_open_to_report(store: MetadataStore, tmp_path: Path) -> None:
    """The error would suggest creating a file, which in /dev would be in memory."""
    files = ServedFiles(store, tmp_path)
    await files.record([volume("/dev/no-such-device")], STORES)
    files.check_file(volume("/dev/no-such-device"), [])


async def test_file_may_grow_unless_volumes_appear_to_be_reordered(store: MetadataStore, tmp_path: Path) -> None:
    for name, size in (("a.img", MIB), ("b.img", 2 * MIB)):
        (tmp_path / name).write_bytes(bytes(size))
    files = ServedFiles(store, tmp_path)
    larger = volume("a.img", 2 * MIB)
    for fitting in (2 * MIB, None):
        files.check_file(larger, [larger, volume("b.img", fitting)])
    with pytest.raises(
        UserError,
        match=r"a\.img: it has 1048576 bytes.* The file \S*/b\.img has the volume's size\. If volumes were reordered",
    ):
        files.check_file(larger, [larger, volume("b.img", MIB)])


def test_path_that_the_metadata_cannot_store_is_refused_before_its_file_is_created(store, tmp_path):
    files = ServedFiles(store, tmp_path / "\udcff")
    files.check_file(volume("v.img"), [])  # it is stored relative to that directory
    with pytest.raises(UserError, match="its path is not valid UTF-8"):
        files.check_file(volume("\udcff.img"), [])
