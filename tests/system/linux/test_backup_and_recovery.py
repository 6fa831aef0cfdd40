"""Setup, backup, restore, site loss and site replacement, by the commands of the pages, on hosts with default settings.

The test adds only the application, which is files on an LVM thin volume, and the failures.
"""

import asyncio
import hashlib
import os
import re
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from target.testing.harness.waiting import wait_until
from tests.support.page_commands import PLACEHOLDERS, Command, list_commands, parse_setup_line
from tests.system.linux.guest_files import GuestFiles
from tests.system.linux.guide_machines import ArrayMachine, GuideMachines, HostMachine

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

_IQN_PREFIX = "iqn.1993-08.org.debian:"
_ADDRESSES = {"berlin": "192.0.2.1", "paris": "192.0.2.2"}
_WAIT_SECONDS = 180.0
_CREATE_FILE_SYSTEM = """
udevadm wait --settle --timeout=120 /dev/mapper/WWID
vgcreate vg0 /dev/mapper/WWID
lvcreate --size 256M --thinpool pool vg0
lvcreate --virtualsize 128M --thin --name data vg0/pool
mkfs.ext4 -q /dev/vg0/data
mount /dev/vg0/data /srv
"""


def swap_sites(command: Command) -> Command:
    """Return the command with the names and addresses of the two sites exchanged."""
    swapped = {"berlin": "paris", "paris": "berlin", _ADDRESSES["paris"]: _ADDRESSES["berlin"]}
    return Command(swapped[command.machine], " ".join(swapped.get(word, word) for word in command.text.split()))


class Administrator:
    """A reader of the pages, who replaces each placeholder with the value that an array has printed last."""

    def __init__(self, arrays: dict[str, ArrayMachine], hosts: dict[str, HostMachine], witness_token: str) -> None:
        self.arrays = arrays
        self.hosts = hosts
        self._values = {"WITNESS_TOKEN": witness_token}

    async def run(self, machine: str, command: str) -> str:
        """Run a command that must succeed, and return its output."""
        for name, value in self._values.items():
            command = command.replace(name, value)
        print(f"{machine}$ {command}", flush=True)  # pytest shows the transcript if the test fails
        status, output = await (self.arrays | self.hosts)[machine].run(command)
        print(output, end="", flush=True)
        assert status == 0, f"{machine}$ {command}\n{output}"
        if machine in self.arrays:
            self._values |= {name: found[0] for name, each in PLACEHOLDERS.items() if (found := each.search(output))}
        return output

    async def follow(self, commands: list[Command]) -> None:
        """Run the commands, and set up the host of each ``host add``, if that host exists."""
        for machine, command, shown in commands:
            if command.startswith("pairvol volume add"):
                await self.until_health(machine, "HEALTHY")  # the command waits only 5 s for the first connection
            if setup := parse_setup_line(command):
                await self._set_up_host(machine, *setup, is_rejected="host reattach" in "".join(shown))
                continue

            await self.run(machine, command)
            added = re.match(rf"pairvol host add {_IQN_PREFIX}(\w+)", command)
            if added and added[1] in self.hosts:
                await self._set_up_host(machine, f"{command} --script", added[1])

    async def _set_up_host(self, site: str, command: str, host: str, *, is_rejected: bool = False) -> None:
        _, script = await self.arrays[site].run(command)
        status, output = await self.hosts[host].run_setup(script)
        assert status == (3 if is_rejected else 0), output

    async def until_health(self, site: str, level: str) -> None:
        async def check_level() -> bool:
            _, report = await self.arrays[site].run("pairvol health")
            assert report.startswith(level), report
            return True

        await wait_until(check_level, within=_WAIT_SECONDS, interval=0.5, what=level, retry_on=(AssertionError,))

    async def until_paths(self, host: str, count: int) -> None:
        """Wait until the volume's map has ``count`` working paths, and check that LVM uses the map."""

        async def check_paths() -> bool:
            _, paths = await self.hosts[host].run("multipathd show paths format '%m %t %T'")
            working = [line for line in paths.splitlines() if line.split() == [self._values["WWID"], "active", "ready"]]
            assert len(working) == count, paths
            return True

        await wait_until(check_paths, within=_WAIT_SECONDS, interval=0.5, what="paths", retry_on=(AssertionError,))
        assert self._values["WWID"] in await self.run(host, "dmsetup deps -o devname vg0-pool_tdata")

    async def write_files(self, host: str, prefix: str) -> dict[str, str]:
        """Write and fsync ten files, and return their checksums by name. Their inodes are then only in the journal."""
        files = {f"{prefix}-{number}": os.urandom(70_000) for number in range(10)}
        for name, data in files.items():
            (self.hosts[host].share / name).write_bytes(data)
        copy = "dd if=/share/$name of=/srv/$name bs=1M conv=fsync status=none"
        await self.run(host, f"for name in {' '.join(files)}; do {copy}; done")
        return {name: hashlib.sha256(data).hexdigest() for name, data in files.items()}

    async def read_files(self, host: str, directory: str = "/srv") -> dict[str, str]:
        """Return the checksums of the files by name, read from the disk and not from the page cache."""
        command = f"echo 3 >/proc/sys/vm/drop_caches; cd {directory}; find . -type f -exec sha256sum {{}} +"
        return {name: checksum for checksum, name in re.findall(r"(\w+)  \./(.+)", await self.run(host, command))}


async def start_machines(files: GuestFiles, directory: Path, cleanup: AsyncExitStack) -> Administrator:
    """Start the witness, two empty machines for the arrays, and three newly installed hosts."""
    machines = GuideMachines(directory, cleanup)
    await machines.start_network(_ADDRESSES)
    token = await machines.start_witness()

    async def start_host(number: int, name: str) -> None:
        host = await machines.boot_host(number, name, files)
        await host.start(_IQN_PREFIX + name)

    async with asyncio.TaskGroup() as group:
        for number, name in enumerate(("node1", "backup", "recovery"), 1):
            group.create_task(start_host(number, name))
    return Administrator(machines.arrays, machines.hosts, token)


async def test_fsynced_files_survive_backup_restore_and_site_replacement(
    linux_files: GuestFiles, linux_directory: Path
) -> None:
    """backup, restore under LVM, site loss, recovery host and site replacement, by the pages alone"""
    (directory := linux_directory / "recovery").mkdir()
    async with AsyncExitStack() as cleanup:
        admin = await start_machines(linux_files, directory, cleanup)

        await admin.follow(list_commands("Set up two sites"))
        await admin.run("node1", _CREATE_FILE_SYSTEM)
        await admin.until_paths("node1", 2)
        files = await admin.write_files("node1", "first")
        assert await admin.read_files("node1") == files

        # The second backup finds the state that the first one has left on the host.
        backup = list_commands("Back up files on a Linux host")
        for night, commands in enumerate((backup, backup[2:])):
            files |= await admin.write_files("node1", f"night{night}")
            await admin.until_health("berlin", "HEALTHY")
            await admin.follow(commands)
            await admin.run("backup", f"mkdir /tmp/{night}; tar -C /tmp/{night} -xf /var/backups/db.tar")
            assert await admin.read_files("backup", f"/tmp/{night}") == files
        await admin.hosts["backup"].guest.kill()

        # The failed upgrade overwrites, deletes and adds files, which changes the block map of the thin pool.
        files |= await admin.write_files("node1", "before-upgrade")
        await admin.until_health("berlin", "HEALTHY")
        await admin.follow(list_commands("Create, list and delete")[:1])
        await admin.write_files("node1", "first")
        await admin.run("node1", "rm /srv/night0-*; sync; fstrim /srv")
        await admin.write_files("node1", "upgrade")
        await admin.until_health("berlin", "HEALTHY")
        await admin.follow(list_commands("Restore a snapshot"))
        await admin.until_paths("node1", 2)
        assert await admin.read_files("node1") == files

        # Berlin loses its array, and then its host, whose file system is still mounted.
        files |= await admin.write_files("node1", "restored")
        await admin.until_health("paris", "HEALTHY")
        await admin.arrays["berlin"].destroy()
        files |= await admin.write_files("node1", "failed-over")
        assert await admin.read_files("node1") == files
        await admin.hosts["node1"].guest.kill()

        await admin.until_health("paris", "AT RISK")
        await admin.follow(list_commands("Give a volume to a recovery host"))
        await admin.until_paths("recovery", 1)
        assert await admin.read_files("recovery") == files
        files |= await admin.write_files("recovery", "recovered")

        await admin.follow([swap_sites(each) for each in list_commands("Replace a lost site")])
        await admin.follow(list_commands("Add the second path to a recovery host"))
        await admin.until_paths("recovery", 2)
        files |= await admin.write_files("recovery", "replaced")
        assert await admin.read_files("recovery") == files

        # Only the new machine can serve these reads.
        await admin.until_health("berlin", "HEALTHY")
        await admin.arrays["paris"].destroy()
        assert await admin.read_files("recovery") == files
        assert not any("Traceback" in machine.array.log for machine in admin.arrays.values())
