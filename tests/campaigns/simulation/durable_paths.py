"""Counters of the product's ways to make a change durable, which show that runs reach each of them."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import Any
from unittest.mock import patch

from target.replication.data_path.cached_pieces import CachedPieces
from target.replication.data_path.forwarded_writes import ForwardedWrites
from target.replication.data_path.in_doubt_writes import AwaitedWrites
from target.replication.data_path.paired_volume import PairedVolume
from tests.campaigns.simulation.disks import SimulatedVolume
from tests.campaigns.simulation.sites import SimulatedSites

_PATHS = {
    "flush skipped by a pair": (PairedVolume, "skip_flush"),
    "flush skipped by a disk": (SimulatedVolume, "skip_flush"),
    "cached piece of a long write": (CachedPieces, "add_piece"),
    "forwarded write flushed in parallel": (ForwardedWrites, "on_flushed"),
    "forwarded command flushed in parallel": (AwaitedWrites, "on_flushed"),
}
"""The method that takes each path, unless it returns False."""


@contextmanager
def counting_durable_paths(sites: SimulatedSites) -> Iterator[None]:
    def count(path: str, method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def call(*arguments: Any) -> Any:
            if (result := method(*arguments)) is not False:
                sites.journal.outcomes[path] += 1
            return result

        return call

    with ExitStack() as patches:
        for path, (owner, name) in _PATHS.items():
            patches.enter_context(patch.object(owner, name, count(path, getattr(owner, name))))
        yield
