"""Setup, backup, restore, site loss and site replacement, by the commands of the pages, on hosts with default settings.

The test adds only the application, which is files on an LVM thin volume, and the failures.
"""

import re

import pytest

from tests.support.guide_hosts import ADDRESSES, IQN_PREFIX, GuideHosts
from tests.support.page_commands import Command, list_commands
from tests.system.linux.shell import PACKAGES

pytestmark = [pytest.mark.slow, pytest.mark.suite("linux")]

_HOSTS = ("node1", "backup", "recovery")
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
    swapped = {"berlin": "paris", "paris": "berlin", ADDRESSES["paris"]: ADDRESSES["berlin"]}
    return Command(swapped[command.machine], " ".join(swapped.get(word, word) for word in command.text.split()))


class Administrator:
    """A reader of the pages, and the user of the files."""

    def __init__(self, machines: GuideHosts) -> None:
        self._machines = machines

    def follow(self, commands: list[Command]) -> None:
        """Run the commands, and set up the host of each ``host add``. The pages show the output for other sizes."""
        for command in commands:
            self._machines.enter(command if "--script" in command.text else command._replace(shown=()))
            added = re.match(rf"pairvol host add {IQN_PREFIX}(\w+)", command.text)
            if added and added[1] in _HOSTS:
                self._machines.run(command.machine, f"{command.text} --script | ssh {added[1]} sh")

    def until_paths(self, host: str, count: int) -> None:
        """Wait until the volume's map has ``count`` working paths, and check that LVM uses the map."""
        wwid = self._machines.values["WWID"]
        self._machines[host].wait_until(f"[ $(multipath -ll {wwid} | grep -c 'active ready') = {count} ]")
        assert wwid in self._machines.run(host, "dmsetup deps -o devname vg0-pool_tdata")

    def write_files(self, host: str, prefix: str) -> dict[str, str]:
        """Write and fsync ten files, and return their checksums by name. Their inodes are then only in the journal."""
        create = f"""
            mkdir /run/{prefix}; cd /run/{prefix}
            for name in {prefix}-{{0..9}}; do
                head -c 70000 /dev/urandom >$name
                dd if=$name of=/srv/$name bs=1M conv=fsync status=none
            done
            sha256sum ./*; rm -r /run/{prefix}
        """
        return _parse_checksums(self._machines.run(host, create))

    def read_files(self, host: str, directory: str = "/srv") -> dict[str, str]:
        """Return the checksums of the files by name, read from the disk and not from the page cache."""
        command = f"echo 3 >/proc/sys/vm/drop_caches; cd {directory}; find . -type f -exec sha256sum {{}} +"
        return _parse_checksums(self._machines.run(host, command))


def _parse_checksums(text: str) -> dict[str, str]:
    checksums = {name: checksum for checksum, name in re.findall(r"(\w+)  \./(.+)", text)}
    assert checksums, text
    return checksums


def test_fsynced_files_survive_backup_restore_and_site_replacement(machines: GuideHosts) -> None:
    """backup, restore under LVM, site loss, recovery host and site replacement, by the pages alone"""
    machines.boot("berlin", "paris", "witness", *_HOSTS, packages=PACKAGES)
    admin = Administrator(machines)

    machines.set_up_sites()
    admin.follow(list_commands("Set up two sites")[2:])
    machines.run("node1", _CREATE_FILE_SYSTEM)
    admin.until_paths("node1", 2)
    files = admin.write_files("node1", "first")
    assert admin.read_files("node1") == files

    # The second backup finds the state that the first one has left on the host.
    backup = list_commands("Back up files on a Linux host")
    for night, commands in enumerate((backup, backup[2:])):
        files |= admin.write_files("node1", f"night{night}")
        machines.until_health("berlin", "HEALTHY")
        admin.follow(commands)
        machines.run("backup", f"mkdir /root/{night}; tar -C /root/{night} -xf /var/backups/db.tar")
        assert admin.read_files("backup", f"/root/{night}") == files
    machines["backup"].power_off()

    # The failed upgrade overwrites, deletes and adds files, which changes the block map of the thin pool.
    files |= admin.write_files("node1", "before-upgrade")
    machines.until_health("berlin", "HEALTHY")
    admin.follow(list_commands("Create, list and delete")[:1])
    admin.write_files("node1", "first")
    machines.run("node1", "rm /srv/night0-*; sync; fstrim /srv")
    admin.write_files("node1", "upgrade")
    machines.until_health("berlin", "HEALTHY")
    admin.follow(list_commands("Restore a snapshot"))
    admin.until_paths("node1", 2)
    assert admin.read_files("node1") == files

    # Berlin loses its array, and then its host, whose file system is still mounted.
    files |= admin.write_files("node1", "restored")
    machines.until_health("paris", "HEALTHY")
    machines.destroy("berlin")
    files |= admin.write_files("node1", "failed-over")
    assert admin.read_files("node1") == files
    machines["node1"].power_off()

    machines.until_health("paris", "AT RISK")
    admin.follow(list_commands("Give a volume to a recovery host"))
    admin.until_paths("recovery", 1)
    assert admin.read_files("recovery") == files
    files |= admin.write_files("recovery", "recovered")

    admin.follow([swap_sites(each) for each in list_commands("Replace a lost site")])
    admin.follow(list_commands("Add the second path to a recovery host"))
    admin.until_paths("recovery", 2)
    files |= admin.write_files("recovery", "replaced")
    assert admin.read_files("recovery") == files

    # Only the new machine can serve these reads.
    machines.until_health("berlin", "HEALTHY")
    machines.destroy("paris")
    assert admin.read_files("recovery") == files
    machines.check_logs("berlin", "paris")
