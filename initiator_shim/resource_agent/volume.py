"""The owner's work on one data volume: the paths in its multipath map, its size and its partitions. [IO]"""

import contextlib
import struct

from initiator_shim.resource_agent import journal, ownership, stale_reservation
from initiator_shim.resource_agent.linux import LinuxDisk, MultipathMap
from initiator_shim.resource_agent.ownership import DataVolume, DiskError

NOT_ATTACHED = "this node has no multipath map of it through the shim; repeat the node's setup from pairvol host add"
CANNOT_ATTACH = "repeat the node's setup from pairvol host add, because the agent cannot attach it"

_CAPACITY = struct.Struct(">QI")
_READ_CAPACITY_16 = struct.pack(">BB8xI2x", 0x9E, 0x10, _CAPACITY.size)
_READ_FIRST_BLOCK = struct.pack(">B6xHx", 0x28, 1)
_MBR_SIGNATURE = b"\x55\xaa"
"""The end of a partition table in the first 512 bytes. A GPT has one too."""


class Volume:
    """A data volume of the resource with the disk ``quorum``. The methods raise NotOwner, DiskError or OSError."""

    def __init__(self, name: str, multipath_map: MultipathMap, quorum: LinuxDisk) -> None:
        self.name = name
        self.map = multipath_map
        self._quorum = quorum

    def find_shim_path(self) -> DataVolume:
        """Return the volume's name and its path through the shim."""
        return DataVolume(self.name, self._find_shim_disk())

    def acquire(self) -> None:
        """Make the volume writable after a win, without multipathd."""
        stale_reservation.clear(self.find_shim_path())

        # The map still prefers the former primary, whose site may be silent. multipathd reinstates a path that works.
        self.map.enable_queueing()
        with contextlib.suppress(DiskError):  # multipathd is reloading the map, and sets the states itself
            self.map.set_usable(self._find_shim_disk(), is_usable=True)
            self._fail_other_paths()

    def avoid_lost_site(self) -> None:
        """Keep I/O off the paths to a disconnected peer. Each reload of the map makes the kernel use them again."""
        if not ownership.is_link_up(self._quorum) and ownership.is_at_primary(self._find_shim_disk()):
            self._fail_other_paths()

    def _fail_other_paths(self) -> None:
        for disk in self._list_other_paths():
            self.map.set_usable(disk, is_usable=False)

    def can_write(self, *, through_shim: bool) -> bool:
        """Return True if this node can write on the shim's path, or else on another. Raises only NotOwner."""
        try:
            disks = [disk for disk in self.map.list_disks() if disk.is_in_map and disk.is_online]
            chosen = [disk for disk in disks if self._is_through_shim(disk) == through_shim]
        except DiskError, OSError:  # a disk has just disappeared
            return False
        return ownership.can_write(self.name, chosen)

    def recover_shim_path(self, *, is_last_resort: bool) -> None:
        """Reinstate the path through the shim if it leads to a working primary.

        With ``is_last_resort``, do that only if the map has no usable path.
        """
        if is_last_resort and self.map.list_paths(is_usable=True):
            return
        for disk in self.map.list_paths(is_usable=False):
            if disk.is_online and self._is_through_shim(disk) and ownership.is_serving(disk):
                self.map.set_usable(disk, is_usable=True)

    def select_other_path(self) -> None:
        """If another path leads to a working primary, let the map use that in place of the shim's."""
        usable = self.map.list_paths(is_usable=True)
        if usable and not any(map(self._is_through_shim, usable)):
            return
        for disk in usable + self.map.list_paths(is_usable=False):
            if disk.is_online and not self._is_through_shim(disk) and ownership.is_serving(disk):
                self.map.set_usable(disk, is_usable=True)
                self.map.set_usable(self._find_shim_disk(), is_usable=False)
                return

    def remove_holders(self) -> None:
        """Remove the idle mappings on the volume, which are stale if the previous owner has changed the layout."""
        for name in self.map.remove_holders():
            journal.info(f"{self.name}: removed the idle mapping {name}")

    def map_partitions(self) -> None:
        """Map the partitions, if the volume has an MBR or a GPT. Without one, the wait for udev would be in vain."""
        _, block_bytes = self._read_capacity()
        first_block = self._find_shim_disk().execute(_READ_FIRST_BLOCK, data_in_length=block_bytes)
        if first_block[510:512] == _MBR_SIGNATURE:
            self.map.map_partitions()

    def scan_other_sessions(self) -> bool:
        """Look for the volume in each session that has the quorum disk. Return False if one has to wait."""
        known = {disk.session for disk in self.map.list_disks()}
        lacking = [disk for disk in self._quorum.list_paths() if disk.session not in known]
        reachable = self._omit_lost_site(lacking)
        for disk in reachable:
            disk.scan(self._find_shim_disk().lun)
        return reachable == lacking

    def add_returning_paths(self) -> None:
        """Add the paths that are online again, after a growth has removed them from the map."""
        for disk in self._omit_lost_site([disk for disk in self.map.list_disks() if not disk.is_in_map]):
            self.map.add_path(disk)
            if not disk.is_in_map:
                raise DiskError(f"multipathd has not added the path {disk.path}; see journalctl -u multipathd")
            journal.info(f"{self.name}: path {disk.path} is in the map again")

    def follow_growth(self) -> None:
        """Give the map and its paths the current size of the volume. After a growth, this waits for multipathd."""
        block_count, block_bytes = self._read_capacity()
        size_bytes = block_count * block_bytes
        old_bytes = self.map.size_bytes
        if old_bytes >= size_bytes:
            return

        self._find_shim_disk().grow_to(size_bytes)
        other_paths = self._list_other_paths()
        reachable = self._omit_lost_site(other_paths)
        for disk in other_paths:
            if disk in reachable:
                disk.grow_to(size_bytes)
            else:
                disk.remove_from_map()
                journal.info(f"{self.name}: path {disk.path} cannot grow, and is removed from the map until it returns")
        self.map.resize()
        if self.map.size_bytes < size_bytes:
            raise DiskError(f"multipathd has not resized the map of {self.name}; see journalctl -u multipathd")
        journal.info(f"{self.name}: size {old_bytes} -> {size_bytes} bytes")

    def _read_capacity(self) -> tuple[int, int]:
        """Return the number of blocks, and the bytes of each."""
        capacity = self._find_shim_disk().execute(_READ_CAPACITY_16, data_in_length=_CAPACITY.size)
        last_block, block_bytes = _CAPACITY.unpack(capacity)
        return last_block + 1, block_bytes

    def _is_through_shim(self, disk: LinuxDisk) -> bool:
        return disk.session == self._quorum.session

    def _find_shim_disk(self) -> LinuxDisk:
        """Return the path in the map that shares its session with the quorum disk."""
        for disk in self.map.list_disks():
            if disk.is_in_map and self._is_through_shim(disk):
                return disk
        raise DiskError(f"{self.name} has no multipath map with a path through the shim; see multipath -ll")

    def _list_other_paths(self) -> list[LinuxDisk]:
        return [disk for disk in self.map.list_disks() if disk.is_in_map and not self._is_through_shim(disk)]

    def _omit_lost_site(self, disks: list[LinuxDisk]) -> list[LinuxDisk]:
        """Return those ``disks`` that are online, unless the sites are disconnected.

        A command to a site that has gone silent would wait for up to 15 s, until open-iscsi gives up the session.
        """
        online = [disk for disk in disks if disk.is_online]
        return online if online and ownership.is_link_up(self._quorum) else []
