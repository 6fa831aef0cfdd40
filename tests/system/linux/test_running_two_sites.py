"""Every routine procedure of the guides, while two Linux hosts with multipath write numbered records.

The test runs the pages' own commands, and compares the output that they show. With ``-s`` it prints the longest pause
of each host during each procedure.
"""

import asyncio
import itertools
import re
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from target.testing.harness.waiting import wait_until
from tests.support.page_commands import PLACEHOLDERS, Command, list_commands, parse_setup_line
from tests.support.pages import find_section
from tests.system.clusters.records import missing
from tests.system.linux.failing_disk import failing_disk
from tests.system.linux.guest_files import GuestFiles
from tests.system.linux.guide_machines import GuideMachines

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

MAX_PAUSE_SECONDS = 20.0
"""Far above the usual pause, so that only a stall fails the test on a busy machine."""


def list_procedures() -> dict[str, list[Command]]:
    """Return the commands of each procedure by title, in the order in which they run."""
    titles = (
        "Set up two sites",
        "Add a volume",
        "Grow a volume",
        "Replace the link certificates",
        "Change an address",
        "Replace a failed disk",
        "Replace a lost site",
        "Change other settings",  # after the others, because it restarts berlin
    )
    procedures = {title: list_commands(title) for title in titles}
    upgrade = re.findall(r"^\d\. Run `(.+?)`", find_section("Upgrade one site at a time").text, re.MULTILINE)
    assert "systemctl restart pairvol" in upgrade
    (witness_set,) = (
        block.text.strip() for block in find_section("Replace the witness").blocks if "set TOKEN" in block.text
    )
    return procedures | {
        "Remove a volume": list_commands("Remove a volume"),
        "Replace the witness": [Command("berlin", witness_set.replace("TOKEN", "WITNESS_TOKEN"))],
        "Upgrade": [Command(site, text) for site in ("paris", "berlin") for text in upgrade],
    }


class MachinesUnderLoad(GuideMachines):
    """The guide's machines by name, and the values of its placeholders. ``cleanup`` stops everything."""

    def __init__(self, directory: Path, cleanup: AsyncExitStack) -> None:
        super().__init__(directory, cleanup)
        self.values: dict[str, str] = {}

    async def start(self, files: GuestFiles) -> None:
        await self.start_network({"berlin": "192.0.2.1", "paris": "192.0.2.2"})
        self.values["WITNESS_TOKEN"] = await self.start_witness()
        await asyncio.gather(*(self.boot_host(number, f"node{number}", files) for number in (1, 2)))
        self.hosts = dict(sorted(self.hosts.items()))  # the order of the report's columns

    async def run(self, command: Command) -> None:
        text = command.text
        for name, value in sorted(self.values.items()):  # LOGS_WWID before WWID
            text = text.replace(name, value)
        if text == "pairvol config check":
            await self.until_healthy()  # the upgrade of each site requires it
        if setup := parse_setup_line(text):
            _, script = await self.arrays[command.machine].run(setup[0])
            status, output = await self.hosts[setup[1]].run_setup(script)
        else:
            status, output = await (self.arrays | self.hosts)[command.machine].run(text)
        command.check(status, output)
        if text.startswith("pairvol volume add logs"):
            self.values["LOGS_WWID"] = PLACEHOLDERS["WWID"].findall(output)[0]
        for name, pattern in PLACEHOLDERS.items():
            if (found := pattern.search(output)) and (name == "JOIN_TOKEN" or name not in self.values):
                self.values[name] = found[0]

    async def until_health(self, status: int) -> None:
        async def has_status() -> bool:
            return (await self.arrays["berlin"].run("pairvol health"))[0] == status

        try:
            await wait_until(has_status, within=90, interval=0.2, what=f"exit status {status} of pairvol health")
        except Exception as error:
            error.add_note((await self.arrays["berlin"].run("pairvol health"))[1])
            raise

    async def until_healthy(self) -> None:
        await self.until_health(0)
        await asyncio.gather(*(host.ask("paths") for host in self.hosts.values()))

    async def log_in_hosts(self) -> None:
        async def log_in(name: str) -> None:
            _, script = await self.arrays["berlin"].run(f"pairvol host set {name} --script")
            await self.hosts[name].start_writing(f"iqn.1993-08.org.debian:{name}", self.values["WWID"], script)

        await asyncio.gather(*map(log_in, self.hosts))

    async def prepare(self, heading: str) -> None:
        """Bring about the situation that the procedure under ``heading`` starts from."""
        paris = self.arrays["paris"]
        if heading == "Change an address":
            await paris.namespace.run("ip", "address", "add", "192.0.2.22/24", "dev", "eth0")
        elif heading == "Replace the witness":
            await self.witness.kill()
            await self.until_health(1)
            self.values["WITNESS_TOKEN"] = await self.start_witness("192.0.2.10")
        elif heading == "Replace a failed disk":
            disk = self.cleanup.enter_context(failing_disk(self.directory, 96 << 20))
            command = f"pairvol volume move db --site paris --file {disk.directory}/db.img --force"
            await self.run(Command("paris", command))
            await self.until_healthy()
            disk.fail()
            await self.until_health(1)
        elif heading == "Replace a lost site":
            await paris.destroy()
            await self.until_health(1)

    async def mark(self) -> list[int]:
        """Wait until both hosts are writing, and return the number of records of each."""
        await asyncio.gather(*(host.until_next_record() for host in self.hosts.values()))
        return [len(host.acknowledged()) for host in self.hosts.values()]

    def report_pauses(self, label: str, begin: list[int], end: list[int]) -> None:
        pauses = []
        for host, first, last in zip(self.hosts.values(), begin, end, strict=True):
            records = host.acknowledged()[first - 1 : last]
            pauses.append(max(after.time - before.time for before, after in itertools.pairwise(records)))
        print(f"| {label} | {' | '.join(f'{pause:.2f} s' for pause in pauses)} |", flush=True)
        assert max(pauses) < MAX_PAUSE_SECONDS, label


async def test_every_procedure_keeps_hosts_writing(
    linux_files: GuestFiles, linux_directory: Path, require_tool: Callable[[str], str]
) -> None:
    """the procedures of "Running two sites" under I/O: no error, no lost record, the reservation unchanged"""
    require_tool("mkfs.ext2")
    (directory := linux_directory / "guide").mkdir()
    (_, setup), *routine = list_procedures().items()
    async with AsyncExitStack() as cleanup:
        installation = MachinesUnderLoad(directory, cleanup)
        await installation.start(linux_files)
        for command in setup:
            await installation.run(command)
        await installation.log_in_hosts()
        await installation.until_healthy()
        node1 = installation.hosts["node1"]
        reservations = await node1.read("reservations")
        assert reservations.count("Write Exclusive, registrants only") == 2, "both arrays report the reservation"
        print("\n| longest pause | node1 | node2 |")
        for heading, commands in routine:
            before = await installation.mark()
            await installation.prepare(heading)
            begin = await installation.mark()
            for command in commands:
                await installation.run(command)
            await installation.until_healthy()
            installation.report_pauses(heading, begin, await installation.mark())
            if heading.startswith(("Replace a", "Replace the witness")):
                installation.report_pauses("  (the failure before it)", before, begin)
            assert await node1.read("reservations") == reservations, heading
        assert await node1.ask("size") == str(200 << 30)
        assert await node1.run("ls -d /sys/block/sd* | wc -l") == (0, "2\n"), "only the paths of db are left"
        for host in installation.hosts.values():
            acknowledged = host.acknowledged()
            assert not missing(acknowledged, await host.read("records"))
        assert not any("Traceback" in machine.array.log for machine in installation.arrays.values())
