"""The trial of ``quorum-disk.md``: two Linux hosts race for the quorum disk of one ``pairvol run``."""

import asyncio
import re
import shlex
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from target.testing.harness.processes import ChildProcess
from target.testing.harness.waiting import wait_until
from tests.support.page_commands import list_commands
from tests.support.pages import is_printed, page
from tests.system.linux.guest_files import GuestFiles
from tests.system.linux.guide_machines import GuideMachines, HostMachine

pytestmark = pytest.mark.slow

PAIR_SPLIT = "c1 01" + " 00" * 14
SG_ILLEGAL_REQUEST = 5
SG_RESERVATION_CONFLICT = 24


async def boot_node(machines: GuideMachines, number: int, files: GuestFiles) -> HostMachine:
    node = await machines.boot_host(number, f"node{number}", files, uses_seccomp=True)
    await node.start(f"iqn.1993-08.org.debian:node{number}")
    return node


async def test_linux_hosts_race_and_challenge(
    linux_files: GuestFiles, tmp_path_factory: pytest.TempPathFactory
) -> None:
    directory: Path = tmp_path_factory.mktemp("trial")
    start, *commands = list_commands("Try a race with Linux hosts")
    async with AsyncExitStack() as cleanup:
        machines = GuideMachines(directory, cleanup)
        await machines.start_network({"lab": "192.0.2.1"})
        arguments = machines.arrays["lab"].inside(sys.executable, "-m", "target", *shlex.split(start.text)[1:])
        lab = await ChildProcess.start("run", arguments, directory)
        cleanup.push_async_callback(lab.end)

        await asyncio.gather(*(boot_node(machines, number, linux_files) for number in (1, 2)))
        listening = machines.arrays["lab"].namespace.run
        await wait_until(lambda: listening("ss", "-Hltn", "sport = 3261"), what="the second shim")

        for command in commands:
            if command.machine == "node1" and "--logout" in command.text:
                status, output = await machines.hosts["node1"].run(f"sg_raw /dev/disk/by-path/*-lun-0 {PAIR_SPLIT}")
                assert (status, "ASCQ=28" in output) == (SG_ILLEGAL_REQUEST, True), "a host is an administrator"
            for name, node in machines.hosts.items():
                if command.machine in (name, "nodes"):
                    status, output = await node.run(command.text)
                    is_refused = "SCSI Status: Reservation Conflict" in command.shown
                    command.check(status - SG_RESERVATION_CONFLICT if is_refused else status, output)
        trace = lab.log.read_text()

    assert "LUN 0 LOGICAL UNIT RESET: COMPLETE" in trace
    for line in re.findall("^… (?:array|shim) at .*", page("target/docs/quorum-disk.md").text, re.MULTILINE):
        assert is_printed(line, trace), f"the page shows {line!r}, not\n{trace}"
