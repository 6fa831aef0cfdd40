"""Two sites leave nothing open, because a finalizer's ResourceWarning fails a user's tests under ``-W error``."""

import gc
import threading
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from pairvol.testing import ActiveActivePair, ArrayPair
from target.testing.sites import TwoSites


def log_in(sites: TwoSites) -> None:
    sites.a.host()
    sites.b.device()


def kill(sites: TwoSites) -> None:
    log_in(sites)
    sites.a.kill()


def restart(sites: TwoSites) -> None:
    log_in(sites)
    sites.b.restart()


def cut_link(sites: TwoSites) -> None:
    sites.link.cut()
    sites.link.restore()
    sites.link.cut(silent=True)


@pytest.mark.slow
@pytest.mark.parametrize("action", [log_in, kill, restart, cut_link])
@pytest.mark.parametrize(
    "start", [ArrayPair, partial(ArrayPair, witness=True), ActiveActivePair], ids=["quorum", "witness", "active-active"]
)
def test_closed_sites_leave_no_connection_or_thread(
    start: Callable[[Path], TwoSites], action: Callable[[TwoSites], None], tmp_path: Path
) -> None:
    gc.collect()  # the garbage of earlier tests
    threads = set(threading.enumerate())

    with closing(start(tmp_path)) as sites:
        action(sites)
    del sites
    gc.collect()  # any open resource warns here, which fails the test

    assert set(threading.enumerate()) <= threads
