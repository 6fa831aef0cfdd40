"""``python traced_array.py TRACE ARGUMENTS`` runs the pairvol of the working directory, and records its I/O in TRACE.

It works with this release and the previous one. Each line of the trace is a JSON list, which :class:`Trace` reads.
"""

import json
import os
import sys
from pathlib import Path
from typing import NamedTuple

_MAX_PAYLOAD_BYTES = 8192
RWF_DSYNC = 0x02  # some builds of Python lack os.RWF_DSYNC


class TracedFrame(NamedTuple):
    type: str
    flags: int
    payload: str


class Trace:
    """The link frames and the disk writes of one array, over all its runs."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.command = sys.executable, __file__, str(path), "serve"
        """The ``installed_command`` of that array."""

    def _read(self, kind: str) -> list[list]:
        complete_lines = self._path.read_text().split("\n")[:-1]
        return [fields for each, *fields in map(json.loads, complete_lines) if each == kind]

    def list_frames(self, direction: str, *types: str) -> list[TracedFrame]:
        """Return the frames of these types that the array has "sent" or "received"."""
        return [TracedFrame(*fields) for fields in self._read(direction) if fields[0] in types]

    def has_cached_write(self, file: Path) -> bool:
        """Return True if no flush has followed the last write to ``file``, which must have one writer at a time."""
        return [is_cached for name, is_cached in self._read("disk") if name == str(file.resolve())][-1]


def _trace_disk(record) -> None:
    def wrap(name, is_cached):
        call = getattr(os, name)

        def traced(descriptor, *arguments):
            result = call(descriptor, *arguments)
            record("disk", os.readlink(f"/proc/self/fd/{descriptor}"), is_cached(*arguments))
            return result

        setattr(os, name, traced)

    wrap("pwrite", lambda data, offset: True)
    wrap("pwritev", lambda buffers, offset, flags=0: not flags & RWF_DSYNC)
    wrap("fdatasync", lambda: False)


def _trace_link(record) -> None:
    from storage_model.protocol.link_frames import Frame
    from target.replication.link.protocol import LinkProtocol

    send = LinkProtocol.send
    receive_data = LinkProtocol.receive_data

    def record_frame(direction, frame):
        payload = bytes(frame.payload[:_MAX_PAYLOAD_BYTES]).decode("latin-1")
        record(direction, frame.type.name, int(frame.flags), payload)

    def traced_send(protocol, frame):
        record_frame("sent", frame)
        send(protocol, frame)

    def traced_receive_data(protocol, data, now):
        events = receive_data(protocol, data, now)
        for event in events:
            if isinstance(event, Frame):
                record_frame("received", event)
        return events

    LinkProtocol.send = traced_send
    LinkProtocol.receive_data = traced_receive_data


def main() -> int:
    descriptor = os.open(sys.argv.pop(1), os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def record(*fields):
        os.write(descriptor, json.dumps(fields).encode() + b"\n")

    sys.path[0] = os.getcwd()
    _trace_disk(record)
    _trace_link(record)
    from target.__main__ import main as run_pairvol

    return run_pairvol()


if __name__ == "__main__":
    sys.exit(main())
