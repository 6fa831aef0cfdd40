"""The owner's work on one data volume: its keys, the paths in its multipath map, and its size. [IO]

Paths that lack the key are kept out of the map, because dm-multipath does not retry a write that gets RESERVATION
CONFLICT. The state file lists the paths that have it.
"""

import struct

from initiator_shim.resource_agent import journal, linux, ownership
from initiator_shim.resource_agent.linux import LinuxDisk, MultipathMap
from initiator_shim.resource_agent.ownership import DataVolume, DiskError
from initiator_shim.resource_agent.state import StateFile

_CAPACITY = struct.Struct(">QI")
_READ_CAPACITY_16 = struct.pack(">BB8xI2x", 0x9E, 0x10, _CAPACITY.size)


class Volume:
    """A data volume of the resource with the disk ``quorum``. The methods raise NotOwner, DiskError or OSError."""

    def __init__(self, name: str, multipath_map: MultipathMap, quorum: LinuxDisk, state: StateFile) -> None:
        self.name = name
        self.map = multipath_map
        self._quorum = quorum
        self._state = state

    def find_paths(self) -> DataVolume:
        """Return the paths in the map. The one through the shim shares its session with the quorum disk."""
        disks = [disk for disk in self.map.list_disks() if disk.is_in_map]
        for disk in disks:
            if disk.session == self._quorum.session:
                return DataVolume(self.name, disk, [other for other in disks if other != disk])
        raise DiskError(f"{self.name} has no multipath map with a path through the shim; see multipath -ll")

    def acquire(self, *, is_joining: bool = False) -> None:
        """Fence all other nodes. Nothing can mount the volume meanwhile, so no earlier write gains access."""
        fence = ownership.acquire_joining if is_joining else ownership.acquire
        with self.map.hold_unused():
            registered = fence(self._quorum, self.find_paths(), self._state.read().key)
            self._state.save_map(self.map)
            for disk in self.map.list_disks():
                if disk in registered:
                    self._state.save_path(disk)
            self.remove_unregistered_paths()
        self.map.set_queueing(is_enabled=True)

    def fence_others(self) -> None:
        ownership.fence_others(self._quorum, self.find_paths(), self._state.read().key)

    def has_key_at_primary(self, *, through_shim: bool) -> bool:
        """Return True if this node can write on the shim's path, or else on another. Raises only NotOwner."""
        try:
            state = self._state.read()
            disks = [each for each in self.map.list_disks() if each.nexus in state.registered_nexuses]
            chosen = [disk for disk in disks if (disk.session == self._quorum.session) == through_shim]
            online = [disk for disk in chosen if disk.is_online]
        except (DiskError, OSError):  # a disk has just disappeared
            return False
        return ownership.has_key_at_primary(self.name, online, state.key)

    def remove_holders(self) -> None:
        """Remove the idle mappings on the volume, which are stale if the previous owner has changed the layout."""
        for name in self.map.remove_holders():
            journal.info(f"{self.name}: removed the idle mapping {name}")

    def remove_unregistered_paths(self) -> None:
        for disk in self._list_unregistered():
            if disk.is_in_map:
                journal.info(f"{self.name}: path {disk.path} has no key yet; removing it from the map")
                disk.remove_from_map()

    def register_returning_paths(self) -> None:
        """Register the paths that are online again, and add them to the map."""
        for disk in self._list_unregistered():
            if not disk.is_online:
                continue

            with linux.hold_exclusively(disk.path):  # not even a reconfigured multipathd can use the path meanwhile
                ownership.register_returning_path(self._quorum, self.find_paths(), disk, self._state.read().key)
            self.map.add_path(disk)
            if not disk.is_in_map:
                raise DiskError(f"multipathd has not added the path {disk.path}; see journalctl -u multipathd")
            self._state.save_path(disk)
            journal.info(f"{self.name}: path {disk.path} is registered, and is in the map")

    def follow_growth(self) -> None:
        """Give the map and its paths the current size of the volume."""
        capacity = self.find_paths().shim_path.execute(_READ_CAPACITY_16, data_in_length=_CAPACITY.size)
        last_block, block_bytes = _CAPACITY.unpack(capacity)
        size_bytes = (last_block + 1) * block_bytes
        old_bytes = self.map.size_bytes
        if old_bytes >= size_bytes:
            return

        for disk in self.map.list_disks():
            if disk.is_in_map:
                disk.grow_to(size_bytes)
        self.map.resize()
        if self.map.size_bytes < size_bytes:
            raise DiskError(f"multipathd has not resized the map of {self.name}; see journalctl -u multipathd")
        journal.info(f"{self.name}: size {old_bytes} -> {size_bytes} bytes")

    def _list_unregistered(self) -> list[LinuxDisk]:
        """Return the paths that lack the key, except that through the shim, which is registered only once."""
        registered = self._state.read().registered_nexuses
        shim_path = self.find_paths().shim_path
        return [disk for disk in self.map.list_disks() if disk != shim_path and disk.nexus not in registered]
