"""Write records to a disk, and read each back before its slot is reused. The program runs in the guest.

Usage: python -m tests.campaigns.chaos.soak.writer HOST DEVICE LOG

LOG gets a line for each event: ``ok NUMBER``, ``error NUMBER TEXT`` or ``wrong NUMBER``.
"""

import mmap
import os
import sys
import time
from collections.abc import Callable
from functools import partial

from tests.campaigns.chaos.soak.records import SLOT_BYTES, SLOTS, Ring

_PAUSE_SECONDS = 0.05
_RETRY_SECONDS = 1.0
_RECORDS_PER_FLUSH = 8


class Writer:
    """The writer of one ring. It repeats a failed request, so that no record is skipped."""

    def __init__(self, ring: Ring, device: str, log: str) -> None:
        self._ring = ring
        self._disk = os.open(device, os.O_RDWR | os.O_DIRECT)
        self._log = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self._buffer = memoryview(mmap.mmap(-1, SLOT_BYTES))  # aligned, as O_DIRECT requires

    def write(self, number: int) -> None:
        offset, length = self._ring.locate(number)
        data = self._buffer[:length]
        self._retry(number, partial(os.preadv, self._disk, [data], offset))
        if bytes(data) != self._ring.encode(number - SLOTS):
            self._report(f"wrong {number - SLOTS}")
        data[:] = self._ring.encode(number)
        self._retry(number, partial(os.pwrite, self._disk, data, offset))
        if number % _RECORDS_PER_FLUSH == 0:
            self._retry(number, partial(os.fsync, self._disk))
        self._report(f"ok {number}")

    def _retry(self, number: int, request: Callable[[], object]) -> None:
        while True:
            try:
                request()
                return
            except OSError as error:
                self._report(f"error {number} {error.strerror}")
                time.sleep(_RETRY_SECONDS)

    def _report(self, line: str) -> None:
        os.write(self._log, f"{line}\n".encode())


def main(host: str, device: str, log: str) -> None:
    writer = Writer(Ring(int(host)), device, log)
    for number in range(1, sys.maxsize):
        writer.write(number)
        time.sleep(_PAUSE_SECONDS)


if __name__ == "__main__":
    main(*sys.argv[1:])
