"""The errors of a file that do and do not show its handle to be dead."""

import errno
import os
from pathlib import Path
from typing import NoReturn

import pytest

from storage_model.volume import VolumeError
from target.volumes.file_volume import FileVolume

LARGE = bytes(1 << 20)
"""Too much for I/O on the event loop."""


@pytest.mark.parametrize(
    ("call", "code", "is_dead"),
    [("pread", errno.EIO, False), ("pwrite", errno.ENOSPC, False), ("pread", errno.ESTALE, True)],
)
async def test_only_a_stale_handle_loses_the_unflushed_writes(
    tmp_path: Path, call: str, code: int, is_dead: bool
) -> None:
    def fail(*arguments: object) -> NoReturn:
        raise OSError(code, os.strerror(code))

    volume = FileVolume.open(tmp_path / "db.img", len(LARGE), create=True)
    await volume.write(0, LARGE)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, call, fail)
        with pytest.raises(VolumeError):
            await (volume.read(0, len(LARGE)) if call == "pread" else volume.write(0, LARGE))

    assert bool(volume.handle.death) is volume.has_lost_writes is is_dead
    volume.close_now()
