"""The chunks in which a copy sends its regions."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby


@dataclass(frozen=True, slots=True)
class Chunk:
    """Adjacent regions that are sent together, so that they take one round trip.

    Only regions with data count towards the limits of the link, because a hole takes one frame without a payload.
    """

    regions: range
    data: Sequence[int]
    """The regions that were allocated at the time of the scan, in ascending order."""

    def split(self, data_regions: int) -> tuple[Chunk, Chunk]:
        """Return the longest start that has at most ``data_regions`` regions of data, and the rest."""
        data = self.data[data_regions:]
        stop = data[0] if data else self.regions.stop
        first = Chunk(range(self.regions.start, stop), self.data[:data_regions])
        return first, Chunk(range(stop, self.regions.stop), data)

    def list_pieces(self) -> list[tuple[range, bool]]:
        """Return each run of data and each hole, and whether it is a hole."""
        runs = ((list(run), is_data) for is_data, run in groupby(self.regions, set(self.data).__contains__))
        return [(range(run[0], run[-1] + 1), not is_data) for run, is_data in runs]
