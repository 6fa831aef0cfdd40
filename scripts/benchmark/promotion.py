"""The time from ``backup promote`` to a host's first read: ``.venv/bin/python -m scripts.benchmark.promotion``.

For each size, a volume full of data is backed up, and its site is killed. Each round restarts the vault, so that it has
nothing of the point in memory, and then promotes the point, adds a host, logs in and reads one block. The exit status
is 1 if the last size takes more than twice as long as the first.
"""

import argparse
import asyncio
import sys
import time
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from scripts.benchmark.programs import INITIATOR, Programs, output_of
from storage_model.options.sizes import format_bytes, parse_size
from target.testing.harness.processes import running
from tests.support.managed_sites import ManagedSite

_HOST = f"{INITIATOR}-0"  # the first session of the load generator
_ROUNDS = 5
_MAX_RATIO = 2.0


async def _give_to_host(site: ManagedSite, lun: int) -> tuple[str, str, int]:
    """Return the portal, the target and the LUN at which the host finds the volume."""
    await site.manage("host add", name=_HOST, volumes=["db"], chap=False)
    return f"127.0.0.1:{site.options.iscsi_port}", (await site.manage("site list"))["sites"][0]["target"], lun


async def _back_up(directory: Path, programs: Programs, token: str, size_bytes: int) -> None:
    source = ManagedSite(directory, "berlin")
    source.init()
    async with running(source):
        lun = (await source.manage("volume add", name="db", size=str(size_bytes)))["lun"]
        url = "iscsi://{}/{}/{}".format(*await _give_to_host(source, lun))
        await programs.sweep(url, size_bytes, is_write=True)
        await source.manage("backup add", name="db", token=token, every="366d")
        await source.manage("backup run", name="db")
    (source.state / "db.img").unlink()
    await output_of("sync")


async def _time_first_read(vault: ManagedSite, size_bytes: int) -> float:
    """Return the seconds from the command to the data of a block in the middle of the volume."""
    await vault.stop()
    await vault.start()
    started_at = time.monotonic()
    (volume,) = (await vault.manage("backup promote", name="db"))["added"]
    portal, target, lun = await _give_to_host(vault, volume["lun"])
    options = f"driver=iscsi,transport=tcp,portal={portal},target={target},lun={lun},initiator-name={_HOST}"
    await output_of("qemu-io", "-r", "-c", f"read {size_bytes // 2} 4096", "--image-opts", options)
    seconds = time.monotonic() - started_at
    await vault.manage("volume remove", name="db", erase=True, force=True)
    return seconds


async def _measure(size_bytes: int) -> float:
    with TemporaryDirectory(dir="/var/tmp") as name:
        directory = Path(name)
        vault = ManagedSite(directory, "oslo")
        token = vault.init_vault("400s")
        async with running(vault):
            await _back_up(directory, await Programs.build(directory), token, size_bytes)
            times = [await _time_first_read(vault, size_bytes) for _ in range(_ROUNDS)]
    rounds = ", ".join(f"{each:.3f}" for each in times)
    print(f"{format_bytes(size_bytes)}: first read after {median(times):.3f} s (median of {rounds})", flush=True)
    return median(times)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    text = "the amounts of data, each of which needs twice its size in /var/tmp (default: 64MiB 16GiB)"
    parser.add_argument("sizes", nargs="*", default=["64MiB", "16GiB"], help=text)
    times = [asyncio.run(_measure(parse_size(each, "SIZE"))) for each in parser.parse_args().sizes]
    print(f"the last takes {times[-1] / times[0]:.2f} times as long as the first")
    sys.exit(times[-1] > _MAX_RATIO * times[0])


if __name__ == "__main__":
    main()
