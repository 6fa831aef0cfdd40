"""The owner's own checks of its multipath maps, which keep a path to the primaries usable. [IO]

multipathd checks a path that the kernel has failed as rarely as a healthy one, which is every 20 s. Until then, it
fails the path again at each reload of the map, even if the primaries have moved there. Each round therefore compares
the kernel's path states with the arrays' answers, whatever has happened before. A healthy map costs no command.
"""

import contextlib
from collections.abc import Callable, Iterable

from initiator_shim.resource_agent.ownership import DiskError
from initiator_shim.resource_agent.volume import Volume

ROUND_SECONDS = 0.2


class PathSelection:
    """The paths of the volumes that ``list_volumes`` returns. ``has_disk`` is True if the latest renewal has succeeded.

    Each method runs in a thread of its own, because either array can hold a command.
    """

    def __init__(self, list_volumes: Callable[[], Iterable[Volume]], has_disk: Callable[[], bool]) -> None:
        self._list_volumes = list_volumes
        self._has_disk = has_disk

    def check_own_paths(self) -> None:
        """Keep a path to this site's array usable in each map, while that array has the primary."""
        self._for_each_volume(Volume.recover_own_path)

    def check_other_paths(self) -> None:
        """While this node cannot renew the quorum disk, move each map to the other site if that has the primary."""
        if not self._has_disk():
            self._for_each_volume(Volume.select_other_site)

    def _for_each_volume(self, action: Callable[[Volume], None]) -> None:
        for volume in self._list_volumes():
            with contextlib.suppress(DiskError, OSError):  # the next round retries
                action(volume)
