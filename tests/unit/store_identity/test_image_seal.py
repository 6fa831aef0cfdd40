"""The seals that release 0.7.0 has left on users' files keep their meaning. The target name depends on them."""

import os
from hashlib import shake_128

import pytest

from target.store_identity.image_seal import SEAL_XATTR, Edition, break_seal, seal_image

NAME = "0123456789abcdef"

pytestmark = pytest.mark.parametrize(
    ("size_bytes", "stored_seal", "next_name"),
    [
        (512, b"0123456789abcdef,0,0 512 b6d9cfb2943d0fda", "369c57a2721f09b1"),
        (65536, b"0123456789abcdef,0,65024 65536 4b2262c827c60a11", "6c45a375d94cbf5a"),
        (1245184, b"0123456789abcdef,0,1244672 1245184 7e04a9b1af271006", "842b27200c67534a"),
        (8389120, b"0123456789abcdef,0,8388608 8389120 61e7935eccb01a63", "8b532a891febba19"),
    ],
    ids=["one block", "within the head", "adjacent samples", "spread samples"],
)


@pytest.fixture
def image(tmp_path, size_bytes, stored_seal):
    path = tmp_path / "disk.img"
    path.write_bytes(shake_128(b"image").digest(size_bytes))
    os.setxattr(path, SEAL_XATTR, stored_seal)
    return path


def read_inode(path):
    status = path.stat()
    return status.st_dev, status.st_ino


def test_unchanged_image_keeps_its_edition_and_gets_the_same_seal(image, size_bytes, stored_seal, next_name):
    edition = break_seal(image, read_inode(image), read_only=False)
    assert edition == Edition(NAME, (0, size_bytes - 512))
    assert os.getxattr(image, SEAL_XATTR) != stored_seal

    seal_image(image, read_inode(image), edition, [])
    assert os.getxattr(image, SEAL_XATTR) == stored_seal


def test_overwritten_image_gets_the_same_new_edition_as_before(image, next_name):
    with image.open("r+b") as file:
        file.write(b"other")

    assert break_seal(image, read_inode(image), read_only=False) == Edition(next_name)
