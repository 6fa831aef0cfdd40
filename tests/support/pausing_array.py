"""``pairvol serve``, except that a restore pauses after each write while the state directory has a file ``pause``."""

import logging
import runpy
import sys
from pathlib import Path

from storage_model.volume import Buffer
from target.snapshots import write_back
from target.testing.harness.waiting import wait_until
from target.volume import Volume

PAUSED = "the restore is paused"


def _run() -> None:
    marker = Path(sys.argv[sys.argv.index("--state-dir") + 1], "pause")
    write = write_back._write_sparse

    async def write_and_pause(base: Volume, offset_bytes: int, data: Buffer) -> None:
        await write(base, offset_bytes, data)
        if marker.exists():
            logging.getLogger("pairvol.snapshot").warning(PAUSED)
            await wait_until(lambda: not marker.exists(), within=300, what="the end of the pause")

    write_back._write_sparse = write_and_pause
    runpy.run_module("target", run_name="__main__")


if __name__ == "__main__":
    _run()
