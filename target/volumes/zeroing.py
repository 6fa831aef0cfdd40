"""The writing of zeros to any volume, with or without support for it. [C]"""

from storage_model.volume import Volume, ZeroingVolume

ZERO_CHUNK_BYTES = 1 << 20
"""The most zeros that are written as data in one operation."""


async def write_zeros(volume: Volume, offset_bytes: int, length_bytes: int) -> None:
    """Write at most ``UNMAP_PIECE_BYTES`` of zeros, as data unless ``volume`` is a ``ZeroingVolume``."""
    if isinstance(volume, ZeroingVolume):
        await volume.write_zeros(offset_bytes, length_bytes)
        return
    for done in range(0, length_bytes, ZERO_CHUNK_BYTES):
        await volume.write(offset_bytes + done, bytes(min(ZERO_CHUNK_BYTES, length_bytes - done)))
