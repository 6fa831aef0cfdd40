"""The cluster of ``target/docs/pacemaker.md``: two guests with systemd, set up with the commands of that page."""

import asyncio
import re
import shlex
import sys
import time
import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager
from pathlib import Path

from target.testing.harness.waiting import wait_until
from tests.support.page_commands import Command, list_commands
from tests.support.pages import find_section
from tests.system.clusters.cluster import GUEST_SCRIPTS
from tests.system.clusters.records import Acknowledged, Disruption, active, measure, parse, parse_starts
from tests.system.clusters.sites import SITE_NAMES, SITES, ClusterSites
from tests.system.linux.debian_testing import debian_testing
from tests.system.linux.guest import Guest
from tests.system.linux.guest_files import GuestFiles, guest_files, run_tool

RECOVERY_SECONDS = 300.0
LONG_FAULT_SECONDS = 40
"""Longer than a held command (20 s) and the agent's timeout for a renewal (15 s) together."""
CLOSED_PATH_SECONDS = 5
"""The time for which Linux waits for a session that has closed."""
POLL_SECONDS = 3.0
"""Interval between the polls that run a command in a guest."""
_NODE_PACKAGES = (
    # Those that the page names
    *("open-iscsi", "multipath-tools", "pacemaker", "pacemaker-cli-utils", "resource-agents", "psmisc", "crmsh"),
    # The base system, and the tools of the tests
    *("systemd", "dbus", "udev", "kmod", "iproute2", "procps", "e2fsprogs", "sg3-utils", "libxml2-utils"),
)
SERVER_PACKAGES = ("lvm2", "mdadm", "fdisk", "xfsprogs")
_SETUP_LINE = re.compile(r"(pairvol .* --script)( +\|.*)")

type Report = Callable[[str, object], None]
"""pytest's ``record_property``, whose names and values are printed at the end of the run."""


def node_files(name: str = "pacemaker-node", *further_packages: str) -> AbstractContextManager[GuestFiles]:
    """Return a context with the files of a ``Node``, which are downloaded if needed."""
    return guest_files((*_NODE_PACKAGES, *further_packages), name)


def newest_node_files(*, in_qemu: bool = False) -> AbstractContextManager[GuestFiles]:
    """Like :func:`node_files`, but with Debian testing, which has Pacemaker 3."""
    return debian_testing((*_NODE_PACKAGES, *SERVER_PACKAGES, "postgresql"), "pacemaker-3-node", in_qemu=in_qemu)


class EmptySites(ClusterSites):
    """Two sites with a witness, and at first without volumes."""

    is_on_nodes = False

    async def _begin(self) -> None:
        await self._set_up_sites_with_witness()

    async def until_whole(self) -> None:
        async def is_healthy() -> bool:
            for site in SITES:
                if (await self.run(site, "health")).status != 0:
                    return False
            return True

        await wait_until(is_healthy, within=RECOVERY_SECONDS, interval=POLL_SECONDS, what="HEALTHY at both sites")


class SitesWithoutWitness(EmptySites):
    async def _begin(self) -> None:
        await self._set_up_sites()

    async def _repair_third_site(self) -> None:
        pass


class Node:
    """A cluster node at ``site``. Its files survive a power cut, so it rejoins by booting."""

    guest: Guest

    def __init__(self, site: int, files: GuestFiles, sites: ClusterSites) -> None:
        self.site = site
        self.name = f"node{site + 1}"
        self.address = f"192.0.2.{101 + site}"
        self._files = files
        self._sites = sites
        self.disks = [sites.directory / f"{self.name}.img"]
        self._shares: list[Path] = []

    async def install(self) -> None:
        """Boot from an empty disk, and install the software that the page requires."""
        run_tool("mkfs.ext4", "-q", "-E", "assume_storage_prezeroed=1", str(self.disks[0]), "16G")
        await self.boot()
        variables = {"NUMBER": self.site + 1, "PYTHON": f"python3.{sys.version_info.minor}"}
        await self.guest.run(f"{GUEST_SCRIPTS}/install_node.sh", variables)

    async def boot(self) -> None:
        directory = self._sites.directory / f"{self.name}-{len(self._shares) + 1}"
        directory.mkdir()
        self.guest = await Guest.boot(self.site + 1, self._files, self._sites.network, directory, self.disks)
        self._shares.append(directory / self.guest.name)

    async def shut_down(self) -> float:
        """Power the machine off through systemd, and return the seconds that this took. No unit may time out."""
        began = time.monotonic()
        await self.run("systemd-run --quiet --on-active=1 --timer-property=AccuracySec=1ms systemctl poweroff")
        await wait_until(
            lambda: not self.guest.running, within=RECOVERY_SECONDS, interval=1, what=f"the shutdown of {self.name}"
        )
        assert not re.search(r"systemd\[1\].*(timed out|ordering cycle)", self.journal)
        return time.monotonic() - began

    async def kill(self) -> None:
        if self._shares:
            await self.guest.kill()

    async def run(self, commands: str) -> str:
        """Run shell commands that must succeed, and return their output. Raises StepFailed."""
        script = self.share / f"{uuid.uuid4()}.sh"
        script.write_text(commands)
        return await self.guest.run(f"{GUEST_SCRIPTS}/command.sh", {"NAME": script.name}, RECOVERY_SECONDS)

    async def until(self, condition: str) -> None:
        """Wait until a shell command succeeds. Raises StepFailed."""
        await self.run(f"until {condition}; do sleep {POLL_SECONDS}; done")

    async def write_file(self, path: str, text: str) -> None:
        await self.run(f"mkdir -p {Path(path).parent}; printf %s {shlex.quote(text)} >{path}")

    @property
    def share(self) -> Path:
        """The directory that the guest has at /share in its current boot."""
        return self._shares[-1]

    @property
    def journal(self) -> str:
        """The system log of the current boot."""
        return (self.share / "journal.log").read_text(errors="replace")

    def acknowledged(self) -> list[Acknowledged]:
        """Return the records whose fsync has succeeded on this node, in all its boots."""
        return parse(self.service_log, self.site)

    @property
    def service_log(self) -> str:
        """The log of the service in all boots."""
        logs = [share / "acknowledged" for share in self._shares]
        return "\n".join(log.read_text() for log in logs if log.exists())


class QuorumCluster:
    """The sites and the nodes. ``device`` is the map of the data volume."""

    device = "/dev/pairvol/data"

    def __init__(self, sites: EmptySites, nodes: list[Node]) -> None:
        self.sites = sites
        self.nodes = nodes

    async def install(self, node: Node) -> None:
        await node.install()

    async def set_up_storage(self) -> None:
        for command in list_commands("Set up the storage"):
            await self.run(command)

    async def write_files(self) -> None:
        """Write the files that the manual shows to both nodes."""
        for block in (*find_section("Set up the cluster").blocks, *find_section("Add a second service").blocks):
            if path := re.match(r"# (/\S+)\n", block.text):
                await asyncio.gather(*(node.write_file(path[1], self._fill_in(block.text)) for node in self.nodes))

    async def set_up_cluster(self) -> None:
        await self.write_files()
        for command in list_commands("Set up the cluster"):
            await self.run(command)
        await asyncio.gather(*(node.run("sync") for node in self.nodes))

    async def repair(self) -> None:
        """Restore the network, the witness and the arrays, and boot the nodes that are off."""
        await self.sites.repair()
        for node in self.nodes:
            if not node.guest.running:
                await node.boot()

    async def follow(self, heading: str, *, as_node1: Node) -> None:
        """Run a section of the page, in which ``as_node1`` and its site play the parts of node1 and berlin."""
        for command in list_commands(heading):
            await self.run(command if as_node1.site == 0 else _exchange_sites(command))

    async def run(self, command: Command) -> str:
        """Run a command of the page, check its output against the page, and return it."""
        text = self._fill_in(command.text)
        if command.machine in SITE_NAMES:
            output = await self._run_at_array(SITE_NAMES.index(command.machine), text)
        else:
            nodes = [node for node in self.nodes if command.machine in (node.name, "nodes")]
            output = "".join(await asyncio.gather(*(self._run_at_node(node, text) for node in nodes)))
        command.check(0, output)
        return output

    async def _run_at_node(self, node: Node, text: str) -> str:
        """Run a command line. If the node has no array, its setup script comes from that of its site, as with ssh."""
        text = text.replace("; echo $?", " || echo $?")  # a node's shell exits after a failure
        line = _SETUP_LINE.fullmatch(text)
        if line is None or self.sites.is_on_nodes:
            return await node.run(text)

        expanded = await node.run(f"echo {line[1]}")
        (node.share / "setup.sh").write_text(await self._run_at_array(node.site, expanded))
        return await node.run(f"cat /share/setup.sh {line[2]}")

    async def _run_at_array(self, site: int, text: str) -> str:
        match shlex.split(text):
            case ["systemctl", "stop", "pairvol"]:
                await self.sites.stop_array(site)
            case ["systemctl", "start", "pairvol"]:
                await self.sites.start_array(site)
            case ["pairvol", "health"]:  # its exit status is the verdict, which the page also shows
                return (await self.sites.run(site, "health")).output
            case words:
                return await self.sites.cli(site, *words[1:])
        return ""

    def _fill_in(self, text: str) -> str:
        """Return a file or a command of the page, as this kind of cluster needs it."""
        return text

    def acknowledged(self) -> list[Acknowledged]:
        return [record for node in self.nodes for record in node.acknowledged()]

    def measure_since(self, begin: float) -> Disruption:
        """Return the service's outages and restarts since ``begin``, in seconds since the Unix epoch."""
        end = time.time()
        starts = [start for node in self.nodes for start in parse_starts(node.service_log)]
        return measure(self.acknowledged(), starts, begin, end)

    async def until_writing(self, node: Node, *, seconds: float = 0) -> None:
        """Wait until ``node`` has written several records that are at least ``seconds`` later than this call."""
        since = time.time() + seconds

        def has_written() -> bool:
            return sum(record.time > since for record in node.acknowledged()) > 10

        what = f"records from {node.name}"
        await wait_until(has_written, within=RECOVERY_SECONDS, interval=1, what=what)

    async def until_whole(self) -> tuple[Node, Node]:
        """Wait until one node writes, the other stands by without failures, and the sites are healthy. Return both."""

        async def is_whole() -> bool:
            status = await self.nodes[0].run("crm_mon -1 --inactive --exclude=fencing || true")
            is_calm = not re.search("Failed|FAILED|Stopp|Starting|DC: NONE", status)
            return is_calm and "Online: [ node1 node2 ]" in status and bool(active(self.acknowledged(), time.time()))

        await wait_until(is_whole, within=RECOVERY_SECONDS, interval=POLL_SECONDS, what="both nodes online")
        await self.nodes[0].run("crm_resource --wait")
        await wait_until(is_whole, within=RECOVERY_SECONDS, interval=POLL_SECONDS, what="a calm cluster")
        (site,) = active(self.acknowledged(), time.time())
        await self.sites.until_whole()
        return self.nodes[site], self.nodes[1 - site]


def _exchange_sites(command: Command) -> Command:
    others = {"berlin": "paris", "paris": "berlin", "node1": "node2", "node2": "node1"}

    def exchange(text: str) -> str:
        return re.sub("|".join(others), lambda name: others[name[0]], text)

    return Command(exchange(command.machine), exchange(command.text), tuple(map(exchange, command.shown)))


@asynccontextmanager
async def nodes_with_storage(
    directory: Path,
    kind: type[EmptySites],
    system: AbstractContextManager[GuestFiles],
    cluster_kind: type[QuorumCluster] = QuorumCluster,
) -> AsyncIterator[QuorumCluster]:
    """Yield a cluster whose nodes have their disks, but do not run Pacemaker yet."""
    async with AsyncExitStack() as stack:
        files = stack.enter_context(system)
        sites = await kind.start(directory)
        stack.push_async_callback(sites.stop)
        cluster = cluster_kind(sites, [Node(site, files, sites) for site in SITES])
        async with asyncio.TaskGroup() as installations:
            for node in cluster.nodes:
                stack.push_async_callback(node.kill)
                installations.create_task(node.install())
        await cluster.set_up_storage()
        yield cluster
