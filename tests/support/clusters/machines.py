"""Linux hosts with the names and addresses of the manual, on which a test types the manual's commands unchanged.

Each node runs its own array, as in "Two machines" of ``target/docs/pacemaker.md``.
"""

import re
import subprocess
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from pairvol.testing import LinuxHost, LinuxNetwork
from target.testing.linux.fetch import CLUSTER_PACKAGES
from target.testing.linux.host import SYSTEM_PATH
from tests.support.clusters.service import RECOVERY_SECONDS, Service, poll, read_journal, write_file
from tests.support.page_commands import PLACEHOLDERS, Command, list_commands
from tests.support.pages import find_section

SERVER_PACKAGES = ("lvm2", "mdadm", "fdisk", "xfsprogs")
_WITNESS_ADDRESS = "192.0.2.9"
_ADDRESS_UNIT = """
[Unit]
Before=network-online.target corosync.service
[Service]
Type=oneshot
ExecStart=ip address replace {}/24 dev vec0
[Install]
WantedBy=multi-user.target
"""
_DISKS_UNIT = """
[Unit]
DefaultDependencies=no
Before=systemd-udev-trigger.service sysinit.target
[Service]
Type=oneshot
ExecStart=modprobe loop
{}
[Install]
WantedBy=sysinit.target
"""
_OTHER_SITE = {"berlin": "paris", "paris": "berlin", "node1": "node2", "node2": "node1"}


def run_as_typed(host: LinuxHost, text: str, *, check: bool = True) -> subprocess.CompletedProcess[str]:
    """Run a line as in root's interactive shell: with the installed pairvol, both streams merged, and without -e."""
    script = f"set +e; exec 2>&1\n{text}"
    return host.run(script, env={"PATH": SYSTEM_PATH}, check=check, timeout=RECOVERY_SECONDS)


def shut_down(node: LinuxHost) -> None:
    """Power the machine off through systemd."""
    node.run("systemd-run --quiet --on-active=1 --timer-property=AccuracySec=1ms systemctl poweroff")
    poll(lambda: not node.is_running, f"the shutdown of {node.name}")


@contextmanager
def corosync_cut(node: LinuxHost) -> Iterator[None]:
    """Drop the heartbeats that ``node`` sends. The link and iSCSI use TCP, and so continue between the machines."""
    node.run("ip rule add to 192.0.2.0/24 ipproto udp blackhole")
    yield
    node.run("ip rule delete to 192.0.2.0/24 ipproto udp blackhole")


def assert_clean_shutdowns(node: LinuxHost, since: float) -> None:
    assert not re.findall(r"systemd\[1\].*(?:timed out|ordering cycle).*", read_journal(node, since))


class SiteOnNode:
    """The ``site`` of a node that runs its own array."""

    def __init__(self, node: LinuxHost) -> None:
        self._node = node

    def pairvol(self, *arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        return self._node.run(["/usr/local/bin/pairvol", *arguments], check=check, timeout=RECOVERY_SECONDS)

    def stop(self) -> None:
        self._node.run("systemctl stop pairvol", timeout=RECOVERY_SECONDS)

    def restart(self) -> None:
        self._node.run("systemctl restart pairvol")


class Machines:
    """The ``nodes`` of ``network``, before the first step of the manual. They share ``directory``.

    ``edit`` adapts each command and file of the manual before its use.
    """

    def __init__(
        self,
        network: LinuxNetwork,
        directory: Path,
        packages: Sequence[str] = CLUSTER_PACKAGES,
        *,
        nodes: int = 2,
        memory: str = "1GiB",
        has_witness: bool = True,
        edit: Callable[[str], str] = str,
    ) -> None:
        self.directory = directory
        self._packages = packages
        self._edit = edit
        self.nodes = [
            network.add_host(f"node{number}", packages=packages, memory=memory, shared=directory)
            for number in range(1, nodes + 1)
        ]
        self.witness = network.add_host("witness", memory="256MiB") if has_witness else None
        self.service = Service(self.nodes[:2], directory)
        self.for_each(self._install)

    def _install(self, node: LinuxHost) -> None:
        """Do the work of a machine's installer. Debian enables the services of packages, which a host does not."""
        node.site = SiteOnNode(node)
        _set_address(node, f"192.0.2.{101 + self.nodes.index(node)}")
        node.run(f"echo InitiatorName=iqn.1993-08.org.debian:{node.name} >/etc/iscsi/initiatorname.iscsi")
        if "pacemaker" in self._packages:
            node.run("SYSTEMCTL_SKIP_SYSV=1 systemctl enable --quiet --no-reload corosync pacemaker")
        self.service.install(node)

    def for_each[T](self, action: Callable[[LinuxHost], T], nodes: Sequence[LinuxHost] = ()) -> list[T]:
        """Call ``action`` for ``nodes`` at once, by default for all."""
        with ThreadPoolExecutor() as pool:
            return list(pool.map(action, nodes or self.nodes))

    def set_up(self) -> None:
        """Follow ``pacemaker.md`` to its running service."""
        self.set_up_sites()
        self.follow("Set up the storage")
        self.set_up_cluster()

    def set_up_sites(self) -> None:
        init, join = list_commands("Two machines")
        option = "" if self.witness is None else f"--witness {_start_witness(self.witness)}"
        output = self.run(init._replace(text=init.text.replace("--witness WITNESS_TOKEN", option)))
        self.run(join._replace(text=join.text.replace("JOIN_TOKEN", PLACEHOLDERS["JOIN_TOKEN"].findall(output)[0])))

    def set_up_cluster(self) -> None:
        self.write_files("Set up the cluster")
        self.follow("Set up the cluster")

    def write_files(self, heading: str) -> None:
        """Write the files that a section shows to all nodes."""
        for block in find_section(heading).blocks:
            if path := re.match(r"# (/\S+)\n", block.text):
                for node in self.nodes:
                    write_file(node, path[1], self._edit(block.text))

    def follow(self, heading: str, as_node1: LinuxHost | None = None) -> None:
        """Run the commands of a section, in which ``as_node1`` and its site play the parts of node1 and berlin."""
        is_exchanged = as_node1 is self.nodes[1]

        def rename(text: str) -> str:
            return re.sub("|".join(_OTHER_SITE), lambda name: _OTHER_SITE[name[0]], text) if is_exchanged else text

        for command in list_commands(heading):
            self.run(Command(rename(command.machine), rename(command.text), tuple(map(rename, command.shown))))

    def run(self, command: Command) -> str:
        """Run a command on the machines of its prompt, compare its output with the manual, and return that."""
        name = {"berlin": "node1", "paris": "node2"}.get(command.machine, command.machine)
        nodes = self.service.nodes if name == "nodes" else [next(each for each in self.nodes if each.name == name)]
        text = self._edit(command.text)
        is_verdict = text == "pairvol health" and "HEALTHY" not in "".join(command.shown)

        output = "".join(self.for_each(lambda node: run_as_typed(node, text, check=not is_verdict).stdout, nodes))
        command.check(0, output)
        return output

    def power_on(self) -> None:
        for node in self.nodes:
            node.power_on()


def _start_witness(host: LinuxHost) -> str:
    """Return the witness's token."""
    _set_address(host, _WITNESS_ADDRESS)
    serve = list_commands("Start the witness and the sites")[0]
    output = run_as_typed(host, serve.text.removeprefix("sudo ")).stdout
    serve.check(0, output)
    return re.findall(r"--witness (\w+)", output)[0]


def _set_address(host: LinuxHost, address: str) -> None:
    write_file(host, "/etc/systemd/system/address.service", _ADDRESS_UNIT.format(address))
    host.run("systemctl enable --quiet --no-reload address; systemctl start address")


def add_disks(node: LinuxHost, count: int, size: str) -> None:
    """Give a node the disks ``/dev/loop0`` and so on, which udev finds early in each boot."""
    files = [f"/run/pairvol-files/disk/loop{number}.img" for number in range(count)]
    attach = "".join(f"ExecStart=losetup --partscan /dev/loop{number} {file}\n" for number, file in enumerate(files))
    write_file(node, "/etc/systemd/system/disks.service", _DISKS_UNIT.format(attach))
    node.run(["truncate", f"--size={size}", *files])
    node.run("systemctl enable --quiet --now disks")
