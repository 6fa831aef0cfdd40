"""READ BUFFER and WRITE BUFFER for tests."""


def read_buffer(mode, length, *, buffer_id=0, offset=0):
    return bytes((0x3C, mode, buffer_id)) + offset.to_bytes(3, "big") + length.to_bytes(3, "big") + b"\0"


def write_buffer(mode, length, *, buffer_id=0, offset=0):
    return bytes((0x3B, mode, buffer_id)) + offset.to_bytes(3, "big") + length.to_bytes(3, "big") + b"\0"
