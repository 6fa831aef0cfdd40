"""Fixtures for the unit tests of several packages."""

import os
from typing import cast

import pytest

from target.runtime.loop_handoff import Handoff, HandoffLoop, current_handoff
from target.volumes import file_volume
from target.volumes.file_io import inline_io
from target.volumes.linux import file_system


@pytest.fixture
def writes_on_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make file volumes write on pytest's plain event loop, as they do on the array's.

    No thread ever takes that loop over, so the order of events does not depend on the load of the machine.
    """
    unwatched = Handoff(cast(HandoffLoop, None))
    unwatched.is_monitor_idle = False
    monkeypatch.setattr(inline_io, "current_handoff", lambda: current_handoff() or unwatched)


@pytest.fixture
def cached_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make file volumes behave as on a disk whose pages are all cached, whichever file system holds ``tmp_path``.

    tmpfs takes other paths through the volume, and not every file system supports RWF_NOWAIT.
    """
    monkeypatch.setattr(file_volume, "is_on_memory_fs", lambda descriptor: False)
    monkeypatch.setattr(file_system, "read_cached", os.preadv)
