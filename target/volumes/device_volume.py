"""A volume on a block device offers no atomic writes. [IO]"""

from target.volumes.file_volume import FileVolume


class DeviceVolume:
    """Implements ``Volume``, ``DirectVolume`` and ``VectoredVolume`` with the methods of ``stored``, which it does not own.

    The log of atomic writes needs a place beside the volume, where it survives a loss of power: /dev lies in memory.
    """

    def __init__(self, stored: FileVolume) -> None:
        self._backing = stored
        self.read = stored.read
        self.write = stored.write
        self.flush = stored.flush
        self.unmap = stored.unmap
        self.block_status = stored.block_status
        self.close = stored.close
        self.read_now = stored.read_now
        self.file_range_now = stored.file_range_now
        self.can_write_now = stored.can_write_now
        self.write_now = stored.write_now
        self.readv_now = stored.readv_now
        self.writev_now = stored.writev_now

    @property
    def size_bytes(self) -> int:
        return self._backing.size_bytes

    @property
    def block_length(self) -> int:
        return self._backing.block_length
