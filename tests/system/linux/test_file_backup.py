"""The procedure "Back up files on a Linux host" of the snapshots page, on hosts with default settings."""

import asyncio
import re
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.support.pages import page
from tests.system.linux.guest import Guest
from tests.system.linux.guest_files import GuestFiles
from tests.system.linux.guide_machines import ArrayMachine, HostMachine, make_setup_script
from tests.system.linux.network import Network

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

NODE, BACKUP = "iqn.1993-08.org.debian:node1", "iqn.1993-08.org.debian:backup"
WWID = re.compile(r"\b3[0-9a-f]{32}\b")
WRITE_FILES = "for n in $(seq 10); do dd if=/dev/urandom of=/m/file{night}-$n bs=9k count=1 conv=fsync; done"
"""The files are durable, but their directory entries and inodes are only in the journal."""


def list_commands() -> list[tuple[str, str]]:
    """Return the machine and the text of each command of the procedure."""
    section = page("target/docs/snapshots.md").text.partition("### Back up files on a Linux host")[2]
    return re.findall(r"^ +(\w+)\$ (.+)$", section.partition("\n#")[0], re.MULTILINE)


async def run(machine: ArrayMachine | HostMachine, command: str) -> str:
    status, output = await machine.run(command)
    assert status == 0, f"{command}\n{output}"
    return output


async def test_backup_of_a_mounted_file_system_has_every_fsynced_file(
    linux_files: GuestFiles, linux_directory: Path
) -> None:
    """two nightly file-level backups from an export, by the page alone"""
    (directory := linux_directory / "backup").mkdir()
    (_, add_host), (_, log_out), *nightly = list_commands()
    async with AsyncExitStack() as cleanup:
        network = await Network.start(directory)
        cleanup.push_async_callback(network.stop)
        berlin = await ArrayMachine.plug_in("berlin", "192.0.2.1", network, directory)
        cleanup.push_async_callback(berlin.stop)
        guests = await asyncio.gather(*(Guest.boot(number, linux_files, network, directory) for number in (1, 2)))
        for guest in guests:
            cleanup.push_async_callback(guest.kill)
        node, backup = (HostMachine(guest, directory) for guest in guests)
        await asyncio.gather(node.start(NODE), backup.start(BACKUP))
        await run(berlin, "pairvol init berlin --address 192.0.2.1")
        await run(berlin, "systemctl enable --now pairvol-array")
        disk = "/dev/mapper/" + WWID.findall(await run(berlin, "pairctl volume add db 64M"))[0]
        await run(node, make_setup_script(await run(berlin, f"pairctl host add {NODE} --volume db")))
        await run(node, f"udevadm wait --timeout=60 {disk}; mkfs.ext4 -q {disk}; mount {disk} /m")
        await run(backup, make_setup_script(await run(berlin, add_host)) + log_out)

        for night in (1, 2):
            await run(node, WRITE_FILES.format(night=night))
            expected, wwid = await run(node, "cd /m; sha256sum file*"), ""
            for machine, command in nightly:
                output = await run(berlin if machine == "berlin" else backup, command.replace("WWID", wwid))
                wwid = next(iter(WWID.findall(output)), wwid)
            found = await run(backup, "cd $(mktemp -d); tar -xf /var/backups/db.tar; sha256sum file*")
            assert found == expected and found.count("\n") == 10 * night
        assert "Traceback" not in berlin.array.log
