"""The owner's work on one data volume: the paths in its multipath map, its size and its partitions. [IO]"""

import contextlib
import struct
from functools import cached_property

from initiator_shim.resource_agent import journal, ownership, stale_reservation
from initiator_shim.resource_agent.linux import LinuxDisk, MultipathMap
from initiator_shim.resource_agent.ownership import DataVolume, DiskError

CANNOT_ATTACH = "repeat the node's setup from pairvol host add, because the agent cannot attach it"

_CAPACITY = struct.Struct(">QI")
_READ_CAPACITY_16 = struct.pack(">BB8xI2x", 0x9E, 0x10, _CAPACITY.size)
_READ_FIRST_BLOCK = struct.pack(">B6xHx", 0x28, 1)
_MBR_SIGNATURE = b"\x55\xaa"
"""The end of a partition table in the first 512 bytes. A GPT has one too."""


class Volume:
    """A data volume of the resource with the disk ``quorum``. The methods raise NotOwner, DiskError or OSError.

    Its *own* paths lead to the array of the node's shim, either directly or through that shim.
    """

    def __init__(self, name: str, multipath_map: MultipathMap, quorum: LinuxDisk) -> None:
        self.name = name
        self.map = multipath_map
        self._quorum = quorum

    def find_own_path(self) -> DataVolume:
        """Return the volume's name and the best of its own paths."""
        return DataVolume(self.name, self._find_own_disk())

    def check_own_path(self) -> None:
        """Raise DiskError unless the map has an own path that works. Only a path that has failed costs a command."""
        disk = self._find_own_disk()
        if not disk.is_online:
            raise DiskError(f"{self.name} has no iSCSI session with this site's array; see iscsiadm -m session -P 1")
        if disk in self.map.list_paths(is_usable=False):
            ownership.check_present(disk)

    def acquire(self) -> None:
        """Make the volume writable after a win, without multipathd."""
        disk = self._find_own_disk()
        stale_reservation.clear(DataVolume(self.name, disk))

        # The map still prefers the former primary, whose site may be silent. multipathd reinstates a path that works.
        self.map.enable_queueing()
        with contextlib.suppress(DiskError):  # multipathd is reloading the map, and sets the states itself
            self.map.set_usable(disk, is_usable=True)
            self._fail_paths(are_own=False)

    def avoid_lost_site(self) -> None:
        """Keep I/O off the paths to a disconnected peer. Each reload of the map makes the kernel use them again."""
        if not ownership.is_link_up(self._quorum) and ownership.is_at_primary(self._find_own_disk()):
            self._fail_paths(are_own=False)

    def _fail_paths(self, *, are_own: bool) -> None:
        for disk in self._list_paths(are_own=are_own):
            self.map.set_usable(disk, is_usable=False)

    def can_write(self, *, at_own_site: bool) -> bool:
        """Return True if this node can write on an own path, or else on another. Raises only NotOwner."""
        try:
            disks = [disk for disk in self._list_paths(are_own=at_own_site) if disk.is_online]
        except DiskError, OSError:  # a disk has just disappeared
            return False
        return ownership.can_write(self.name, disks)

    def recover_own_path(self) -> None:
        """If the kernel has failed all own paths, reinstate one that leads to a working primary."""
        failed = self.map.list_paths(is_usable=False)
        if not failed or any(map(self._is_own, self.map.list_paths(is_usable=True))):
            return
        for disk in failed:
            if disk.is_online and self._is_own(disk) and ownership.is_serving(disk):
                self.map.set_usable(disk, is_usable=True)
                return

    def select_other_site(self) -> None:
        """If a path to the other site leads to a working primary, let the map use that in place of the own paths."""
        usable = self.map.list_paths(is_usable=True)
        if usable and not any(map(self._is_own, usable)):
            return
        for disk in usable + self.map.list_paths(is_usable=False):
            if disk.is_online and not self._is_own(disk) and ownership.is_serving(disk):
                self.map.set_usable(disk, is_usable=True)
                self._fail_paths(are_own=True)
                return

    def remove_holders(self) -> None:
        """Remove the idle mappings on the volume, which are stale if the previous owner has changed the layout."""
        for name in self.map.remove_holders():
            journal.info(f"{self.name}: removed the idle mapping {name}")

    def map_partitions(self) -> None:
        """Map the partitions, if the volume has an MBR or a GPT. Without one, the wait for udev would be in vain."""
        _, block_bytes = self._read_capacity()
        first_block = self._find_own_disk().execute(_READ_FIRST_BLOCK, data_in_length=block_bytes)
        if first_block[510:512] == _MBR_SIGNATURE:
            self.map.map_partitions()

    def scan_other_sessions(self) -> bool:
        """Look for the volume in each session that has the quorum disk. Return False if one has to wait."""
        known = {disk.session for disk in self.map.list_disks()}
        lacking = [disk for disk in self._quorum.list_paths() if disk.session not in known]
        reachable = self._omit_lost_site(lacking)
        for disk in reachable:
            disk.scan(self._find_own_disk().lun)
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

        own_disk = self._find_own_disk()
        own_disk.grow_to(size_bytes)
        other_paths = [disk for disk in self.map.list_disks() if disk.is_in_map and disk != own_disk]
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
        capacity = self._find_own_disk().execute(_READ_CAPACITY_16, data_in_length=_CAPACITY.size)
        last_block, block_bytes = _CAPACITY.unpack(capacity)
        return last_block + 1, block_bytes

    @cached_property
    def _own_port(self) -> tuple[str, str]:
        return self._quorum.port

    def _is_own(self, disk: LinuxDisk) -> bool:
        return disk.port == self._own_port

    def _list_paths(self, *, are_own: bool) -> list[LinuxDisk]:
        """Return the map's own paths, or its others."""
        return [disk for disk in self.map.list_disks() if disk.is_in_map and self._is_own(disk) == are_own]

    def _find_own_disk(self) -> LinuxDisk:
        """Return an own path of the map. Prefer one that is online, and then one that the kernel has not failed."""
        disks = self._list_paths(are_own=True)
        if not disks:
            raise DiskError(f"{self.name} has no multipath map with a path to this site's array; see multipath -ll")
        failed = self.map.list_paths(is_usable=False) if len(disks) > 1 else []
        return min(disks, key=lambda disk: (not disk.is_online, disk in failed))

    def _omit_lost_site(self, disks: list[LinuxDisk]) -> list[LinuxDisk]:
        """Return those ``disks`` that are online. If the sites are disconnected, return only own paths.

        A command to a site that has gone silent would wait for up to 15 s, until open-iscsi gives up the session.
        """
        online = [disk for disk in disks if disk.is_online]
        own = [disk for disk in online if self._is_own(disk)]
        return online if own != online and ownership.is_link_up(self._quorum) else own
