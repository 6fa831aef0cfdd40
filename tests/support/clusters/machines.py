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
from tests.support.clusters.service import RECOVERY_SECONDS, Service, poll, read_journal
from tests.support.guide_hosts import GuideHosts, write_file
from tests.support.page_commands import Command, list_commands
from tests.support.pages import find_section

SERVER_PACKAGES = ("lvm2", "mdadm", "fdisk", "xfsprogs")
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
_ENABLE_CLUSTER = "SYSTEMCTL_SKIP_SYSV=1 systemctl enable --quiet --no-reload corosync pacemaker"
_NODE_OF_SITE = {"berlin": "node1", "paris": "node2"}
_OTHER_SITE = {"berlin": "paris", "paris": "berlin", "node1": "node2", "node2": "node1"}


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


class Machines(GuideHosts):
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
        super().__init__(network.add_host)
        self.directory = directory
        self._edit = edit
        names = [f"node{number}" for number in range(1, nodes + 1)]
        hosts = self.boot(*names, *["witness"] * has_witness, packages=packages, memory=memory, shared=directory)
        self.nodes = hosts[:nodes]
        self.service = Service(self.nodes[:2], directory)

        for node in self.nodes:
            node.site = SiteOnNode(node)
        self.for_each(self.service.install)
        if "pacemaker" in packages:  # Debian enables the services of packages, which a host does not
            self.for_each(lambda node: node.run(_ENABLE_CLUSTER))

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
        if "WITNESS_TOKEN" not in self.values:
            init = init._replace(text=init.text.replace("--witness WITNESS_TOKEN", ""))
        self.enter(init)
        self.enter(join)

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
            self.enter(Command(rename(command.machine), rename(command.text), tuple(map(rename, command.shown))))

    def enter(self, command: Command, status: int = 0) -> str:
        """Run a command on the nodes of its prompt, in which each site stands for its node."""
        name = _NODE_OF_SITE.get(command.machine, command.machine)
        text = self._edit(command.text)
        if text == "pairvol health" and "HEALTHY" not in "".join(command.shown):
            text += " || true"

        enter = super().enter
        nodes = self.service.nodes if name == "nodes" else [self[name]]
        return "".join(self.for_each(lambda node: enter(Command(node.name, text, command.shown), status), nodes))

    def power_on(self) -> None:
        for node in self.nodes:
            node.power_on()


def add_disks(node: LinuxHost, count: int, size: str) -> None:
    """Give a node the disks ``/dev/loop0`` and so on, which udev finds early in each boot."""
    files = [f"/run/pairvol-files/disk/loop{number}.img" for number in range(count)]
    attach = "".join(f"ExecStart=losetup --partscan /dev/loop{number} {file}\n" for number, file in enumerate(files))
    write_file(node, "/etc/systemd/system/disks.service", _DISKS_UNIT.format(attach))
    node.run(["truncate", f"--size={size}", *files])
    node.run("systemctl enable --quiet --now disks")
