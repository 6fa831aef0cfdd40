"""The periodic work of the owner on its data volumes, including those that join the group. [IO]

It has two jobs, each in a thread of its own. One follows the group. The other changes the multipath maps, and is the
only part of the defender that waits for multipathd.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from initiator_shim.resource_agent import attachment, journal, stale_reservation
from initiator_shim.resource_agent.linux import MultipathMap
from initiator_shim.resource_agent.ownership import DiskError
from initiator_shim.resource_agent.state import StateFile, Tenure
from initiator_shim.resource_agent.volume import CANNOT_ATTACH, Volume


class _Problems:
    """The failures of a job that repeats. Each is logged only in the first of consecutive rounds."""

    def __init__(self) -> None:
        self._present: set[str] = set()
        self._earlier: set[str] = set()

    def begin_round(self) -> None:
        self._earlier = self._present
        self._present = set()

    def report(self, problem: str) -> None:
        self._present.add(problem)
        if problem not in self._earlier:
            journal.warn(f"{problem}; retrying")

    @contextmanager
    def reporting(self, failure: str) -> Iterator[None]:
        try:
            yield
        except (DiskError, OSError) as error:
            self.report(f"{failure}: {error}")


class Upkeep:
    """The data volumes of one win of the quorum disk. ``initial`` are those of the start.

    ``list_volumes`` returns the group's present volumes by name, with None for one that is not attached. ``attach``
    attaches the volume of a name.
    """

    def __init__(
        self,
        initial: list[Volume],
        list_volumes: Callable[[], dict[str, Volume | None]],
        attach: Callable[[str], None],
        state: StateFile,
        tenure: Tenure,
    ) -> None:
        self._list_volumes = list_volumes
        self._attach = attach
        self._state = state
        self._tenure = tenure
        self._volumes = {volume.name: volume for volume in initial}
        self._queueing_maps: set[MultipathMap] = set()
        self._cleared_maps = {volume.map for volume in initial}
        self._scanned_maps: set[MultipathMap] = set()
        self._missing: list[str] = []
        """The volumes to attach. One whose map the administrator has removed since the win is not among them."""
        self._has_array = False
        """True if the array behind the shim has answered in the latest round."""
        self._group_problems = _Problems()
        self._map_problems = _Problems()

    def list_attached(self) -> list[Volume]:
        """Return the group's volumes that have a map on this node. Thread-safe."""
        return [volume for volume in self._volumes.values() if volume.map.exists]

    def can_write(self, *, at_own_site: bool) -> bool:
        """Return True if this node can write each volume, at its own site or else at the other.

        Raises NotOwner. Thread-safe.
        """
        volumes = self.list_attached()
        return bool(volumes) and all(volume.can_write(at_own_site=at_own_site) for volume in volumes)

    def check_session(self) -> None:
        """Raise DiskError if no volume has a path to this site's array. Thread-safe."""
        problem = None
        for volume in self.list_attached():
            try:
                return volume.check_own_path()
            except (DiskError, OSError) as error:
                problem = error
        if problem is not None:
            raise DiskError(str(problem))

    def follow_group(self) -> None:
        """Find the volumes that have joined or left the group, and check their reservations and paths."""
        if not self._state.read().has_started:
            return
        self._group_problems.begin_round()

        has_array = False
        with self._group_problems.reporting("cannot check the group's volumes"):
            self._update_volumes()
            has_array = True
            for volume in self.list_attached():
                if volume.map not in self._cleared_maps:
                    stale_reservation.clear(volume.find_own_path())
                    self._cleared_maps.add(volume.map)
                volume.avoid_lost_site()
        self._has_array = has_array

    def update_maps(self) -> None:
        """Complete the start's changes of the maps, follow growth, and attach new volumes."""
        if not self._state.read().has_started:
            return
        problems = self._map_problems
        problems.begin_round()

        for volume in self.list_attached():
            with problems.reporting(f"{volume.name}: cannot update its multipath map"):
                self._restore_queueing(volume.map)
            if self._has_array:
                with problems.reporting(f"{volume.name}: cannot follow its growth"):
                    volume.follow_growth()
                with problems.reporting(f"{volume.name}: cannot add a path"):
                    if volume.map not in self._scanned_maps and volume.scan_other_sessions():
                        self._scanned_maps.add(volume.map)
                    volume.add_returning_paths()

        for name in self._missing if self._has_array and not self._tenure.is_lost else ():
            with problems.reporting(f"{name}: {CANNOT_ATTACH}"):
                self._attach(name)

    def _restore_queueing(self, multipath_map: MultipathMap) -> None:
        # A round can outlast the loss of the quorum disk, after which queued I/O would block the unmount.
        if multipath_map not in self._queueing_maps and not self._tenure.is_lost:
            multipath_map.restore_queueing()
            self._queueing_maps.add(multipath_map)

    def _update_volumes(self) -> None:
        volumes = {}
        missing = []
        for name, found in self._list_volumes().items():
            # A volume that has only lost its path to this site can still be written on another.
            if volume := found or self._volumes.get(name):
                volumes[name] = volume
            if volume is None or (found and attachment.lacks_name(name)):
                missing.append(name)
        self._missing = missing

        known_maps = self._state.read().maps
        present_maps = {volume.map for volume in volumes.values()}
        for volume in self._volumes.values():
            if volume.map not in present_maps:
                self._state.save_departure(volume.map)
                journal.info(f"{volume.name}: has left the group")
        for volume in volumes.values():
            if volume.map not in known_maps:
                self._state.save_map(volume.map)
                journal.info(f"{volume.name}: has joined the group")
        self._volumes = volumes
