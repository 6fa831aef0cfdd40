"""The type of data that can be sent on a socket: a memory buffer or a file range."""

from storage_model.volume import Buffer, FileRange

type Sendable = Buffer | FileRange


def slice_sendable(data: Sendable, start: int, end: int) -> Sendable:
    """Return the byte range [start, end) of ``data`` without copying."""
    return data.subrange(start, end) if isinstance(data, FileRange) else memoryview(data)[start:end]
