"""Benchmark of uncached 4 KiB I/O at queue depth 32 on one image: pairvol, tgt-rbd and plain librbd.

Run ``scripts/ceph python -m tests.system.ceph.speed``. Requires Debian's tgt-rbd and qemu-block-extra.
"""

import asyncio
import json
import re
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from statistics import median

from scripts.benchmark.programs import tgt
from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.processes import running

IMAGE = "rbd/speed"
ROUNDS = 5
LOADS = {"reads": (20000, []), "writes": (5000, ["-w", "--pattern=7"])}
_STEP = (4 << 20) + 4096
"""Stride in bytes that sends consecutive requests to different RADOS objects."""


def _rate(url: str, count: int, arguments: list[str]) -> float:
    command = ["qemu-img", "bench", "-fraw", "-tnone", "-s4096", "-d32", f"-S{_STEP}", f"-c{count}", *arguments, url]
    (seconds,) = re.findall(r"completed in ([\d.]+)", subprocess.check_output(command, text=True, timeout=300))
    return count / float(seconds)


def _unlock(image: str) -> None:
    """Remove the image's locks, because the lock of a killed tgt would delay the next client by 30 s."""
    for lock in json.loads(subprocess.check_output(["rbd", "lock", "ls", "--format=json", image])):
        subprocess.run(["rbd", "lock", "rm", image, lock["id"], lock["locker"]], check=True)


@asynccontextmanager
async def _array(directory: Path) -> AsyncIterator[str]:
    async with running(ArrayProgram(directory, "--portal=127.0.0.1:0", f"--volume=rbd={IMAGE}", name="array")) as array:
        yield array.urls[0]


async def main() -> None:
    """Print each server's median IOPS and the median per-round ratio of pairvol's IOPS to it."""
    for arguments in (
        f"create --size 256M {IMAGE}",
        f"config image set {IMAGE} rbd_cache false",
        f"bench --io-type write --io-size 4M --io-total 256M {IMAGE}",
    ):
        subprocess.run(["rbd", *arguments.split()], check=True, stdout=subprocess.DEVNULL)
    rates: dict[tuple[str, str], list[float]] = defaultdict(list)
    for _ in range(ROUNDS):
        with tempfile.TemporaryDirectory() as directory:
            for name, serving in (
                ("array", _array(Path(directory))),
                ("tgt", tgt(Path(directory), IMAGE, "rbd")),
                ("librbd", nullcontext(f"rbd:{IMAGE}")),
            ):
                async with serving as url:
                    for load, (count, more) in LOADS.items():
                        _rate(url, 500, more)  # warm up and acquire the exclusive lock
                        rates[load, name].append(_rate(url, count, more))
                _unlock(IMAGE)
    for (load, name), theirs in sorted(rates.items()):
        ratio = median(ours / other for ours, other in zip(rates[load, "array"], theirs, strict=True))
        print(f"{load:6} {name:6} {median(theirs):6.0f} a second; the array has {ratio:.2f} × that")


if __name__ == "__main__":
    asyncio.run(main())
