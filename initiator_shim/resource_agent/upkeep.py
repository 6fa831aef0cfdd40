"""The periodic work of the owner on its data volumes, including those that join the group. [IO]

It has two jobs, each in a thread of its own. One keeps the other nodes fenced. The other changes the multipath maps,
and is the only part of the defender that waits for multipathd.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from initiator_shim.resource_agent import journal
from initiator_shim.resource_agent.linux import MultipathMap
from initiator_shim.resource_agent.ownership import DiskError, NotOwner
from initiator_shim.resource_agent.state import StateFile, Tenure
from initiator_shim.resource_agent.volume import Volume

NOT_ATTACHED = "this node has no multipath map of it through the shim; repeat the node's setup from pairvol host add"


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
    """The data volumes of one win. ``initial`` are those of the start.

    ``list_volumes`` returns the group's present volumes by name, with None for one that is not attached.
    """

    def __init__(
        self,
        initial: list[Volume],
        list_volumes: Callable[[], dict[str, Volume | None]],
        state: StateFile,
        tenure: Tenure,
    ) -> None:
        self._list_volumes = list_volumes
        self._state = state
        self._tenure = tenure
        self._initial_maps = {volume.map for volume in initial}
        self._lost_maps: set[MultipathMap] = set()
        self._queueing_maps: set[MultipathMap] = set()
        self._volumes = {volume.name: volume for volume in initial}
        self._checked_maps: set[MultipathMap] = set()
        """The maps that had this node's key at the latest check."""
        self._key_problems = _Problems()
        self._map_problems = _Problems()

    def can_write(self, *, through_shim: bool) -> bool:
        """Return True if each volume still has this node's key at its primary, on the shim's path or on the others.

        Raises NotOwner. Thread-safe.
        """
        volumes = self.list_acquired()
        for volume in volumes:
            with self._noting_loss(volume):
                if not volume.has_key_at_primary(through_shim=through_shim):
                    return False
        return any(volume.map not in self._lost_maps for volume in volumes)

    def check_keys(self) -> None:
        """Check this node's keys, remove all others, and fence new volumes. Raises NotOwner."""
        if not self._state.read().has_started:
            return
        problems = self._key_problems
        problems.begin_round()

        with problems.reporting("cannot list the group's volumes"):
            self._update_volumes()

        checked_maps = set()
        for volume in self.list_acquired():
            with problems.reporting(f"{volume.name}: cannot check the keys"), self._noting_loss(volume):
                volume.fence_others()
                checked_maps.add(volume.map)
        self._checked_maps = checked_maps

        known_maps = {*self._state.read().maps, *self._lost_maps}
        for volume in self._volumes.values():
            if volume.map not in known_maps:
                with problems.reporting(f"{volume.name}: not fenced"), self._noting_loss(volume):
                    volume.map.check_closed()
                    volume.acquire(is_joining=True)
                    journal.info(f"{volume.name}: has joined the group, and is fenced")

    def update_maps(self) -> None:
        """Complete the start's changes of the maps, follow growth, and add returning paths."""
        if not self._state.read().has_started:
            return
        problems = self._map_problems
        problems.begin_round()

        # No volume's path may stay usable without the key while another volume waits for multipathd.
        for volume in self.list_acquired():
            with problems.reporting(f"{volume.name}: cannot fail a path"):
                volume.fail_unregistered_paths()

        for volume in self.list_acquired():
            # The queueing comes first, because the removal of a path reloads the map with multipathd's own setting.
            with problems.reporting(f"{volume.name}: cannot update its multipath map"):
                self._restore_queueing(volume.map)
                volume.remove_unregistered_paths()

            # These steps need the array and the key, and the check of the keys has reported if either is missing.
            if volume.map in self._checked_maps:
                with problems.reporting(f"{volume.name}: cannot follow its growth"):
                    volume.follow_growth()
                with problems.reporting(f"{volume.name}: cannot add a path"):
                    volume.register_returning_paths()

    def _restore_queueing(self, multipath_map: MultipathMap) -> None:
        # A round can outlast the loss of the quorum disk, after which queued I/O would block the unmount.
        if multipath_map not in self._queueing_maps and not self._tenure.is_lost:
            multipath_map.restore_queueing()
            self._queueing_maps.add(multipath_map)

    def _update_volumes(self) -> None:
        volumes = {}
        for name, found in self._list_volumes().items():
            # A volume that has only lost its path through the shim can still be written on another.
            if volume := found or self._volumes.get(name):
                volumes[name] = volume
            else:
                self._key_problems.report(f"{name}: not fenced: {NOT_ATTACHED}")

        present_maps = {volume.map for volume in volumes.values()}
        for volume in self._volumes.values():
            if volume.map not in present_maps:
                self._state.save_departure(volume.map)
                journal.info(f"{volume.name}: has left the group, and is no longer checked")
        for multipath_map in self._state.read().departed_maps & present_maps:
            self._state.save_return(multipath_map)

        self._initial_maps &= present_maps  # Linux keeps a map even if another volume gets its LUN
        self._volumes = volumes

    def list_acquired(self) -> list[Volume]:
        """Return the volumes on which this node has its key. Thread-safe."""
        maps = set(self._state.read().maps) - self._lost_maps
        return [volume for volume in self._volumes.values() if volume.map in maps and volume.map.exists]

    @contextmanager
    def _noting_loss(self, volume: Volume) -> Iterator[None]:
        """Survive the loss of a volume that has joined later, unless it is the last. A new owner takes them all."""
        try:
            yield
        except NotOwner:
            is_last = all(each.map == volume.map for each in self.list_acquired())
            if volume.map in self._initial_maps or is_last:
                raise
            self._lost_maps.add(volume.map)
            journal.warn(f"{volume.name}: this node's key was removed; restart the resource to fence the volume again")
