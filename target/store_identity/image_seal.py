"""The seal by which an array without a state directory notices that a file has become another image. [IO]

``cp`` and ``qemu-img convert`` overwrite a file in place, so it keeps its volume ID. A clean close therefore stores a
digest of some blocks in an extended attribute. If they differ at the next open, the image gets a new *edition*. The
open removes the digest before hosts write, so that their own writes never count, even after a crash.

The seal shares only ``sampling`` with the content samples, and cannot become a ``ContentRecord``:

- Users' files have seals with one digest of all blocks, which no digests of single blocks can verify. Ignoring such a
  seal would serve another image under the old target name, and distrusting it would lock out the hosts of the same one.
- The seal covers the whole head of the image, with its zeros, because a new partition table or superblock can be
  anywhere in it. A record of those 288 blocks would not fit into the extended attributes of an ext4 file.
"""

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from target.store_identity.file_attributes import changing_attributes
from target.store_identity.sampling import SAMPLE_BYTES, compute_digest, spread_samples
from target.volumes.durability.unflushed_writes import Range

SEAL_XATTR = "user.pairvol.seal"
_SEAL_PATTERN = re.compile(r"([0-9a-f]*)((?:,[0-9]{1,18})*)(?: ([0-9]{1,18}) ([0-9a-f]+))?")
"""The fields of an ``Edition`` and, while no host can write, the size in bytes and the digest."""
_HEAD_BYTES = (1 << 20) + (128 << 10)
"""The start of an image, with its partition table and the superblock of its first partition."""
_WRITTEN_SAMPLES = 8


class Edition(NamedTuple):
    """One of the images that a file has held. The ``name`` of the first is ""."""

    name: str = ""
    written: tuple[int, ...] = ()
    """The byte offsets of the last writes, in which the image differs even from the one that it was copied from."""

    def encode(self) -> bytes:
        return ",".join((self.name, *map(str, self.written))).encode()


FIRST_EDITION = Edition()


def break_seal(path: Path, inode: tuple[int, int], *, read_only: bool) -> Edition:
    """Return the edition of a file that has just been opened. Blocks.

    ``inode`` has the device and inode numbers of the file. One without extended attributes stays at the first edition.
    """
    edition = FIRST_EDITION
    with suppress(OSError), changing_attributes(path, inode, is_durable=False) as descriptor:
        edition, size_bytes, digest = _read_seal(descriptor)
        if digest and digest != (found := _digest_image(descriptor, size_bytes, edition.written)):
            edition = Edition(compute_digest(f"{edition.name} {found}".encode()))

        if read_only:
            _write_seal(descriptor, edition)
        elif digest:
            os.setxattr(descriptor, SEAL_XATTR, edition.encode())
            os.fsync(descriptor)
    return edition


def seal_image(path: Path, inode: tuple[int, int], edition: Edition, latest: Sequence[Range]) -> None:
    """Seal a flushed and closed file, if it is still at ``path``. ``latest`` has its writes, oldest first. Blocks."""
    written = (*edition.written, *(offset for offset, _ in latest))[-_WRITTEN_SAMPLES:]
    with suppress(OSError), changing_attributes(path, inode, is_durable=False) as descriptor:
        _write_seal(descriptor, Edition(edition.name, written))


def _read_seal(descriptor: int) -> tuple[Edition, int, str]:
    """Return the edition, the size in bytes and the digest. Without a seal, they are empty."""
    with suppress(OSError):
        if match := _SEAL_PATTERN.fullmatch(os.getxattr(descriptor, SEAL_XATTR).decode("latin-1")):
            written = tuple(map(int, match[2].split(",")[1:]))
            return Edition(match[1], written), int(match[3] or 0), match[4] or ""
    return FIRST_EDITION, 0, ""


def _write_seal(descriptor: int, edition: Edition) -> None:
    size_bytes = os.fstat(descriptor).st_size
    digest = _digest_image(descriptor, size_bytes, edition.written)
    os.setxattr(descriptor, SEAL_XATTR, edition.encode() + f" {size_bytes} {digest}".encode())


def _digest_image(descriptor: int, size_bytes: int, written: Sequence[int]) -> str:
    """Return a digest of samples from the first ``size_bytes``, so that an enlarged image stays the same."""
    offsets = (*spread_samples(_HEAD_BYTES, size_bytes), *written)
    head = os.pread(descriptor, min(_HEAD_BYTES, size_bytes), 0)
    samples = [os.pread(descriptor, max(0, min(SAMPLE_BYTES, size_bytes - offset)), offset) for offset in offsets]
    return compute_digest(b"".join([head, *samples]))
