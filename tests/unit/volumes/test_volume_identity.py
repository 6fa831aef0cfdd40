"""The identity of a medium: drawn once, kept with its file, and no copy's."""

import errno
import os
import shutil
import tempfile

import pytest

from storage_model.errors import UserError
from target.volumes import volume_identity as kept
from target.volumes.file_volume import FileVolume

SIZE = 1 << 20


async def identity_of(path, **options):
    volume = FileVolume.open(path, SIZE, create=True, **options)
    await volume.close()
    assert len(volume.volume_id) == 32
    return volume.volume_id


@pytest.fixture(params=["attribute", "file beside it"])
def place(request, monkeypatch):
    """Where the identity is kept; the second as on a file system without extended attributes."""

    def unsupported(*_):
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))

    if request.param == "file beside it":
        monkeypatch.setattr(os, "setxattr", unsupported)
        monkeypatch.setattr(os, "getxattr", unsupported)
    return request.param


async def test_the_identity_lasts_however_the_path_is_spelled(tmp_path, monkeypatch, place):
    drawn = await identity_of(tmp_path / "v.img")
    (tmp_path / "link.img").symlink_to("v.img")
    monkeypatch.chdir(tmp_path)
    for path in (tmp_path / "v.img", "v.img", "./v.img", "link.img", tmp_path / ".." / tmp_path.name / "v.img"):
        assert await identity_of(path) == drawn
        assert await identity_of(path, read_only=True) == drawn


async def test_two_files_have_two_identities_and_so_has_a_copy(tmp_path, place):
    drawn = {await identity_of(tmp_path / "a.img"), await identity_of(tmp_path / "b.img")}
    shutil.copyfile(tmp_path / "a.img", tmp_path / "copy.img")
    assert len(drawn | {await identity_of(tmp_path / "copy.img")}) == 3


async def test_a_new_file_in_the_place_of_one_that_is_gone_is_another_medium(tmp_path, place):
    drawn = await identity_of(tmp_path / "v.img")
    (tmp_path / "v.img").unlink()
    assert await identity_of(tmp_path / "v.img") != drawn


async def test_the_identity_moves_with_the_file(tmp_path):
    """So that two files whose names were exchanged are noticed."""
    a, b = await identity_of(tmp_path / "a.img"), await identity_of(tmp_path / "b.img")
    (tmp_path / "a.img").rename(tmp_path / "x")
    (tmp_path / "b.img").rename(tmp_path / "a.img")
    (tmp_path / "x").rename(tmp_path / "b.img")
    assert (await identity_of(tmp_path / "a.img"), await identity_of(tmp_path / "b.img")) == (b, a)


async def test_a_file_that_had_none_gets_one(tmp_path, place):
    """What a user has made."""
    (tmp_path / "old.img").write_bytes(bytes(SIZE))
    drawn = await identity_of(tmp_path / "old.img", read_only=True)
    assert await identity_of(tmp_path / "old.img") == drawn


async def test_what_can_keep_none_is_known_by_its_place(tmp_path, monkeypatch):
    """An image on a medium that nobody can write."""

    def read_only(*_, **__):
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    (tmp_path / "a.iso").write_bytes(bytes(SIZE))
    (tmp_path / "b.iso").write_bytes(bytes(SIZE))
    monkeypatch.setattr(os, "setxattr", read_only)
    monkeypatch.setattr(tempfile, "mkstemp", read_only)
    monkeypatch.chdir(tmp_path)
    a = await identity_of(tmp_path / "a.iso", read_only=True)
    assert await identity_of("./a.iso", read_only=True) == a != await identity_of("b.iso", read_only=True)


async def test_a_damaged_identity_is_told_with_its_mend(tmp_path, place):
    await identity_of(tmp_path / "v.img")
    if place == "attribute":
        os.setxattr(tmp_path / "v.img", kept.VOLUME_ID_XATTR, b"?")
        mend = f"setfattr -x {kept.VOLUME_ID_XATTR} {tmp_path}/v.img"
    else:
        (tmp_path / "v.img.identity").write_text("?")
        mend = f"rm {tmp_path}/v.img.identity"
    with pytest.raises(UserError, match=mend):
        await identity_of(tmp_path / "v.img")


async def test_one_file_is_not_served_twice(tmp_path):
    """A write-protected one could be."""
    identity = await identity_of(tmp_path / "a.img")
    (tmp_path / "link.img").symlink_to("a.img")
    with pytest.raises(UserError, match="are the same disk"):
        kept.check_unique_volume_ids((tmp_path / name, identity) for name in ("a.img", "link.img"))


async def test_a_copy_with_its_identity_is_not_served_beside_its_original(tmp_path, place):
    original = await identity_of(tmp_path / "a.img")
    shutil.copyfile(tmp_path / "a.img", tmp_path / "copy.img")
    if place == "attribute":  # as cp -a does
        os.setxattr(tmp_path / "copy.img", kept.VOLUME_ID_XATTR, original.encode())
    else:
        shutil.copyfile(tmp_path / "a.img.identity", tmp_path / "copy.img.identity")
    files = [(path, await identity_of(path)) for path in (tmp_path / "a.img", tmp_path / "copy.img")]
    kept.check_unique_volume_ids(files[:1])
    with pytest.raises(UserError, match=f"if {tmp_path}/copy.img is the copy: (rm|setfattr -x)"):
        kept.check_unique_volume_ids(files)
