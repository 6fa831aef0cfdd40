"""The procedures of the guides that need no Linux host, by the commands of the pages. QEMU checks the data."""

import re
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest

from target.management.setup.witness_service import WitnessDirectory
from target.testing.harness.processes import ChildProcess
from tests.support.health_waits import wait_for_output
from tests.support.page_commands import PLACEHOLDERS, Command, list_commands
from tests.system.linux.guide_machines import ArrayMachine, GuideMachines

pytestmark = [pytest.mark.slow, pytest.mark.suite("linux")]

_NODE1 = "iqn.1993-08.org.debian:node1"
_URL = re.compile(r"iscsi://(?P<PORTAL>[\d.:]+)/(?P<TARGET>[^/\s]+)/(?P<LUN>\d+)")


class GuideReader(GuideMachines):
    """The machines berlin, paris and oslo, the witness, and the values of the placeholders in the commands."""

    def __init__(self, directory: Path, cleanup: AsyncExitStack) -> None:
        super().__init__(directory, cleanup)
        self.values: dict[str, str] = {}

    async def run(self, command: Command) -> str:
        text = re.sub(r"\b[A-Z_]+\b", lambda word: self.values.get(word[0], word[0]), command.text)
        status, output = await self.arrays[command.machine].run(text)
        print(f"{command.machine}$ {text}\n{output}")  # pytest shows the transcript if the test fails
        command.check(status, output)
        self.values |= {name: found[0] for name, each in PLACEHOLDERS.items() if (found := each.search(output))}
        self.values |= url.groupdict() if (url := _URL.search(output)) else {}
        return output

    async def follow(self, heading: str) -> None:
        for command in list_commands(heading):
            await self.run(command)

    async def until_health(self, site: str, phrase: str, command: str = "health") -> None:
        await wait_for_output(partial(self.arrays[site].run, f"pairvol {command}"), re.escape(phrase), within=90)

    async def run_io(self, site: str, lun: int, operation: str) -> None:
        """Run a command of qemu-io as node1, which logs in without CHAP."""
        await self.arrays[site].run(f"pairvol host set {_NODE1} --no-chap --accept security:{_NODE1}")
        row = (await self.run(Command(site, "pairvol site list"))).splitlines()[1]
        *_, portal, _store, target = re.split(r"  +", row.strip())
        disk = f"driver=iscsi,transport=tcp,portal={portal},target={target},lun={lun},initiator-name={_NODE1}"
        await self.run(Command(site, f"qemu-io --image-opts {disk} -c '{operation}'"))


@pytest.fixture
async def sites(tmp_path: Path, require_root: None, require_tool: Callable[[str], str]) -> AsyncIterator[GuideReader]:
    """Three empty machines, and a running witness."""
    require_tool("qemu-io")
    async with AsyncExitStack() as cleanup:
        sites = GuideReader(tmp_path, cleanup)
        await sites.start_network({"berlin": "192.0.2.1", "paris": "192.0.2.2", "oslo": "192.0.2.7"})
        sites.values["WITNESS_TOKEN"] = await sites.start_witness()
        yield sites


async def test_image_backup_is_restored_at_both_sites(sites: GuideReader) -> None:
    await sites.follow("Set up two sites")
    await sites.run_io("berlin", 0, "write -P 1 1M 1M")
    for command in list_commands("Create, list and delete"):
        if "snapshot list" in command.text:
            await sites.run_io("berlin", 0, "write -P 1 1M 1M")  # the upgrade
        await sites.run(command)
    await sites.follow("Back up with qemu-img")
    await sites.run_io("berlin", 0, "write -P 2 1M 1M")
    await sites.follow("Restore a disk image")
    listed = await sites.run(Command("paris", "pairvol volume list"))
    (lun,) = re.findall(r"^db-restored +(\d+)", listed, re.MULTILINE)
    await sites.arrays["berlin"].array.stop()
    await sites.run_io("paris", int(lun), "read -P 1 1M 1M")


async def test_vault_undoes_a_mistake_and_outlives_both_sites(sites: GuideReader) -> None:
    await sites.follow("Set up two sites")
    await sites.run_io("berlin", 0, "write -P 8 0 1M")
    await sites.follow("Schedule snapshots")
    await sites.follow("Back up to a vault")
    await sites.run(Command("berlin", "pairvol backup add shop --every 366d"))  # so that no point has the mistake
    await sites.run(Command("berlin", "pairvol backup run shop"))
    await sites.run_io("berlin", 0, "write -P 9 0 1M")
    await sites.run(Command("berlin", "pairvol backup verify shop"))
    sites.values["POINT"] = "latest"
    await sites.follow("Restore a recovery point")
    await sites.run_io("paris", 0, "read -P 8 0 1M")
    for site in ("berlin", "paris"):
        await sites.arrays[site].destroy()
    await sites.follow("Restore to a new installation")
    await sites.follow("Promote a recovery point")
    await sites.run(Command("berlin", f"pairvol host add {_NODE1} --volume db"))
    for site in ("oslo", "berlin"):
        await sites.run_io(site, 0, "read -P 8 0 1M")
        await sites.until_health(site, "not backed up")
        await sites.run(Command(site, "pairvol backup remove db"))
        await sites.until_health(site, "HEALTHY")


async def test_backup_is_monitored_rehearsed_thinned_out_and_ended(sites: GuideReader) -> None:
    await sites.follow("Set up two sites")
    await sites.run_io("berlin", 0, "write -P 8 0 1M")
    await sites.follow("Back up to a vault")
    await sites.until_health("oslo", "the newest recovery point is", "status")
    await sites.follow("Monitor the backups")
    await sites.run(Command("berlin", "pairvol backup add shop --every 1d"))  # so that the next write stays unsent
    await sites.run(Command("berlin", "pairvol backup run shop"))
    await sites.run_io("berlin", 0, "write -P 9 0 1M")
    for heading in ("Create a recovery point manually", "Holds", "Verify recovery points", "Rehearse a promotion"):
        await sites.follow(heading)
    for command in list_commands("Change the retention"):
        await sites.run(command._replace(shown=()))  # that takes ten days; test_backup_guide.py checks the lists
    for heading in ("Share a vault", "End a backup", "Delete recovery points"):
        await sites.follow(heading)
    await sites.run(Command("berlin", "pairvol volume add journal 10G --local"))
    await sites.follow("Groups")


async def test_restored_machine_is_resynced_and_then_decommissioned(sites: GuideReader) -> None:
    paris = sites.arrays["paris"]
    await sites.follow("Set up two sites")
    await paris.array.stop()
    await sites.run(Command("paris", f"cp -a {paris.state} backup"))
    await paris.array.start()
    await sites.until_health("berlin", "HEALTHY")
    await sites.run_io("berlin", 0, "write -P 3 0 1M")
    await paris.destroy()
    (sites.directory / "backup").rename(paris.state)
    await paris.array.start()
    await sites.until_health("berlin", "rolled back")
    await sites.follow("A machine was rolled back")
    await sites.until_health("berlin", "HEALTHY")
    await sites.run_io("paris", 0, "read -P 3 0 1M")

    await sites.run(Command("berlin", "pairvol volume add logs 20G --active-active --group shop"))
    await sites.run(Command("berlin", f"pairvol host set {_NODE1} --volume logs"))
    for command in list_commands("Remove a volume"):
        if command.machine == "berlin":
            await sites.run(command)
    await sites.follow("Remove a host")
    await sites.run(Command("paris", "pairvol pair swap shop"))
    await sites.follow("Remove a site")
    await paris.array.stop()
    await sites.until_health("berlin", "HEALTHY")
    await sites.run_io("berlin", 0, "read -P 3 0 1M")


async def test_takeover_split_brain_and_failback(sites: GuideReader) -> None:
    berlin = sites.arrays["berlin"].array
    paris = sites.arrays["paris"].array
    await sites.follow("Set up two sites")
    await sites.run(Command("berlin", "pairvol volume set db --active-passive --force"))
    await sites.until_health("berlin", "HEALTHY")
    await sites.run_io("berlin", 0, "write -P 4 0 1M")
    await sites.witness.kill()  # so that paris cannot learn that it is stale
    await paris.kill()
    await sites.run_io("berlin", 0, "write -P 5 0 1M")
    await berlin.kill()
    await paris.start()
    await sites.until_health("paris", "NO SERVICE")
    await sites.follow("One site is lost")
    await sites.run_io("paris", 0, "write -P 6 0 1M")
    await berlin.start()
    await sites.until_health("berlin", "SPLIT BRAIN")
    await sites.follow("Split brain")
    await sites.follow("Fail back")
    await sites.run_io("berlin", 0, "read -P 6 0 1M")
    await sites.run_io("berlin", 0, "write -P 7 0 1M")


async def change_address(machine: ArrayMachine, address: str) -> None:
    await machine.namespace.run("ip", "-4", "address", "flush", "dev", "eth0")
    await machine.namespace.run("ip", "address", "add", f"{address}/24", "dev", "eth0")


async def test_site_moves_to_a_new_machine_address_and_disk(
    sites: GuideReader, require_tool: Callable[[str], str]
) -> None:
    require_tool("rsync")
    new = sites.arrays["new"] = sites.arrays["oslo"]
    await change_address(new, "192.0.2.22")
    for command in list_commands("Set up two sites"):
        await sites.run(Command(command.machine, command.text.replace("100G", "8M")))  # rsync reads the holes too
    wwid = sites.values["WWID"]

    _create_user, *commands = list_commands("Move to a new machine")  # these arrays run as root
    for command in commands:
        if "disable" in command.text:
            await sites.run(Command("paris", "pairvol snapshot create shop late"))
            await sites.run_io("paris", 0, "write -P 5 0 1M")
        text = command.text.replace("disable --now", "stop").replace("enable --now", "start")
        await sites.run(command._replace(text=text.replace("new:/var/lib/pairvol", str(new.state))))
    await sites.until_health("new", "cannot listen on its link address 192.0.2.2:3262; not an address of this machine")
    await sites.follow("Set a new address")
    await sites.until_health("new", "HEALTHY")

    for command in list_commands("Move to a new disk"):
        await sites.run(command._replace(text=command.text.replace("mount --bind", "mv -T")))  # leaves no mount behind
    await sites.until_health("berlin", "HEALTHY")
    for machine in ("berlin", "new"):
        await sites.run_io(machine, 0, "read -P 5 0 1M")
    assert set(PLACEHOLDERS["WWID"].findall(await sites.run(Command("new", "pairvol volume list")))) == {wwid}
    assert re.search(r"late .*\bvalid", await sites.run(Command("new", "pairvol snapshot list")))


async def test_replica_and_local_volume_move_to_a_new_disk(sites: GuideReader) -> None:
    for command in list_commands("Set up two sites"):
        await sites.run(Command(command.machine, command.text.replace("100G", "8M")))
    await sites.run(Command("berlin", "pairvol volume add scratch 1M --local"))
    await sites.run(Command("berlin", "pairvol snapshot create scratch early"))
    await sites.run_io("berlin", 0, "write -P 5 0 1M")

    await sites.follow("Move a replica")
    await sites.follow("Move a store by hand")
    await sites.until_health("berlin", "HEALTHY")
    await sites.run_io("paris", 0, "read -P 5 0 1M")
    assert re.search(r"early .*\bvalid", await sites.run(Command("berlin", "pairvol snapshot list")))


async def test_backups_continue_at_the_new_address_of_a_vault(sites: GuideReader) -> None:
    await sites.run(Command("berlin", "pairvol init --systemd berlin --address 192.0.2.1"))
    await sites.run(Command("berlin", "pairvol volume add db 1M --local --group shop"))
    await sites.follow("Back up to a vault")

    await change_address(sites.arrays["oslo"], "192.0.2.77")
    await sites.until_health("oslo", "pairvol site set oslo --link-address ADDRESS")
    await sites.run(Command("oslo", "systemctl restart pairvol"))
    await sites.follow("Move a vault")
    await sites.run(Command("berlin", "pairvol backup run shop"))
    for site in ("oslo", "berlin"):
        await sites.until_health(site, "HEALTHY")


async def test_witness_moves_to_a_new_address(sites: GuideReader) -> None:
    await sites.follow("Set up two sites")
    await sites.witness.end()
    await sites.run(Command("oslo", "cp -a witness-192.0.2.9 moved"))

    serve = "witness", "serve", "--address=192.0.2.7", f"--state-dir={sites.directory}/moved"
    command = sites.arrays["oslo"].namespace.inside(sys.executable, "-m", "target", *serve)
    async with AsyncExitStack() as cleanup:
        witness = await ChildProcess.start("moved", command, sites.directory)
        cleanup.push_async_callback(witness.kill)
        assert b"The witness is running" in await witness.read_line(), witness.log_tail()
        token = WitnessDirectory(sites.directory / "moved").read_token().encode()
        await sites.run(Command("berlin", f"pairvol witness set {token}"))
        await sites.until_health("berlin", "HEALTHY")
