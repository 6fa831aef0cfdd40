"""A wrapper for volumes on block devices, which do not support atomic writes. [IO]"""

from target.volumes.file_volume import FileVolume


class DeviceVolume:
    """A view of a FileVolume as ``Volume``, ``DirectVolume`` and ``VectoredVolume``, without atomic writes.

    The atomic write log must be stored durably beside the volume, and /dev is in RAM. The wrapper does not own the
    FileVolume.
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
