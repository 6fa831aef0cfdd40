"""Every routine procedure of the guides, while two Linux hosts with multipath write numbered records.

The test runs the pages' own commands, and compares the output that they show. With ``-s`` it prints the longest pause
of each host during each procedure.
"""

import re

import pytest

from target.testing.linux.host import LinuxHost
from tests.support.guide_hosts import GuideHosts
from tests.support.page_commands import Command, list_commands
from tests.support.pages import find_section
from tests.system.linux.writers import Writer

pytestmark = [pytest.mark.slow, pytest.mark.suite("linux")]

MAX_PAUSE_SECONDS = 20.0
"""Far above the usual pause, so that only a stall fails the test on a busy machine."""
_NODES = ("node1", "node2")
_ADD_DISK = """
truncate --size 256M /root/disk
dmsetup create disk --table "0 524288 linear $(losetup --find --show /root/disk) 0"
mkfs.ext4 -q /dev/mapper/disk
mount /dev/mapper/disk /mnt
"""
_REPLACE_MACHINE = """
systemctl kill --signal=KILL pairvol-witness
systemctl stop pairvol-witness
rm -r /var/lib/pairvol-witness
ip address add 192.0.2.10/24 dev vec0
"""


def list_procedures() -> dict[str, list[Command]]:
    """Return the commands of each procedure by title, in the order in which they run."""
    titles = (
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


def prepare(machines: GuideHosts, heading: str) -> None:
    """Bring about the situation that the procedure under ``heading`` starts from."""
    if heading == "Change an address":
        machines.run("paris", "ip address add 192.0.2.22/24 dev vec0")
    elif heading == "Replace the witness":
        machines.run("witness", _REPLACE_MACHINE)
        machines.until_health("berlin", "AT RISK")
        machines.start_witness("192.0.2.10")
    elif heading == "Replace a failed disk":
        machines.run("paris", _ADD_DISK)
        machines.run("paris", "pairvol volume move db --site paris --file /mnt/db.img --force")
        machines.until_health("berlin", "HEALTHY")
        machines.run("paris", "dmsetup wipe_table --force disk")
        machines.until_health("berlin", "AT RISK")
    elif heading == "Replace a lost site":
        machines.destroy("paris")
        machines.until_health("berlin", "AT RISK")


def until_whole(machines: GuideHosts, wwid: str) -> None:
    machines.until_health("berlin", "HEALTHY")
    for node in _NODES:
        machines[node].wait_until(f"[ $(multipath -ll {wwid} | grep -c 'active ready') = 2 ]")


def run_on_paths(host: LinuxHost, wwid: str, command: str) -> list[str]:
    """Run a command on each path as soon as it responds. multipathd may fail a path just when its array returns."""
    listed = host.run("multipathd show paths raw format '%d %w'").stdout
    outputs = []
    for name in re.findall(rf"^(\w+) {wwid}$", listed, re.MULTILINE):
        host.wait_until(f"sg_raw /dev/{name} 0 0 0 0 0 0")  # sg_turs 1.48 sends no command
        outputs.append(host.run(f"{command} /dev/{name}").stdout)
    return sorted(outputs)


def report_pauses(writers: list[Writer], label: str, begin: list[int], end: list[int]) -> None:
    pauses = [writer.measure_pause(first, last) for writer, first, last in zip(writers, begin, end, strict=True)]
    print(f"| {label} | {' | '.join(f'{pause:.2f} s' for pause in pauses)} |", flush=True)
    assert max(pauses) < MAX_PAUSE_SECONDS, label


def test_every_procedure_keeps_hosts_writing(machines: GuideHosts) -> None:
    """the procedures of "Running two sites" under I/O: no error, no lost record, the reservation unchanged"""
    node1, node2, *_ = machines.boot(*_NODES, "berlin", "paris", "witness")
    machines.set_up_sites()
    for command in list_commands("Set up two sites")[2:]:
        machines.enter(command)
    wwid = machines.values["WWID"]
    for key, node in enumerate((node1, node2), 1):
        machines.set_up_host("berlin", node.name)
        run_on_paths(node, wwid, f"sg_persist -n --out --register --param-sark={key} --param-aptpl")

    # Write Exclusive, Registrants Only, as fence_scsi uses it.
    node1.run("sg_persist -n --out --reserve --param-rk=1 --prout-type=5 /dev/sda")
    reservations = run_on_paths(node1, wwid, "sg_persist -n -s")
    assert ["Write Exclusive, registrants only" in each for each in reservations] == [True, True]
    writers = [Writer(node, "/dev/pairvol/db") for node in (node1, node2)]
    until_whole(machines, wwid)

    print("\n| longest pause | node1 | node2 |")
    for heading, commands in list_procedures().items():
        before = [writer.wait_for_record() for writer in writers]
        prepare(machines, heading)
        begin = [writer.wait_for_record() for writer in writers]
        for command in commands:
            if command.text == "pairvol config check":
                until_whole(machines, wwid)  # the upgrade of each site requires it
            machines.enter(command)
            if command.text.startswith("pairvol volume add logs"):
                machines.values["LOGS_WWID"] = machines.values["WWID"]
        until_whole(machines, wwid)
        report_pauses(writers, heading, begin, [writer.wait_for_record() for writer in writers])
        if heading.startswith(("Replace a", "Replace the witness")):
            report_pauses(writers, "  (the failure before it)", before, begin)
        assert run_on_paths(node1, wwid, "sg_persist -n -s") == reservations, heading

    assert int(machines.run("node1", "blockdev --getsize64 /dev/pairvol/db")) == 200 << 30
    assert int(machines.run("node1", "ls -d /sys/block/sd* | wc -l")) == 2, "only the paths of db are left"
    for writer in writers:
        writer.check()
    machines.check_logs("berlin", "paris")
