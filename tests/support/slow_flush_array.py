"""``pairvol serve``, except that each flush of a backing file leaves a copy of the data that it has made durable.

While the state directory has a file ``slow``, such a flush also takes ``DELAY_SECONDS`` longer.
"""

import os
import runpy
import threading
import time
from pathlib import Path

DELAY_SECONDS = 0.7
_COPIED_BYTES = 4096


def read_durable(file: Path) -> bytes:
    """Return the start of the backing file as of its last completed flush, or nothing if it has had none."""
    copy = file.with_suffix(".durable")
    return copy.read_bytes() if copy.exists() else b""


def _run() -> None:
    flush = os.fdatasync
    lock = threading.Lock()
    copied_at: dict[Path, int] = {}

    def flush_and_copy(descriptor: int) -> None:
        file = Path(f"/proc/self/fd/{descriptor}").readlink()
        if file.suffix not in (".img", ".vol"):
            return flush(descriptor)

        with lock:
            data = os.pread(descriptor, _COPIED_BYTES, 0)
            started_at = time.monotonic_ns()
        if file.with_name("slow").exists():
            time.sleep(DELAY_SECONDS)
        flush(descriptor)

        with lock:
            if started_at > copied_at.get(file, 0):  # a later flush may have overtaken this one
                copied_at[file] = started_at
                file.with_suffix(".partial").write_bytes(data)
                file.with_suffix(".partial").replace(file.with_suffix(".durable"))

    os.fdatasync = flush_and_copy
    runpy.run_module("target", run_name="__main__")


if __name__ == "__main__":
    _run()
