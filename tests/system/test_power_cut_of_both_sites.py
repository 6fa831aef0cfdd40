"""Both arrays lose power, as in one rack, while their Linux host keeps running."""

import asyncio
import signal
import subprocess
import uuid
from contextlib import ExitStack

import pytest

from tests.support.loop_device import shut_down_file_system
from tests.support.managed_sites import ManagedSites

pytestmark = pytest.mark.system

BOOT_ID = "/proc/sys/kernel/random/boot_id"
WRITE = "dd if=/root/{0} of=/mnt/{0} bs=4k oflag=direct conv=notrunc"
COMPARE = "dd if=/mnt/{0} bs=1M iflag=direct | cmp - /root/{0}"


class Machine:
    """The file system and the boot ID of the machine that runs ``site``."""

    def __init__(self, site, directory, stack):
        self.site = site
        self._image = directory / f"{site.name}.img"
        self._mount_point = directory / f"{site.name}.mount"
        self._boot_id = directory / f"{site.name}.boot"
        self._mount_point.mkdir()
        subprocess.run(["mkfs.ext4", "-q", "-b", "4096", self._image, "2G"], check=True)
        self.boot()
        stack.callback(self.unmount)

        site.state = self._mount_point / "state"
        site.arguments = ["--state-dir", str(site.state)]
        bind = f'mount --bind "$0" {BOOT_ID} && exec "$@"'
        site._wrapper = "unshare", "--mount", "--propagation", "slave", "sh", "-c", bind, str(self._boot_id)

    def boot(self):
        # The long commit interval keeps the journal from saving unflushed writes by chance.
        subprocess.run(["mount", "-o", "loop,commit=300", self._image, self._mount_point], check=True)
        self._boot_id.write_text(f"{uuid.uuid4()}\n")

    def unmount(self):
        subprocess.run(["umount", self._mount_point], check=True)

    async def cut_power(self):
        shut_down_file_system(self._mount_point)
        await self.site.kill()
        self.unmount()


async def test_host_continues_without_an_error_or_a_missing_block(tmp_path, linux_host, require_root):
    host = linux_host()
    sites = ManagedSites(tmp_path)

    async def run(command):
        return await asyncio.to_thread(host.run, command)

    with ExitStack() as stack:
        machines = [Machine(site, tmp_path, stack) for site in (sites.berlin, sites.paris)]
        async with sites:
            for line in (
                "volume add data 64M --active-passive",
                "pair wait data in-sync",
                f"host add {host.initiator_name} --no-chap --volume data",
            ):
                (await sites.berlin.cli(*line.split(), "--json")).json()
            portals = [machine.site.portal for machine in machines]
            urls = [f"iscsi://127.0.0.1:{portal.address[1]}/{portal.target_name}/0" for portal in portals]
            for url in urls:
                host.allow(url)
            # As after a host's setup script. Otherwise the write would fail if the arrays need over 5 s to return.
            await run("printf 'defaults {\\n    no_path_retry queue\\n}\\n' >/etc/multipath.conf")
            disk = await asyncio.to_thread(host.attach, *urls)

            # The files exist already, and the journal commits rarely, so ext4 has no reason to send a flush.
            await run(f"mkfs.ext4 -q -E lazy_itable_init=0,lazy_journal_init=0 {disk}; mount -o commit=600 {disk} /mnt")
            for name in "before", "after":
                await run(f"head -c 400K /dev/urandom >/root/{name}; head -c 400K /dev/zero >/mnt/{name}; sync")
            await run(WRITE.format("before"))

            for machine in machines:
                machine.site.process.send_signal(signal.SIGSTOP)
            for machine in machines:
                await machine.cut_power()
            await run("until dmesg | grep -q 'session recovery timed out'; do sleep 0.5; done")
            for machine in machines:
                machine.boot()
                await machine.site.start()

            await run(WRITE.format("after"))
            for name in "before", "after":
                await run(COMPARE.format(name))
            await run(f"umount /mnt; e2fsck -fn {disk}")
            assert "EXT4-fs error" not in (await run("dmesg")).stdout
            host.power_off()
