"""The interface of a vault's directory, and the records that are stored in it twice. [C]"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Protocol

from storage_model.errors import UserError
from storage_model.formats import Stored
from storage_model.volume import Buffer, VolumeError
from target.backup.model.records import MAX_RECORD_BYTES, decode_record, encode_record
from target.runtime.background_tasks import gather_all

COPIES = "a", "b"
"""The suffixes of the two copies of all metadata."""
TEMPORARY = ".new"
"""The name, before its suffix, under which a file is written until it replaces another."""

type Place = tuple[str, int, int]
"""A path, and an offset and a length in bytes."""


class VaultFiles(Protocol):
    """A directory, in which paths are relative. The methods raise VolumeError, and create directories as needed."""

    async def list_names(self, directory: str) -> list[str]:
        """Return the names in ``directory``, or none if it does not exist."""
        ...

    async def read(self, places: Sequence[Place], *, is_uncached: bool = False) -> list[bytes]:
        """Return the bytes at each place. They are fewer if the file is too short, is missing, or has a bad block."""
        ...

    async def write(self, path: str, pieces: Sequence[tuple[int, Buffer]]) -> None:
        """Write each piece at its offset. It is durable after :meth:`sync`."""
        ...

    async def replace(self, path: str, data: bytes) -> None:
        """Create or replace a file atomically. Its name is durable after :meth:`sync`, as with the next two."""
        ...

    async def rename(self, path: str, new_path: str) -> None: ...

    async def remove(self, paths: Sequence[str]) -> None:
        """Remove those files and empty directories that exist."""
        ...

    async def sync(self, path: str) -> None:
        """Make the data of a file, or the names in a directory, durable."""
        ...

    async def free(self, path: str, ranges: Sequence[tuple[int, int]]) -> None:
        """Durably zero and deallocate (offset, length) ``ranges``. Remove the file once it has only zeros."""
        ...

    async def check_space(self, length_bytes: int) -> None:
        """Raise SpaceExhausted unless the file system has this much space besides its reserve."""
        ...

    async def measure(self, directory: str) -> int:
        """Return the bytes that the files below ``directory`` occupy."""
        ...

    async def compute[T](self, work: Callable[[], T]) -> T:
        """Run a long computation outside the event loop."""
        ...


def list_copies(path: str) -> list[str]:
    return [f"{path}.{each}" for each in COPIES]


async def load_record[RecordT: Stored](files: VaultFiles, kind: type[RecordT], paths: Sequence[str]) -> RecordT:
    """Return the first intact one of the copies ``paths``. Raises ValueError, with the reason.

    If there is none because a later release has written the record, raise UserError, so that no caller replaces it.
    """
    reasons = []
    refusal = None
    for path in paths:
        try:
            (data,) = await files.read([(path, 0, MAX_RECORD_BYTES)], is_uncached=True)
            return decode_record(kind, data, path)
        except (ValueError, VolumeError) as error:
            reasons.append(str(error))
        except UserError as error:  # the checksum does not cover the format number, so this copy may only be damaged
            refusal = error
    raise refusal or ValueError(reasons[0])


async def save_record(files: VaultFiles, path: str, record: Stored) -> None:
    """Durably write both copies of a record. After an error or a crash, each is either old or new."""
    data = encode_record(record)
    await gather_all(files.replace(each, data) for each in list_copies(path))
    await files.sync(path.rpartition("/")[0])


async def overwrite_record(files: VaultFiles, path: str, record: Stored) -> None:
    """Like :func:`save_record`, but in the blocks that the copies have, so that it needs no space if it fits them.

    An error or a crash can damage one copy. The other is then intact.
    """
    copies = list_copies(path)
    with suppress(ValueError, UserError):
        await load_record(files, type(record), copies[:1])
        copies.reverse()  # an intact copy is overwritten last
    for copy in copies:
        (old,) = await files.read([(copy, 0, MAX_RECORD_BYTES)])
        await files.write(copy, [(0, encode_record(record, min_bytes=len(old)))])
        await files.sync(copy)
    await files.sync(path.rpartition("/")[0])
