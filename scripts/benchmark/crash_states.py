"""The time and memory of crash states: ``.venv/bin/python -m scripts.benchmark.crash_states``.

The workload writes 4 KiB to random places of a 1 GiB volume, and flushes after every tenth write. Each size runs in a
new process, because the peak of memory cannot be reset. All times are CPU time, including that of the initiator.
"""

import argparse
import random
import resource
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor

from pairvol.testing import CrashState, WriteLog, start_array

_VOLUME_BYTES = 1 << 30
_WRITE_BYTES = 4096
_SAMPLE = 1000
_SMALL_SAMPLE = 20


def _read_image(state: CrashState) -> None:
    with open(state.image, "rb") as image:
        image.read(_WRITE_BYTES)


def _change_image(state: CrashState) -> None:
    with open(state.image, "r+b") as image:
        image.write(b"repaired")


def _serve(state: CrashState) -> None:
    with start_array(state) as array:
        array.device().read(0)


def _time_states(log: WriteLog, limit: int | None, check: Callable[[CrashState], None]) -> str:
    started_at = time.process_time()
    count = 0
    for state in log.crash_states(limit):
        check(state)
        count += 1
    seconds = time.process_time() - started_at
    return f"{count} states in {seconds:.2f} s, {seconds / count * 1000:.2f} ms each"


def _get_peak_mib() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10


def _measure(writes: int, flush_every: int, limit: int | None) -> None:
    choices = random.Random(0)
    print(f"{writes} writes", flush=True)
    with start_array(f"{_VOLUME_BYTES}") as array:
        disk = array.device()
        started_at = time.process_time()
        with array.record_writes() as log:
            for number in range(1, writes + 1):
                offset = choices.randrange(0, _VOLUME_BYTES, _WRITE_BYTES)
                disk.write(offset // disk.block_size, choices.randbytes(_WRITE_BYTES))
                if number % flush_every == 0:
                    disk.synchronize_cache()
        print(f"  the recorded workload: {time.process_time() - started_at:.2f} s", flush=True)

        # The array stays, so that the states cannot reuse the memory of its volume.
        workload_mib = _get_peak_mib()
        print(f"  a sample of images: {_time_states(log, _SAMPLE, _read_image)}", flush=True)
        print(f"  images: {_time_states(log, limit, _read_image)}", flush=True)
        print(f"  images that the checker changes: {_time_states(log, _SMALL_SAMPLE, _change_image)}", flush=True)
        print(f"  served states: {_time_states(log, _SMALL_SAMPLE, _serve)}", flush=True)
        print(f"  memory: {workload_mib} MiB with the volume; {_get_peak_mib() - workload_mib} MiB more for the states")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("writes", nargs="*", type=int, default=[1000, 10_000], help="default: 1000 10000")
    parser.add_argument("--flush-every", type=int, default=10, metavar="N", help="writes per flush (default: 10)")
    parser.add_argument("--limit", type=int, metavar="N", help="the number of states (default: all)")
    options = parser.parse_args()
    for writes in options.writes:
        with ProcessPoolExecutor(1) as process:
            process.submit(_measure, writes, options.flush_every, options.limit).result()


if __name__ == "__main__":
    main()
