"""The owner's work on one data volume: its keys, the paths in its multipath map, and its size. [IO]

Paths that lack the key are kept out of the map, because dm-multipath does not retry a write that gets RESERVATION
CONFLICT. The state file lists the paths that have it.

Only multipathd can remove a path, and a failover must not wait for it. The start therefore only fails such a path in
the kernel, and the upkeep removes it. If multipathd reinstates it in between, the arrays still reject its writes,
because the upkeep registers a path only while it is outside the map.
"""

import contextlib
import struct

from initiator_shim.resource_agent import journal, linux, ownership
from initiator_shim.resource_agent.linux import LinuxDisk, MultipathMap
from initiator_shim.resource_agent.ownership import DataVolume, DiskError
from initiator_shim.resource_agent.state import StateFile

_CAPACITY = struct.Struct(">QI")
_READ_CAPACITY_16 = struct.pack(">BB8xI2x", 0x9E, 0x10, _CAPACITY.size)
_READ_FIRST_BLOCK = struct.pack(">B6xHx", 0x28, 1)
_MBR_SIGNATURE = b"\x55\xaa"
"""The end of a partition table in the first 512 bytes. A GPT has one too."""


class Volume:
    """A data volume of the resource with the disk ``quorum``. The methods raise NotOwner, DiskError or OSError."""

    def __init__(self, name: str, multipath_map: MultipathMap, quorum: LinuxDisk, state: StateFile) -> None:
        self.name = name
        self.map = multipath_map
        self._quorum = quorum
        self._state = state

    def find_paths(self) -> DataVolume:
        """Return the paths in the map."""
        return DataVolume(self.name, self._find_shim_path(), self._list_other_paths())

    def acquire(self, *, is_joining: bool = False) -> None:
        """Fence all other nodes. Nothing can mount the volume meanwhile, so no earlier write gains access."""
        fence = ownership.acquire_joining if is_joining else ownership.acquire
        with self.map.hold_unused():
            paths = self.find_paths()._replace(other_paths=self._omit_lost_site(self._list_other_paths()))
            registered = fence(self._quorum, paths, self._state.read().key)

            # The paths come first, because the upkeep removes the unsaved paths of each saved map.
            for disk in self.map.list_disks():
                if disk in registered:
                    self._state.save_path(disk)
            self._state.save_map(self.map)

            self.map.enable_queueing()
            self.fail_unregistered_paths()
            with contextlib.suppress(DiskError):  # multipathd is reloading the map, and sets the state itself
                self.select_shim_path()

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

    def select_shim_path(self) -> None:
        """Let the map use the path through the shim, which leads to the primary."""
        shim_path = self._find_shim_path()
        if shim_path.is_online:
            self.map.set_usable(shim_path, is_usable=True)

    def select_other_path(self) -> None:
        """If another registered path leads to the primary, let the map use that in place of the shim's."""
        registered = self._state.read().registered_nexuses
        for disk in self._list_other_paths():
            if disk.nexus in registered and disk.is_online and ownership.is_at_primary(disk):
                self.map.set_usable(disk, is_usable=True)
                self.map.set_usable(self._find_shim_path(), is_usable=False)
                return

    def remove_holders(self) -> None:
        """Remove the idle mappings on the volume, which are stale if the previous owner has changed the layout."""
        for name in self.map.remove_holders():
            journal.info(f"{self.name}: removed the idle mapping {name}")

    def map_partitions(self) -> None:
        """Map the partitions, if the volume has an MBR or a GPT. Without one, the wait for udev would be in vain."""
        _, block_bytes = self._read_capacity()
        first_block = self._find_shim_path().execute(_READ_FIRST_BLOCK, data_in_length=block_bytes)
        if first_block[510:512] == _MBR_SIGNATURE:
            self.map.map_partitions()

    def fail_unregistered_paths(self) -> None:
        """Keep I/O off the paths in the map that lack the key, without multipathd."""
        for disk in self._list_unregistered(is_in_map=True):
            with contextlib.suppress(DiskError):  # multipathd is reloading the map; the upkeep repeats this
                self.map.set_usable(disk, is_usable=False)

    def remove_unregistered_paths(self) -> None:
        """Remove the paths without the key from the map. This waits for multipathd."""
        for disk in self._list_unregistered(is_in_map=True):
            disk.remove_from_map()
            journal.info(f"{self.name}: path {disk.path} has no key yet, and is removed from the map")

    def register_returning_paths(self) -> None:
        """Register the removed paths that are online again, and add them to the map."""
        online = [disk for disk in self._list_unregistered(is_in_map=False) if disk.is_online]
        for disk in self._omit_lost_site(online):
            with linux.hold_exclusively(disk.path):  # not even a reconfigured multipathd can use the path meanwhile
                ownership.register_returning_path(self._quorum, self.find_paths(), disk, self._state.read().key)
            self.map.add_path(disk)
            if not disk.is_in_map:
                raise DiskError(f"multipathd has not added the path {disk.path}; see journalctl -u multipathd")
            self._state.save_path(disk)
            journal.info(f"{self.name}: path {disk.path} is registered, and is in the map")

    def follow_growth(self) -> None:
        """Give the map and its paths the current size of the volume. After a growth, this waits for multipathd."""
        block_count, block_bytes = self._read_capacity()
        size_bytes = block_count * block_bytes
        old_bytes = self.map.size_bytes
        if old_bytes >= size_bytes:
            return

        self.remove_unregistered_paths()  # a path to a lost site cannot grow
        for disk in self.map.list_disks():
            if disk.is_in_map:
                disk.grow_to(size_bytes)
        self.map.resize()
        if self.map.size_bytes < size_bytes:
            raise DiskError(f"multipathd has not resized the map of {self.name}; see journalctl -u multipathd")
        journal.info(f"{self.name}: size {old_bytes} -> {size_bytes} bytes")

    def _read_capacity(self) -> tuple[int, int]:
        """Return the number of blocks, and the bytes of each."""
        capacity = self._find_shim_path().execute(_READ_CAPACITY_16, data_in_length=_CAPACITY.size)
        last_block, block_bytes = _CAPACITY.unpack(capacity)
        return last_block + 1, block_bytes

    def _find_shim_path(self) -> LinuxDisk:
        """Return the path in the map that shares its session with the quorum disk."""
        for disk in self.map.list_disks():
            if disk.is_in_map and disk.session == self._quorum.session:
                return disk
        raise DiskError(f"{self.name} has no multipath map with a path through the shim; see multipath -ll")

    def _list_other_paths(self) -> list[LinuxDisk]:
        return [disk for disk in self.map.list_disks() if disk.is_in_map and disk.session != self._quorum.session]

    def _omit_lost_site(self, disks: list[LinuxDisk]) -> list[LinuxDisk]:
        """Return those ``disks`` that lead to this site's array, or to a peer that is connected to it.

        A command to a site that has gone silent would wait for up to 15 s, until open-iscsi gives up the session.
        """
        if not disks:
            return []
        groups = ownership.read_port_groups(self._find_shim_path())
        return [disk for disk in disks if ownership.find_port_group(disk.identification_page) in groups]

    def _list_unregistered(self, *, is_in_map: bool) -> list[LinuxDisk]:
        """Return the paths that lack the key, except that through the shim, which is registered only once."""
        registered = self._state.read().registered_nexuses
        shim_path = self._find_shim_path()
        disks = [disk for disk in self.map.list_disks() if disk.is_in_map == is_in_map]
        return [disk for disk in disks if disk != shim_path and disk.nexus not in registered]
