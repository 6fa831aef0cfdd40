"""The trial of ``quorum-disk.md``: two Linux hosts race for the quorum disk of one ``pairvol run``."""

import re

import pytest

from tests.support.guide_hosts import GuideHosts
from tests.support.page_commands import list_commands
from tests.support.pages import is_printed, page

pytestmark = [pytest.mark.slow, pytest.mark.suite("linux")]

PAIR_SPLIT = "c1 01" + " 00" * 14
SG_ILLEGAL_REQUEST = 5
SG_RESERVATION_CONFLICT = 24


def test_linux_hosts_race_and_challenge(machines: GuideHosts) -> None:
    start, *commands = list_commands("Try a race with Linux hosts")
    lab, *nodes = machines.boot("lab", "node1", "node2")
    lab.run(f"{start.text} &>/run/trace &")
    lab.wait_until("ss -Hltn 'sport = 3261' | grep . || ! cat /run/trace")

    for command in commands:
        if command.machine == "node1" and "--logout" in command.text:
            split = nodes[0].run(f"sg_raw /dev/disk/by-path/*-lun-0 {PAIR_SPLIT} 2>&1", check=False)
            assert (split.returncode, "ASCQ=28" in split.stdout) == (SG_ILLEGAL_REQUEST, True), "a host is an admin"
        is_refused = "SCSI Status: Reservation Conflict" in command.shown
        for node in nodes:
            if command.machine in (node.name, "nodes"):
                machines.enter(command._replace(machine=node.name), SG_RESERVATION_CONFLICT if is_refused else 0)

    trace = lab.run("cat /run/trace").stdout
    assert "LUN 0 LOGICAL UNIT RESET: COMPLETE" in trace
    for line in re.findall("^… (?:array|shim) at .*", page("target/docs/quorum-disk.md").text, re.MULTILINE):
        assert is_printed(line, trace), f"the page shows {line!r}, not\n{trace}"
