"""The switch of the owner's multipath maps to the site of the primaries, ahead of multipathd. [IO]

The primaries are at the owner's site while it can renew the quorum disk, and otherwise at the other site. multipathd
notices such a move only at its next check of each path, which would pause the application for up to 5 s.
"""

import contextlib
import threading
from collections.abc import Callable, Iterable

from initiator_shim.resource_agent.ownership import DiskError
from initiator_shim.resource_agent.volume import Volume

ROUND_SECONDS = 0.4
ROUNDS = 25
"""The rounds after each move. They cover two checks of multipathd, which may fail the new path on an old result."""


class PathSelection:
    """The paths of the volumes that ``list_volumes`` returns."""

    def __init__(self, list_volumes: Callable[[], Iterable[Volume]]) -> None:
        self._list_volumes = list_volumes
        self._has_disk = True
        self._has_moved = threading.Event()
        self._rounds_left = 0

    def on_renewal(self, *, has_succeeded: bool) -> None:
        """Record the result of a renewal. This never blocks, so that it cannot delay the next one."""
        if has_succeeded != self._has_disk:
            self._has_disk = has_succeeded
            self._has_moved.set()

    def run_once(self) -> None:
        """Wait for a move or for the next round, and select the paths if the primaries have moved recently."""
        if self._has_moved.wait(ROUND_SECONDS):
            self._has_moved.clear()
            self._rounds_left = ROUNDS
        if not self._rounds_left:
            return

        self._rounds_left -= 1
        for volume in self._list_volumes():
            with contextlib.suppress(DiskError, OSError):  # multipathd then selects the path at its next check
                if self._has_disk:
                    volume.select_shim_path()
                else:
                    volume.select_other_path()
