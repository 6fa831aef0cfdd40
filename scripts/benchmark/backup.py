"""The speed and the cost of backups: ``sudo unshare --net .venv/bin/python -m scripts.benchmark.backup``.

It needs a network namespace of its own, in which it counts packets, and emulates a long link for the kernel's TCP.
"""

import argparse
import asyncio
import fcntl
import os
import random
import select
import struct
import sys
import threading
import time
from collections import deque
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from scripts.benchmark.programs import INITIATOR, Programs, output_of, seconds_of
from scripts.benchmark.rows import GIB, MIB, Load
from storage_model.options.sizes import format_bytes, parse_size
from storage_model.options.token import VaultToken
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import BATCH_REGIONS
from target.backup.data_path.images import VaultImage
from target.backup.data_path.transport import VaultClient
from target.backup.model.protocol import BEGIN, COMMIT, BeginRequest, PointRequest, VolumeShape
from target.backup.vault.packs import MAX_CACHED_NODES
from target.backup.vault.setup import init_vault
from target.management.setup.options import VAULT_PORT
from target.testing.harness.processes import running
from tests.support.managed_sites import ManagedSite

_HOST = f"{INITIATOR}-0"  # the first session of the load generator
_NEAR = "192.0.2.1"
_FAR = "192.0.2.2"
_LINK_BYTES_PER_SECOND = 200e6 / 8
_ROUND_TRIP_SECONDS = 0.1
_TUNSETIFF = 0x400454CA
_IFF_TUN_NO_PI = 0x1001
_ROUNDS = 3
_IOPS_ROUNDS = 31
_POINTS = 90


async def _start_long_link(port: int) -> None:
    """Make ``_FAR`` lead to ``_NEAR`` over a long link. The direction towards ``port`` has the limited rate."""
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH", b"long", _IFF_TUN_NO_PI))
    await output_of("ip", "address", "add", f"{_NEAR}/24", "dev", "long")
    await output_of("ip", "link", "set", "long", "up", "txqueuelen", 10000)
    threading.Thread(target=_reflect, args=(device, port), daemon=True).start()


def _reflect(device: int, port: int) -> None:
    """Return each IPv4 packet with its addresses exchanged. The bottleneck drops what exceeds one round trip."""
    towards = deque[tuple[float, bytes]]()
    back = deque[tuple[float, bytes]]()
    busy_until = 0.0
    while True:
        if select.select([device], [], [], 0.001 if towards or back else None)[0]:
            packet = os.read(device, 2048)
            now = time.monotonic()
            packet = packet[:12] + packet[16:20] + packet[12:16] + packet[20:]
            if int.from_bytes(packet[22:24]) != port:
                back.append((now, packet))
            elif busy_until - now < _ROUND_TRIP_SECONDS:
                busy_until = max(busy_until, now) + len(packet) / _LINK_BYTES_PER_SECOND
                towards.append((busy_until, packet))
        for queue in (towards, back):
            while queue and queue[0][0] + _ROUND_TRIP_SECONDS / 2 <= time.monotonic():
                os.write(device, queue.popleft()[1])


def _count_loopback_bytes() -> int:
    return int(Path("/proc/net/dev").read_text().partition("lo:")[2].split()[0])


def _measure_memory(site: ManagedSite) -> int:
    """Return the resident bytes of an array."""
    return int(Path(f"/proc/{site.process.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


@dataclass(frozen=True)
class _Bench:
    directory: Path
    programs: Programs
    source: ManagedSite
    vault: ManagedSite
    token: VaultToken
    size_bytes: int

    async def add_volume(self, name: str, size_bytes: int) -> int:
        lun: int = (await self.source.manage("volume add", name=name, size=str(size_bytes)))["lun"]
        await self.source.manage("host add", name=_HOST, volumes=[name], chap=False)
        return lun

    def url(self, lun: int) -> str:
        return f"iscsi://127.0.0.1:{self.source.options.iscsi_port}/{self.source.settings['iqn']}/{lun}"

    def qemu_image(self, lun: int) -> tuple[str, str]:
        _, _, portal, target, _ = self.url(lun).split("/")
        options = f"portal={portal},target={target},lun={lun},initiator-name={_HOST}"
        return "--image-opts", f"driver=iscsi,transport=tcp,{options}"

    async def add_backup(self, name: str, token: VaultToken) -> None:
        await self.source.manage("backup add", name=name, token=token.encode(), every="366d", force=True)
        await self.source.manage("backup run", name=name)

    async def change(self, lun: int, count: int, step: int, number: int) -> None:
        """Write every ``step``-th region, ``count`` times. Each ``number`` has other data."""
        where = f"-s {REGION_BYTES} -S {step * REGION_BYTES} -o {number % step * REGION_BYTES} -c {count}"
        await output_of("qemu-img", "bench", "-w", f"--pattern={number + 1}", *where.split(), *self.qemu_image(lun))
        await output_of("sync")

    async def incremental(self) -> None:
        """Compare the backup of 1 % of a full volume with a copy of its exported snapshot."""
        lun = await self.add_volume("large", self.size_bytes)
        count = self.size_bytes // REGION_BYTES // 100
        await self.programs.sweep(self.url(lun), self.size_bytes, is_write=True)
        names = {"name": "large", "snapshot": "nightly"}
        copy = self.directory / "copy.qcow2"
        await self.source.manage("snapshot create", **names)
        (export,) = (await self.source.manage("snapshot export", **names, host=_HOST, force=True))["luns"]
        full = await seconds_of(output_of("qemu-img", "convert", "-O", "qcow2", *self.qemu_image(export["lun"]), copy))
        copy.unlink()
        await self.source.manage("snapshot unexport", **names, force=True)
        await self.source.manage("snapshot delete", **names, force=True)
        first = await seconds_of(self.add_backup("large", self.token))
        print(f"{format_bytes(self.size_bytes)}: qemu-img convert {full:.1f} s, first backup {first:.1f} s")
        for number in range(_ROUNDS):
            await self.change(lun, count, 100, number)
            before = _count_loopback_bytes()
            seconds = await seconds_of(self.source.manage("backup run", name="large"))
            traffic = (_count_loopback_bytes() - before) / (count * REGION_BYTES)
            print(f"1 % changed: {seconds:.2f} s, {full / seconds:.1f} times as fast; traffic {traffic:.3f} times")

    async def distant(self) -> None:
        """Measure the share of a long link that carries data, from the command to the recovery point."""
        lun = await self.add_volume("distant", GIB)
        changed_bytes = 512 * MIB
        await self.add_backup("distant", replace(self.token, address=self.token.address._replace(host=_FAR)))
        for number in range(_ROUNDS):
            await self.change(lun, changed_bytes // REGION_BYTES, 2, number)
            seconds = await seconds_of(self.source.manage("backup run", name="distant"))
            share = changed_bytes / seconds / _LINK_BYTES_PER_SECOND
            print(f"{format_bytes(changed_bytes)} over 100 ms and 200 Mbit/s: {seconds:.1f} s, {share:.0%} of the link")

    async def memory(self) -> None:
        """Measure the vault with 90 points of a 1 TiB volume, whose tree has more nodes than the vault caches."""
        shape = VolumeShape("huge", 1024 * GIB, 512)
        region_count = shape.size_bytes // REGION_BYTES
        empty_bytes = _measure_memory(self.vault)
        with VaultClient(self.token) as client:
            for number in range(_POINTS):
                regions = sorted(random.sample(range(region_count), BATCH_REGIONS if number else MAX_CACHED_NODES))
                begun = await client.call(BEGIN, BeginRequest(shape.name, "berlin", 3600, (shape,), {}))
                image = VaultImage(client, shape.name, begun.id, shape.name)
                for first in range(0, len(regions), BATCH_REGIONS):
                    await image.write(regions[first : first + BATCH_REGIONS], os.urandom(BATCH_REGIONS * REGION_BYTES))
                await client.call(COMMIT, PointRequest(shape.name, begun.id))
        await self.vault.stop()
        await self.vault.start()
        started_bytes = _measure_memory(self.vault)
        points = (await self.vault.manage("backup verify", name=shape.name))["points"]
        sizes = map(format_bytes, (empty_bytes, started_bytes, _measure_memory(self.vault)))
        print("memory: {} empty, {} with {count} points of 1 TiB, {} after a scrub".format(*sizes, count=len(points)))

    async def tracking(self) -> None:
        """Compare the write IOPS of one volume with and without a backup, between transfers."""
        load = Load(write_percent=100)
        ratios = []
        url = self.url(await self.add_volume("busy", load.span))
        await self.programs.sweep(url, load.span, is_write=True)
        for _ in range(_IOPS_ROUNDS):
            await self.add_backup("busy", self.token)
            await self.programs.run(url, load, seconds=0.5)
            tracked = await self.programs.run(url, load, seconds=0.5)
            await self.source.manage("backup remove", name="busy", force=True)
            ratios.append(tracked.iops / (await self.programs.run(url, load, seconds=0.5)).iops)
        print(f"4 KiB writes between transfers: {median(ratios):.3f} times the IOPS without a backup")


async def _run(directory: Path, size_bytes: int, experiments: list[str]) -> None:
    await output_of("ip", "link", "set", "lo", "up")
    source = ManagedSite(directory, "berlin")
    vault = ManagedSite(directory, "oslo", host=_NEAR)
    await _start_long_link(VAULT_PORT)
    source.init()
    token = VaultToken.decode(init_vault(vault.state, vault.options, None, "100")["vault_token"])
    async with running(source), running(vault):
        bench = _Bench(directory, await Programs.build(directory), source, vault, token, size_bytes)
        for name in experiments:
            await getattr(bench, name)()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    names = ["memory", "tracking", "distant", "incremental"]
    parser.add_argument("--size", default="32GiB", help="of the large volume, which needs twice that in /var/tmp")
    parser.add_argument("--only", nargs="+", choices=names, default=names)
    options = parser.parse_args()
    if os.readlink("/proc/self/ns/net") == os.readlink(f"/proc/{os.getppid()}/ns/net"):
        sys.exit("this benchmark changes the network; run it with sudo unshare --net")
    with TemporaryDirectory(dir="/var/tmp") as directory:
        asyncio.run(_run(Path(directory), parse_size(options.size, "--size"), options.only))


if __name__ == "__main__":
    main()
