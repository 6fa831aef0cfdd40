"""The copies that a snapshot makes ahead of sequential writers: their frequency, their counters and a fault hook."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from target.snapshots import write_streams
from target.snapshots.chain import SnapshotChain
from target.snapshots.side_file import SideFile
from tests.campaigns.simulation.event_loop import PROCESS
from tests.campaigns.simulation.sites import SimulatedSites


@contextmanager
def observing_copies_ahead(sites: SimulatedSites) -> Iterator[None]:
    """Make copies ahead frequent, count them, and pass each one to ``sites.copying_ahead``."""
    copy = SnapshotChain._copy
    choose_window_size = write_streams._choose_window_size

    def choose_early(stream: write_streams._Stream, write_regions: int) -> int:
        """Let half of the first writes start a stream, because the volumes are too small for a real one."""
        return choose_window_size(stream, write_regions) or (0 if stream.start % 2 else 2)

    async def on_copy(chain: SnapshotChain, file: SideFile, regions: list[int], *, is_ahead: bool) -> None:
        if is_ahead:
            writer = "a resync" if chain._streams.is_expected(regions[0]) else "a host"
            sites.journal.outcomes[f"copy ahead of {writer}"] += 1
            sites.copying_ahead(next(array for array in sites.arrays if array.process is PROCESS.get()))
        await copy(chain, file, regions, is_ahead=is_ahead)

    with (
        patch.object(write_streams, "_choose_window_size", choose_early),
        patch.object(SnapshotChain, "_copy", on_copy),
    ):
        yield
