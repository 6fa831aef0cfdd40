"""The procedure of importing.md, from a real tgt and a real LIO, as a Linux host with udev and multipath sees it."""

import re
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from tempfile import mkdtemp

import pytest

from target.testing.harness.waiting import wait_until
from tests.support.page_commands import PLACEHOLDERS, list_commands
from tests.support.pages import find_section
from tests.system.linux.guest_files import GuestFiles
from tests.system.linux.guide_machines import ArrayMachine, GuideMachines, HostMachine

pytestmark = pytest.mark.slow

_NODE1 = "iqn.1993-08.org.debian:node1"
_SECRET = "an-old-secret-1"
_DESCRIBE_PATHS = """\
udevadm settle
for disk in /dev/sd?; do
    echo $(udevadm info -q symlink $disk | tr ' ' '\\n' | grep by-id | sort) \\
        $(cat /sys/block/${disk#/dev/}/device/{vendor,model,wwid}) $(blockdev --getsize64 --getss --getpbsz $disk)
done"""


@dataclass
class Machines:
    directory: Path
    berlin: ArrayMachine
    paris: ArrayMachine
    host: HostMachine


@pytest.fixture
async def machines(linux_files: GuestFiles, linux_directory: Path) -> AsyncIterator[Machines]:
    directory = Path(mkdtemp(dir=linux_directory))
    async with AsyncExitStack() as cleanup:
        started = GuideMachines(directory, cleanup)
        await started.start_network({"berlin": "192.0.2.3", "paris": "192.0.2.2"})  # the old target has 192.0.2.1
        host = await started.boot_host(1, "node1", linux_files, uses_seccomp=True)
        yield Machines(directory, started.arrays["berlin"], started.arrays["paris"], host)


async def run(machine: ArrayMachine | HostMachine, command: str) -> str:
    status, output = await machine.run(command)
    print(f"$ {command}\n{output}")  # pytest shows the transcript if the test fails
    assert status == 0
    return output


async def follow(machine: ArrayMachine, heading: str) -> str:
    """Run the commands of a section of the page, and return the output of the last."""
    for command in list_commands(heading):
        command.check(0, output := await run(machine, command.text))
    return output


async def until_paths(host: HostMachine, *wwids: str, state: str = "active") -> None:
    """Wait until the maps have exactly one path in ``state`` for each of ``wwids``."""

    async def has_paths() -> bool:
        listed = await run(host, "multipathd show paths raw format '%w %t' || true")
        return sorted(listed.splitlines()) == sorted(f"{wwid} {state}" for wwid in wwids)

    await wait_until(has_paths, within=60, interval=2, what=f"the paths of {wwids}")


@pytest.mark.parametrize("old_target", ["tgt", "lio"])
async def test_disk_keeps_its_data_and_all_names_at_both_sites(
    machines: Machines, old_target: str, require_tool: Callable[[str], str]
) -> None:
    require_tool("tgtd")
    berlin = machines.berlin
    host = machines.host
    (host.share / "db.img").write_bytes(bytes(8 << 20))
    (secret := machines.directory / "node1.secret").write_text(_SECRET)
    secret.chmod(0o600)

    await host.start(_NODE1, "old_target.sh", OLD_TARGET=old_target, SECRET=_SECRET)
    wwid = (await run(host, "/lib/udev/scsi_id -g /dev/sda")).strip()
    await run(host, f"multipath -a {wwid}; multipathd reconfigure")
    await until_paths(host, wwid)
    before = await run(host, _DESCRIBE_PATHS)
    assert f"scsi-{wwid}" in before

    await follow(berlin, "Record the old disks")
    await run(host, f"head -c 1M /dev/urandom | tee /tmp/data | dd of=/dev/mapper/{wwid} bs=1M conv=fsync")
    await run(host, f"udevadm settle; multipath -f {wwid}; iscsiadm -m node --logout; stop_old_target")
    (host.share / "db.img").rename(machines.directory / "db.img")
    await run(berlin, "ip address add 192.0.2.1/24 dev eth0")

    await follow(berlin, "Replace the target")
    await run(host, "iscsiadm -m node --login")  # with the old node record
    await until_paths(host, wwid)
    assert await run(host, _DESCRIBE_PATHS) == before

    token = PLACEHOLDERS["JOIN_TOKEN"].findall(await run(berlin, "pairvol site token"))[0]
    await run(machines.paris, f"pairvol join --systemd paris {token} --address 192.0.2.2")
    await run(berlin, "pairvol volume set db --active-active")
    await run(host, f"multipath -f {wwid}; iscsiadm -m node --logout")
    await run(host, await run(berlin, f"pairvol host add {_NODE1} --script"))
    await until_paths(host, wwid, wwid)
    assert await run(host, _DESCRIBE_PATHS) == 2 * before
    assert (await run(host, "multipathd show maps raw format '%Q %F'")).split() == ["on", "immediate"]

    await run(berlin, "systemctl stop pairvol")
    await run(host, f"dd if=/dev/mapper/{wwid} bs=1M count=1 iflag=direct | cmp - /tmp/data")


async def test_multipath_shows_each_form_of_wwid_and_reinstates_its_path(machines: Machines) -> None:
    berlin = machines.berlin
    host = machines.host
    wwids = re.findall(r"^\| `.` \|.*`(.+)` \|$", find_section("Keep only the WWID").text, re.MULTILINE)
    assert len(wwids) == 6

    await run(berlin, "pairvol init --systemd berlin --address 192.0.2.3")
    for wwid in wwids:
        await run(berlin, f"pairvol volume add v{wwid[0]} 1M --group old --file /srv/{wwid[0]}.img --wwid {wwid}")
    await host.start(_NODE1)
    await run(host, await run(berlin, f"pairvol host add {_NODE1} --group old --script"))
    await until_paths(host, *wwids)

    await run(host, "echo offline | tee /sys/block/sd?/device/state")
    await until_paths(host, *wwids, state="failed")
    await run(host, "echo running | tee /sys/block/sd?/device/state")
    await until_paths(host, *wwids)
    assert "wwid change detected" not in next(host.share.glob("*commands.log")).read_text()
