"""verify_writes.py LOG DEVICE...: write numbered blocks to each DEVICE, and read each back before it is overwritten.

LOG gets "DEVICE SECONDS" for each round of blocks, with the longest time of a read and its write, and "# DEVICE ERROR".
"""

import itertools
import mmap
import os
import sys
import threading
import time

BLOCK_BYTES = 4096
BLOCKS = 4
PAUSE_SECONDS = 1.0
"""With 20 devices, a shorter pause saturates an emulated processor, which delays multipathd by many seconds."""


def write_forever(device: str, log: int) -> None:
    file = os.open(device, os.O_RDWR | os.O_DIRECT | os.O_DSYNC)
    block = mmap.mmap(-1, BLOCK_BYTES)  # aligned, as O_DIRECT requires
    longest_seconds = 0.0

    for number in itertools.count():
        began = time.monotonic()
        offset = number % BLOCKS * BLOCK_BYTES
        os.preadv(file, [block], offset)
        if number >= BLOCKS and block[:] != (number - BLOCKS).to_bytes(8) * (BLOCK_BYTES // 8):
            raise OSError(f"write {number - BLOCKS} is lost")

        block[:] = number.to_bytes(8) * (BLOCK_BYTES // 8)
        os.pwrite(file, block, offset)
        longest_seconds = max(longest_seconds, time.monotonic() - began)

        if number % BLOCKS == 0:
            os.write(log, f"{device} {longest_seconds:.2f}\n".encode())
            longest_seconds = 0.0
        time.sleep(PAUSE_SECONDS)


def run(device: str, log: int) -> None:
    try:
        write_forever(device, log)
    except OSError as error:
        os.write(log, f"# {device} {error}\n".encode())


def main() -> None:
    log = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    for device in sys.argv[2:]:
        threading.Thread(target=run, args=[device, log]).start()


main()
