"""Random commands on one installation, under random faults, while hosts write to both volumes.

The faults are kills, stops, pauses, link cuts and power cuts. After each command, the operator follows the advice of
health, and the volumes and snapshots are compared with the oracle. A seed does not fix the timing.
"""

import asyncio
import contextlib
import copy
import fcntl
import os
import random
import signal
import sys
import time
import uuid
from collections import Counter
from pathlib import Path

from scripts.harness.managed_sites import ManagedSite
from target.emulator.faults.proxy import CutMode
from tests.matrix.advice import is_success, recover, run_confirmed, take_over
from tests.matrix.checks import check_data, check_healthy_volume, check_logs, check_snapshots
from tests.matrix.hosts import REGIONS, VOLUME_BYTES, Contents
from tests.matrix.installation import Kind, MatrixSetup, Property, Snapshot, Violation, run_tool

_FAULTS = ("kill", "kill both", "stop", "pause", "link cut", "power cut", "power cut")
_MAX_ATTEMPTS = 4
_MAX_SNAPSHOTS = 4
_EXT4_IOC_SHUTDOWN = 0x8004587D
_WITHOUT_JOURNAL_FLUSH = (2).to_bytes(4, sys.byteorder)
_WITH_BOOT_ID = 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"'


class _Machine(ManagedSite):
    """A site with an ext4 file system and a boot ID of its own, so that it can lose power. Needs root."""

    def __init__(self, directory: Path, site: str, machine: str) -> None:
        super().__init__(directory, site, machine)
        self.mount = directory / machine
        self._image = directory / f"{machine}.ext4"
        self.state = self.mount / "state"
        self.arguments = ["--state-dir", str(self.state)]
        self._boot_id = directory / f"{machine}.boot"
        self._wrapper = ("unshare", "--mount", "sh", "-c", _WITH_BOOT_ID, str(self._boot_id))

    async def install(self, cleanup: contextlib.AsyncExitStack) -> None:
        self.mount.mkdir()
        await run_tool("mkfs.ext4", "-q", self._image, "1G")
        await self._power_on()
        cleanup.push_async_callback(run_tool, "umount", "--lazy", self.mount)
        cleanup.push_async_callback(self.stop)

    async def _power_on(self) -> None:
        await run_tool("mount", "-o", "loop", self._image, self.mount)
        self._boot_id.write_text(f"{uuid.uuid4()}\n")

    async def cut_power(self) -> None:
        """Kill the array, and discard everything that its file system has not written."""
        self.process.send_signal(signal.SIGSTOP)
        descriptor = os.open(self.mount, os.O_RDONLY)
        fcntl.ioctl(descriptor, _EXT4_IOC_SHUTDOWN, _WITHOUT_JOURNAL_FLUSH)
        os.close(descriptor)
        await self.kill()
        await run_tool("umount", "--lazy", self.mount)
        # A copy, because the peer's mount namespace still has the old file system.
        await run_tool("cp", "--sparse=always", self._image, f"{self._image}.new")
        os.replace(f"{self._image}.new", self._image)
        await self._power_on()


class _Walk:
    def __init__(self, installation: MatrixSetup, seed: int) -> None:
        self._installation = installation
        self._random = random.Random(seed)
        self._write_random = random.Random(-seed)
        self._writing = asyncio.Lock()
        self._size_bytes = VOLUME_BYTES
        self._number = 0
        self.counts: Counter[str] = Counter()

    async def run(self, seconds: float) -> None:
        installation = self._installation
        deadline = time.monotonic() + seconds
        installation.sites.berlin = berlin = await self._install("berlin")
        installation.sites.paris = await self._install("paris")
        installation.disk = berlin.mount
        await installation.start(has_link_proxy=True, copy_rate="4MiB")
        await installation.add_volumes(is_db_paired=True)
        steps = (
            *(self._grow, self._replace_disk, self._take_snapshot, self._take_snapshot, self._restore),
            *(self._add_and_remove, self._change_link, self._move_p_vol, self._split, self._replace_site),
        )
        writer = asyncio.create_task(self._keep_writing())
        try:
            while time.monotonic() < deadline and not installation.violations and not writer.done():
                self._number += 1
                await self._random.choice(steps)()
                await self._verify()
        finally:
            writer.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await writer

    async def _install(self, site: str) -> _Machine:
        machine = _Machine(self._installation.directory, site, f"{site}-{self._number}")
        await machine.install(self._installation.cleanup)
        return machine

    def _pick_site(self) -> ManagedSite:
        return self._installation.sites[self._random.choice(("berlin", "paris"))]

    async def _keep_writing(self) -> None:
        installation = self._installation
        pick = self._write_random
        while True:
            await asyncio.sleep(pick.uniform(0.02, 0.2))
            async with self._writing:
                volume = pick.choice((installation.db, installation.other))
                first = pick.randrange(REGIONS - 1)
                installation.good_site = pick.choice(("berlin", "paris"))  # the path that the host tries first
                regions = range(first, first + pick.choice((1, 2)))
                self.counts["writes"] += await installation.write(volume, regions, is_unmap=pick.random() < 0.15)

    async def _verify(self) -> None:
        installation = self._installation
        async with self._writing:
            await recover(installation, "")
            for volume in (installation.db, installation.other):
                await check_healthy_volume(installation, volume)
                if labels := await volume.host.read(installation.here, volume.lun):
                    volume.contents = Contents([[{each} for each in labels]], [{each} for each in labels])
        await check_snapshots(installation)
        listed = await installation.list_snapshots(installation.here)
        installation.confirmed = ""
        for snapshot in list(installation.snapshots):
            if listed.get((snapshot.volume.name, snapshot.name, snapshot.site), {}).get("state") == "valid":
                snapshot.may_be_lost = False
                line = f"snapshot unexport {snapshot.volume.name} {snapshot.name}"
                await run_confirmed(installation, installation.sites[snapshot.site], line)
            else:
                installation.snapshots.remove(snapshot)

    # Faults

    async def _disturb(self, fault: str, site: ManagedSite, delay_seconds: float, seconds: float) -> None:
        installation = self._installation
        assert installation.sites.has_cable and isinstance(site, _Machine)
        await asyncio.sleep(delay_seconds)
        installation.log(f"{fault} at {site.site} for {seconds} s")
        self.counts[fault] += 1
        match fault:
            case "kill" | "kill both":
                await asyncio.gather(
                    *(each.kill() for each in installation.running_sites if each is site or fault != "kill")
                )
            case "stop":
                await site.stop()
            case "pause":
                site.process.send_signal(signal.SIGSTOP)
            case "link cut":
                installation.sites.cable.cut(self._random.choice(list(CutMode)))
            case "power cut":
                await site.cut_power()
        await asyncio.sleep(seconds)
        installation.sites.cable.restore()
        site.process.send_signal(signal.SIGCONT)
        await asyncio.gather(*(each.start() for each in (installation.here, installation.peer) if not each.running))

    async def _run(self, line: str, site: ManagedSite | None = None, *, attempts: int = _MAX_ATTEMPTS) -> bool:
        """Run a command, usually under a fault, and repeat it after the recovery. Return True if it has succeeded."""
        installation = self._installation
        pick = self._random
        site = site or self._pick_site()
        self.counts["commands"] += 1
        async with asyncio.TaskGroup() as tasks:
            if pick.random() < 0.7:
                times = pick.choice((0.03, 0.1, 0.5)) * pick.random(), pick.choice((0.0, 0.3, 3.0))
                tasks.create_task(self._disturb(pick.choice(_FAULTS), self._pick_site(), *times))
            done = await run_confirmed(installation, site, line)
        for _ in range(attempts - 1):
            if not is_success(line, done):
                await recover(installation, line)
                done = await run_confirmed(installation, site, line)
        if attempts > 1:
            installation.check(is_success(line, done), Property.ENDS, f"`{line}` stays refused: {done.error}")
        return is_success(line, done)

    # Steps

    async def _grow(self) -> None:
        self._size_bytes += 1 << 20
        await self._run(f"volume grow db {self._size_bytes}")

    async def _replace_disk(self) -> None:
        site = self._pick_site()
        await self._run(f"volume move db --site {site.site} --file {site.state}/disk-{self._number}.img", site)

    async def _take_snapshot(self) -> None:
        installation = self._installation
        site = self._pick_site()
        name = f"s{self._number}"
        if len(installation.snapshots) >= _MAX_SNAPSHOTS:
            deleted = self._random.choice(installation.snapshots)
            deleted.may_be_lost = True
            line = f"snapshot delete {deleted.volume.name} {deleted.name}"
            await self._run(line, installation.sites[deleted.site], attempts=1)
            return
        async with self._writing:
            snapshot = Snapshot(installation.db, name, site.site, copy.deepcopy(installation.db.contents))
            snapshot.may_be_lost = not await self._run(f"snapshot create db {name}", site, attempts=1)
            installation.snapshots.append(snapshot)

    async def _restore(self) -> None:
        installation = self._installation
        db = self._installation.db
        if snapshots := [each for each in installation.snapshots if each.volume is db]:
            snapshot = self._random.choice(snapshots)
            async with self._writing:
                await db.host.log_out()
                before = db.contents.images
                installation.good_site = snapshot.site
                line = f"snapshot restore db {snapshot.name}"
                is_restored = await self._run(line, installation.sites[snapshot.site], attempts=1)
                db.contents.images = copy.deepcopy(snapshot.contents.images) + ([] if is_restored else before)
                await recover(installation, "")
                await check_data(installation, db, may_change_wwid=True)

    async def _add_and_remove(self) -> None:
        name = f"v{self._number}"
        host = self._installation.new_host.iqn
        await self._run(f"volume add {name} 1M --active-active --group other")
        await self._run(f"host add {host} --volume {name} --no-chap --near berlin")
        await self._run(f"host remove {host}")
        await self._run(f"volume remove {name} --erase")

    async def _change_link(self) -> None:
        await self._run(self._random.choice(("site rekey link", "site reconnect")))

    async def _move_p_vol(self) -> None:
        await self._run("pair swap db")

    async def _split(self) -> None:
        await self._run("pair split db", attempts=1)

    async def _replace_site(self) -> None:
        installation = self._installation
        lost = self._pick_site()
        survivor = installation.peer if lost is installation.here else installation.here
        await lost.kill()
        async with self._writing:
            for volume in (installation.db, installation.other):
                await installation.must_write(volume, range(1))
        await take_over(installation, survivor, lost.site)
        installation.snapshots = [each for each in installation.snapshots if each.site != lost.site]
        token = (await run_confirmed(installation, survivor, f"site replace {lost.site} --json")).json()["token"]
        await installation.replace_machine(await self._install(lost.site), token)
        self.counts["replaced sites"] += 1


async def run_walk(directory: Path, seed: int, seconds: float) -> tuple[Counter[str], list[tuple[Property, str]]]:
    """Run until ``seconds`` have passed or a property is violated. Return the counts of events, and the violations."""
    async with contextlib.AsyncExitStack() as cleanup:
        installation = MatrixSetup(directory, Kind.ACTIVE_ACTIVE, "berlin", cleanup)
        walk = _Walk(installation, seed)
        try:
            await walk.run(seconds)
        except* Violation as group:
            for violation in group.exceptions:
                assert isinstance(violation, Violation)
                installation.check(False, violation.violated, str(violation))
    check_logs(installation)
    return walk.counts, installation.violations
