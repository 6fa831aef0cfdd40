"""Volume IDs: generated once, stored with the backing file, and unique among the served volumes."""

import errno
import os
import shutil

import pytest

from storage_model.errors import UserError
from target.volumes.companions import volume_identity as kept
from target.volumes.file_volume import FileVolume

SIZE = 1 << 20


async def identity_of(path, **options):
    volume = FileVolume.open(path, SIZE, create=True, **options)
    await volume.close()
    assert len(volume.volume_id) == 32
    return volume.volume_id


@pytest.fixture(params=["attribute", "file beside it"])
def id_location(request, monkeypatch):
    """The location of the ID: an extended attribute or, on a file system without them, a sidecar file."""

    def unsupported(*_):
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))

    if request.param == "file beside it":
        monkeypatch.setattr(os, "setxattr", unsupported)
        monkeypatch.setattr(os, "getxattr", unsupported)
    return request.param


async def test_id_does_not_depend_on_the_spelling_of_the_path(tmp_path, monkeypatch, id_location):
    generated = await identity_of(tmp_path / "v.img")
    (tmp_path / "link.img").symlink_to("v.img")
    monkeypatch.chdir(tmp_path)
    for path in (tmp_path / "v.img", "v.img", "./v.img", "link.img", tmp_path / ".." / tmp_path.name / "v.img"):
        assert await identity_of(path) == generated
        assert await identity_of(path, read_only=True) == generated


async def test_other_files_and_plain_copies_get_new_ids(tmp_path, id_location):
    generated = {await identity_of(tmp_path / "a.img"), await identity_of(tmp_path / "b.img")}
    shutil.copyfile(tmp_path / "a.img", tmp_path / "copy.img")
    assert len(generated | {await identity_of(tmp_path / "copy.img")}) == 3


async def test_recreated_file_gets_a_new_id(tmp_path, id_location):
    generated = await identity_of(tmp_path / "v.img")
    (tmp_path / "v.img").unlink()
    assert await identity_of(tmp_path / "v.img") != generated


async def test_id_follows_a_renamed_file(tmp_path):
    """This detects two files whose names were swapped."""
    a = await identity_of(tmp_path / "a.img")
    b = await identity_of(tmp_path / "b.img")
    (tmp_path / "a.img").rename(tmp_path / "x")
    (tmp_path / "b.img").rename(tmp_path / "a.img")
    (tmp_path / "x").rename(tmp_path / "b.img")
    assert (await identity_of(tmp_path / "a.img"), await identity_of(tmp_path / "b.img")) == (b, a)


async def test_existing_file_without_an_id_gets_one(tmp_path, id_location):
    """Users can create backing files themselves."""
    (tmp_path / "old.img").write_bytes(bytes(SIZE))
    generated = await identity_of(tmp_path / "old.img", read_only=True)
    assert await identity_of(tmp_path / "old.img") == generated


async def test_id_is_derived_from_the_path_if_it_cannot_be_stored(tmp_path, monkeypatch):
    """This applies to an image on a read-only file system."""

    def read_only(*_, **__):
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    (tmp_path / "a.iso").write_bytes(bytes(SIZE))
    (tmp_path / "b.iso").write_bytes(bytes(SIZE))
    monkeypatch.setattr(os, "setxattr", read_only)
    monkeypatch.setattr(kept, "write_atomically", read_only)
    monkeypatch.chdir(tmp_path)
    a = await identity_of(tmp_path / "a.iso", read_only=True)
    assert await identity_of("./a.iso", read_only=True) == a != await identity_of("b.iso", read_only=True)


async def test_damaged_id_is_reported_with_the_command_that_removes_it(tmp_path, id_location):
    await identity_of(tmp_path / "v.img")
    if id_location == "attribute":
        os.setxattr(tmp_path / "v.img", kept.VOLUME_ID_XATTR, b"?")
        fix = f"setfattr -x {kept.VOLUME_ID_XATTR} {tmp_path}/v.img"
    else:
        (tmp_path / "v.img.identity").write_text("?")
        fix = f"rm {tmp_path}/v.img.identity"
    with pytest.raises(UserError, match=fix):
        await identity_of(tmp_path / "v.img")


async def test_one_file_is_not_served_twice(tmp_path):
    """The file lock does not prevent this for write-protected volumes."""
    identity = await identity_of(tmp_path / "a.img")
    (tmp_path / "link.img").symlink_to("a.img")
    with pytest.raises(UserError, match="are the same disk"):
        await kept.check_unique_volume_ids((tmp_path / name, identity) for name in ("a.img", "link.img"))


async def test_copy_with_the_same_id_is_rejected_beside_its_original(tmp_path, id_location):
    original = await identity_of(tmp_path / "a.img")
    shutil.copyfile(tmp_path / "a.img", tmp_path / "copy.img")
    if id_location == "attribute":  # as cp -a does
        os.setxattr(tmp_path / "copy.img", kept.VOLUME_ID_XATTR, original.encode())
    else:
        shutil.copyfile(tmp_path / "a.img.identity", tmp_path / "copy.img.identity")
    files = [(path, await identity_of(path)) for path in (tmp_path / "a.img", tmp_path / "copy.img")]
    await kept.check_unique_volume_ids(files[:1])
    with pytest.raises(UserError, match=f"if {tmp_path}/copy.img is the copy: (rm|setfattr -x)"):
        await kept.check_unique_volume_ids(files)
