from collections.abc import Iterator

import pytest

from tests.support.fast_path_session import Disk


@pytest.fixture(autouse=True)
def _as_in_an_array(writes_on_loop: None, cached_disk: None) -> None:
    """Read and write on the event loop, which the fast path requires."""


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[Disk]:
    disk = Disk(monkeypatch)
    yield disk
    disk.thaw()
