"""A wrapper for volumes on block devices, which do not support atomic writes. [IO]"""

from target.volumes.file_volume import FileVolume


class DeviceVolume:
    """A view of a FileVolume with all its interfaces except ``AtomicVolume``.

    The atomic write log must be stored durably beside the volume, and /dev is in RAM. The wrapper does not own the
    FileVolume.
    """

    def __init__(self, backing: FileVolume) -> None:
        self._backing = backing
        self.read = backing.read
        self.write = backing.write
        self.flush = backing.flush
        self.unmap = backing.unmap
        self.block_status = backing.block_status
        self.close = backing.close
        self.read_now = backing.read_now
        self.file_range_now = backing.file_range_now
        self.can_write_now = backing.can_write_now
        self.write_now = backing.write_now
        self.readv_now = backing.readv_now
        self.writev_now = backing.writev_now
        self.submit_reads = backing.submit_reads
        self.submit_writes = backing.submit_writes
        self.submit_flush = backing.submit_flush

    @property
    def size_bytes(self) -> int:
        return self._backing.size_bytes

    @property
    def block_length(self) -> int:
        return self._backing.block_length
