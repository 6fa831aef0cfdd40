"""Part 2 of the tutorial, as printed, on three fresh machines, while QEMU's initiator writes numbered records.

To see each command, run ``sudo scripts/verify systemd -s -k tutorial``.
"""

import asyncio
import itertools
import re
import subprocess
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from target.testing.harness.waiting import wait_until
from tests.support.loop_device import AttachLoop
from tests.support.pages import find_section, masked
from tests.system.systemd.machine import SOURCE, USER, Machine, fresh_machine

pytestmark = pytest.mark.suite("systemd")

TUTORIAL = find_section("Try two sites on real machines")
ADDRESSES = dict(re.findall(r"^\| `(\w+)` \| ([\d.]+) \|", TUTORIAL.text, re.MULTILINE))
INSTALLATION = "Install on each machine"
MAX_SETUP_COMMANDS = 9
RECOVERY_SECONDS = 90
RECORD_BYTES = 4096


@contextmanager
def network_namespace() -> Iterator[int]:
    """Yield the ID of a process that holds a new network namespace."""
    command = ["unshare", "--net", "sh", "-ec", "ip link set lo up; echo; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None and holder.stdout.readline()
        yield holder.pid


def configure_network(pid: int, *commands: str) -> None:
    subprocess.run(
        ["nsenter", "-t", str(pid), "--net", "ip", "-batch", "-"], input="\n".join(commands).encode(), check=True
    )


@dataclass
class Reader:
    """A person who types the commands of the page, and copies each token from the command that prints it."""

    machines: dict[str, Machine]
    host_network_pid: int
    typed: list[str] = field(default_factory=list)
    mismatches: list[str] = field(default_factory=list)
    output: str = ""

    async def follow(self, heading: str) -> None:
        section = find_section(heading).text
        steps = re.findall(r"^ *(\w+)\$ (.+)\n((?:(?! *(?:\w+\$ |```)).*\n)*)", section, re.MULTILINE)
        assert steps, heading
        if heading == INSTALLATION:
            await asyncio.gather(*(asyncio.to_thread(self._type, *step) for step in steps))
        else:
            for step in steps:
                await asyncio.to_thread(self._type, *step)

    def _type(self, name: str, command: str, shown: str) -> None:
        self.typed.append(command)
        script = re.sub(r"\b[A-Z]+_TOKEN\b", lambda _: self.output.split()[-1], command)
        if command.startswith("pairvol serve"):  # the reader presses Ctrl-C
            script = f"timeout --foreground --preserve-status --signal=INT 10 {script}"
        started = time.monotonic()
        is_online = "scripts/install" in command
        result = self.machines[name].attempt(f"cd {SOURCE}; {script}", user=USER, is_online=is_online)
        self.output = result.stdout
        print(f"{name}$ {command}    # {time.monotonic() - started:.0f} s\n{result.stdout}{result.stderr}", end="")
        assert result.returncode == ("AT RISK" in shown)
        lines = map(masked, result.stdout.splitlines())
        for expected in filter(None, (masked(line.rstrip("…")) for line in shown.splitlines())):
            pattern = ".*".join(map(re.escape, expected.split("…")))
            if not any(re.match(pattern, line) for line in lines):
                self.mismatches.append(f"{command} did not print: {expected}")


class Host:
    """An initiator with the paths and the account that ``host add`` has printed. Like multipath, it tries each path."""

    def __init__(self, network_pid: int, printed: str) -> None:
        self._enter = "nsenter", "-t", str(network_pid), "--net"
        name, user, secret = (
            re.findall(f"{label} (\\S+)", printed)[0] for label in ("^host", "CHAP user:", "CHAP secret:")
        )
        self.paths = [
            f"driver=iscsi,transport=tcp,portal={portal},target={target},initiator-name={name},user={user}"
            for target, portal in re.findall(r"-T (\S+) -p ([\d.:]+),\d+", printed)
        ]
        self._secret = secret
        self.acknowledged: list[int] = []

    async def run(self, path: str, commands: list[str], timeout_seconds: int, lun: int = 0) -> bool:
        process = await asyncio.create_subprocess_exec(
            *(*self._enter, "timeout", "--signal=KILL", str(timeout_seconds), "qemu-io"),
            *("--object", f"secret,id=chap,data={self._secret}"),
            *("--image-opts", f"{path},lun={lun},password-secret=chap"),
            *(f"--cmd={command}" for command in commands),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        try:
            return await process.wait() == 0
        finally:
            await process.wait()

    async def write_forever(self) -> None:
        for number, path in enumerate(itertools.cycle(self.paths)):
            if await self.run(path, [f"write -f {_record(number)}"], 3):
                self.acknowledged.append(number)

    async def wait_for_records(self, count: int) -> None:
        goal = len(self.acknowledged) + count
        await wait_until(lambda: len(self.acknowledged) >= goal, within=RECOVERY_SECONDS, what=f"{count} more writes")

    async def has_records(self, path: str) -> bool:
        return await self.run(path, [f"read {_record(number)}" for number in self.acknowledged], RECOVERY_SECONDS)


def _record(number: int) -> str:
    return f"-P {number % 255 + 1} {number * RECORD_BYTES} {RECORD_BYTES}"


@pytest.fixture
async def reader(root: Path, tmp_path: Path, require_tool: Callable[[str], str]) -> AsyncIterator[Reader]:
    for tool in ("ip", "qemu-io"):
        require_tool(tool)
    with ExitStack() as networks:
        bridge = networks.enter_context(network_namespace())
        configure_network(bridge, "link add lan up type bridge", "address add 192.0.2.100/24 dev lan")
        async with AsyncExitStack() as stack:
            machines = {}
            for name, address in ADDRESSES.items():
                pid = networks.enter_context(network_namespace())
                configure_network(bridge, f"link add {name} up master lan type veth peer name eth0 netns {pid}")
                configure_network(pid, f"address add {address}/24 dev eth0", "link set eth0 up")
                machines[name] = await stack.enter_async_context(fresh_machine(root, name, tmp_path / name, pid))
            yield Reader(machines, bridge)


async def reboot_all(reader: Reader) -> None:
    await asyncio.gather(*(machine.shut_down() for machine in reader.machines.values()))
    await asyncio.gather(*(machine.boot() for machine in reader.machines.values()))


async def wait_until_healthy(machine: Machine) -> None:
    health = "until pairvol health >/dev/null 2>&1; do sleep 1; done"
    await asyncio.to_thread(machine.run, f"timeout {RECOVERY_SECONDS} sh -c '{health}' || pairvol health")


async def test_tutorial_survives_a_failover_and_a_reboot(reader: Reader, attach_loop: AttachLoop) -> None:
    berlin = reader.machines["berlin"]
    paris = reader.machines["paris"]
    for heading in (INSTALLATION, "Serve a first disk", "Start the witness and the sites", "Connect the first host"):
        await reader.follow(heading)
    assert len(reader.typed) <= MAX_SETUP_COMMANDS
    host = Host(reader.host_network_pid, reader.output)
    assert len(host.paths) == 2
    writing = asyncio.create_task(host.write_forever())
    try:
        await host.wait_for_records(20)
        configure_network(reader.host_network_pid, "link set berlin down")  # no FIN or RST reports the loss
        await berlin.kill()
        await host.wait_for_records(5)
        await reader.follow("Switch a site off")
        configure_network(reader.host_network_pid, "link set berlin up")
        await berlin.boot()
        await reader.follow("Switch the site on again")
        await host.wait_for_records(20)
        await reboot_all(reader)
        await wait_until_healthy(paris)
        await host.wait_for_records(20)
    finally:
        writing.cancel()
        await asyncio.gather(writing, return_exceptions=True)
    assert [await host.has_records(path) for path in host.paths] == [True, True]
    print(f"{len(host.acknowledged)} acknowledged records are at both sites")
    await check_late_disks(reader, host, attach_loop())
    host.acknowledged.append(host.acknowledged[-1] + 1000)
    assert not await host.has_records(host.paths[0]), "a missing record goes unnoticed"
    assert not reader.mismatches
    assert all("Traceback" not in machine.run("journalctl") for machine in reader.machines.values())


async def check_late_disks(reader: Reader, host: Host, device: Path) -> None:
    """Put a volume on a device and on a mount, as the installation page shows. Both appear late after a reboot."""
    berlin = reader.machines["berlin"]
    paris = reader.machines["paris"]

    def attach_disks() -> None:
        berlin.run(f"mkdir /dev/vg0; mknod -m 600 /dev/vg0/late b 7 {device.name.removeprefix('loop')}")
        berlin.run_udev_rules("vg0/late")
        paris.run("mkdir -p /disk; mount --bind /disk /srv")

    attach_disks()
    berlin.run("sudo pairvol volume add late 8M --file /dev/vg0/late --local", user=USER)
    paris.run("sudo pairvol volume add late 8M --file /srv/late.img --active-active", user=USER)
    paris.run("pairvol host add iqn.1993-08.org.debian:node1 --volume late")
    assert await host.run(host.paths[0], [f"write -f {_record(7)}"], RECOVERY_SECONDS, lun=1)
    await reboot_all(reader)
    assert "offline" in paris.attempt("pairvol health").stdout
    attach_disks()
    await wait_until_healthy(paris)
    for path in host.paths:
        assert await host.run(path, [f"read {_record(7)}"], RECOVERY_SECONDS, lun=1) and await host.has_records(path)
