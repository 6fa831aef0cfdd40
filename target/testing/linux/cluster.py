"""The cluster of ``target/docs/pacemaker.md`` on Linux hosts, with two sites and a witness. [IO]

The nodes run the page's commands, and all timeouts keep their defaults. Only the order differs, to save time: the sites
start while the nodes boot, and Pacemaker elects its DC while the nodes attach their disks.
"""

import logging
import re
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import cycle
from pathlib import Path
from textwrap import dedent
from typing import Literal, Protocol

from storage_model.errors import PairvolError, UserError
from storage_model.shell import format_command
from target.api.commands.status import HEALTH, HealthRequest
from target.api.health_report import Level
from target.testing.linux.cluster_files import DATA_DEVICE, GROUP, format_corosync_conf, format_resources
from target.testing.linux.cluster_sites import ActiveActiveSites, QuorumSites
from target.testing.linux.commands import CommandLine, StrPath
from target.testing.linux.fetch import CLUSTER_PACKAGES
from target.testing.linux.fetch_kernel import USER_MODE, KernelName
from target.testing.linux.host import RUN_SECONDS, SYSTEM_PATH, LinuxHost
from target.testing.linux.network import DEFAULT_MEMORY, LinuxNetwork
from target.testing.sites import ActiveActivePair, ArrayPair

log = logging.getLogger("pairvol.faults")


_MAX_NODES = 16
_DATA_SIZE = "1G"
_SETUP_SECONDS = 300.0
"""The time limit of a long step of the setup. Several clusters may share one processor."""
# New nodes would wait for 20 s for a DC that cannot exist yet. The setting is deleted after their first election.
_SHORTEN_FIRST_ELECTION = """
    export CIB_file=/var/lib/pacemaker/cib/cib.xml
    cibadmin --empty >$CIB_file
    crm_attribute --name dc-deadtime --update 1s
    chown hacluster:haclient $CIB_file*
"""
_ARE_PATHS_UP = """
    sessions=$(cat /sys/class/iscsi_session/*/state | grep -cx LOGGED_IN || true)
    [ $sessions = $(iscsiadm -m node | wc -l) ] || { iscsiadm -m session -P 1; exit 1; }
    if dmsetup status --target multipath | grep -E ':[0-9]+ F '; then exit 1; fi"""
_HAS_NO_RESOURCE = '! for name in quorum challenge; do crm_resource --locate -r $name; done | grep -w "$HOSTNAME"'
_FAILED_ACTIONS = "Failed Resource Actions:"
# The cleanup must not make Pacemaker forget a failure before it has stopped the resources. Until the cleanup, an
# expired failure can make the scheduler plan actions that never run, so only the DC's state shows the end of the stop.
_CLEAN_UP = f"""
    crmadmin --quiet --status "$(crmadmin --quiet --dc_lookup)" | tee /dev/stderr | grep -qx S_IDLE
    crm_resource --cleanup
    crm_resource --wait --timeout 30s
    ! crm_mon -1 --inactive | tee /dev/stderr | grep -q '{_FAILED_ACTIONS}'"""
_POLL_SECONDS = 0.1


class ClusterFailed(PairvolError):
    """A step in the setup or the repair of a cluster has failed. The message names the step and its cause."""


class LinuxCluster:
    """The ``nodes`` of a Pacemaker cluster, at two ``sites``. Raises UserError or ClusterFailed.

    The nodes are hosts of ``network``, and the sites keep their files in ``directory``.

    - ``files``: the path at which the owner mounts ``/dev/pairvol/data``. Without it, that volume stays empty.
    - ``volumes``: the sizes of further volumes by name, or another size for ``data``.
    - ``nodes``: their number. Those with an odd number are at site ``a``, and the others at ``b``.
    - ``packages``, ``memory``, ``kernel`` and ``shared``: as for :meth:`LinuxNetwork.add_host`.
    - ``stop_after="corosync"``: for the test's own fencing. The volumes are active/active, there is no quorum disk, and
      Pacemaker waits for :meth:`start_pacemaker`.
    """

    def __init__(
        self,
        network: LinuxNetwork,
        directory: Path,
        *,
        files: str | None = None,
        volumes: Mapping[str, str] | None = None,
        nodes: int = 2,
        packages: Sequence[str] = (),
        memory: str = DEFAULT_MEMORY,
        kernel: KernelName = USER_MODE,
        shared: Sequence[StrPath] | StrPath = (),
        stop_after: Literal["corosync"] | None = None,
    ) -> None:
        _check_arguments(files, nodes, stop_after)
        names = [f"node{number}" for number in range(1, nodes + 1)]
        if any(host.name in names for host in network.hosts):
            fix = "build one cluster per test, or take a second one from module_linux_cluster"
            raise UserError(f"a cluster needs the host names {' and '.join(names)}, but one is taken", fix=fix)
        self.network = network
        """The network of the nodes, to which a test can add clients."""
        self._has_quorum_disk = stop_after is None
        self._has_pacemaker = False
        self._failed_repair: ClusterFailed | None = None
        self._are_online = f"crm_mon -1 | tee /dev/stderr | grep -qE 'Online: \\[( node[0-9]+){{{nodes}}} ]'"
        self._are_members = f"corosync-quorumtool -s | tee /dev/stderr | grep -qx 'Nodes: *{nodes}'"
        packages = (*CLUSTER_PACKAGES, *([packages] if isinstance(packages, str) else packages))
        sizes = {"data": _DATA_SIZE, **(volumes or {})}

        with ExitStack() as stack:
            add_host = partial(network.add_host, packages=packages, memory=memory, kernel=kernel, shared=shared)
            self._nodes = tuple(map(add_host, names))
            stack.callback(self._for_each_node, LinuxHost.power_off)
            services = self._submit(self._start_services)

            with _step("start the sites"):
                kind = QuorumSites if self._has_quorum_disk else ActiveActiveSites
                self.sites: ArrayPair | ActiveActivePair = stack.enter_context(closing(kind(directory, sizes)))
                """The two sites, with their link and their witness."""
            for node, site in zip(self._nodes, cycle((self.sites.a, self.sites.b))):
                node.site = site
            stack.callback(self._for_each_node, LinuxHost.power_off)  # also before the sites stop

            self._set_up(services, None if files is None else str(files))
            self._exit_stack = stack.pop_all()

    def close(self) -> None:
        """Power the nodes off, and stop the sites. May be called more than once."""
        self._exit_stack.close()

    @property
    def nodes(self) -> tuple[LinuxHost, ...]:
        """The hosts ``node1`` at site ``a``, ``node2`` at site ``b``, and so on. Each has its ``site``."""
        self._check_is_usable()
        return self._nodes

    @property
    def owner(self) -> LinuxHost:
        """The node that owns the quorum disk. Raises UserError if there is none.

        A node that is lost remains the owner until another one has won.
        """
        self._check_is_usable()
        if not isinstance(self.sites, ArrayPair):
            raise UserError("a cluster that stops after Corosync has no quorum disk, and no owner", fix="use its nodes")
        name = self.sites.owner
        for node in self._nodes:
            if node.initiator_name == name:
                return node
        raise UserError("no node owns the quorum disk", fix="after a fault, call repair(), which waits for one")

    @property
    def standby(self) -> LinuxHost:
        """The first node at the site without the :attr:`owner`. Raises UserError if there is no owner."""
        site = self.owner.site
        return next(node for node in self._nodes if node.site is not site)

    def run(
        self, command: CommandLine, *, input: str | bytes = b"", timeout: float = RUN_SECONDS
    ) -> list[subprocess.CompletedProcess[str]]:
        """Run a command on all nodes at once, as :meth:`LinuxHost.run` does, and return their results."""
        self._check_is_usable()
        return self._for_each_node(lambda node: node.run(command, input=input, timeout=timeout))

    def configure(self, statements: str, timeout: float = RUN_SECONDS) -> None:
        """Add or replace parts of Pacemaker's configuration, in the syntax of crmsh, and wait until they are applied.

        Raises ClusterFailed if crmsh rejects them, if a resource fails, or after ``timeout`` seconds.
        """
        self._check_is_usable()
        if not self._has_pacemaker:
            raise UserError("Pacemaker does not run in this cluster", fix="call start_pacemaker() first")
        node = next((node for node in self._nodes if node.is_running and not node.is_frozen), self._nodes[0])

        with _step("load Pacemaker's configuration"):
            node.run("cat >/run/update.crm; crm configure load update /run/update.crm", input=dedent(statements))
        _wait_for_resources(node, timeout)

    def start_pacemaker(self) -> None:
        """Start Pacemaker in a cluster that has stopped after Corosync, and wait until all nodes are online.

        Does nothing if it has been started before. Raises ClusterFailed.
        """
        self._check_is_usable()
        if not self._has_pacemaker:
            self._for_each_node(_start_pacemaker)
            self._wait_for_first_election()

    def repair(self, timeout: float = RUN_SECONDS) -> None:
        """End every fault of the nodes and the sites, clear Pacemaker's failures, and wait until the cluster is ready.

        The service is not moved back. Raises ClusterFailed if a step takes over ``timeout`` seconds. The nodes and the
        methods of the cluster then raise that cause at once, so that no later test waits for a broken cluster.
        """
        self._check_is_usable()
        try:
            self._repair(timeout)
        except ClusterFailed as error:
            self._failed_repair = error
            raise

    def _check_is_usable(self) -> None:
        if self._failed_repair is not None:
            raise ClusterFailed(f"the cluster is unusable since an earlier repair(): {self._failed_repair}")

    def _repair(self, timeout: float) -> None:
        with _step("repair the sites"):
            self.sites.witness.start()
            self.sites.link.delay(0)
            self.sites.link.restore()
            for site in self.sites.a, self.sites.b:
                site.thaw()
                site.heal()
                site.reconnect()
                if not site.is_running:
                    site.restart()

        for node in self._nodes:
            node.thaw()
        # If the heartbeat returned earlier, Pacemaker would find the group on both nodes, and restart it.
        with _step("wait until a former owner has stopped its resources"):
            if isinstance(self.sites, ArrayPair) and self.sites.owner is not None:
                for node in self._nodes:
                    if node is not self.owner and node.is_running:
                        node.wait_until(_HAS_NO_RESOURCE, timeout)
        with _step("boot the nodes"):
            for node in self._nodes:
                node.restore()
                node.power_on()

        with _step("wait for the nodes' paths and membership"):
            self._for_each_node(lambda node: node.wait_until(f"{_ARE_PATHS_UP}; {self._are_members}", timeout))
        if self._has_pacemaker:
            with _step("wait for Pacemaker"):
                self._for_each_node(lambda node: node.wait_until(self._are_online, timeout))
            with _step("clear Pacemaker's failures"):
                self._nodes[0].wait_until(_CLEAN_UP, timeout)
        self._wait_for_sites(timeout)

    def _wait_for_sites(self, timeout: float) -> None:
        """Wait until the storage is ready for the loss of either site or node."""
        with _step("wait until the sites are HEALTHY"):
            self.sites.wait_until_protected(timeout)
            deadline = time.monotonic() + timeout
            for site in self.sites.a, self.sites.b:
                while (health := site.submit(HEALTH, HealthRequest()).result()).level is not Level.HEALTHY:
                    if time.monotonic() > deadline:
                        raise TimeoutError(f"after {timeout:g} s, site {site.name} reports {health.format_headline()}")
                    time.sleep(_POLL_SECONDS)

    def _start_services(self, node: LinuxHost) -> None:
        addresses = {each.name: each.address for each in self._nodes}
        corosync_conf = format_corosync_conf(addresses, has_quorum_disk=self._has_quorum_disk)
        with _step(f"boot {node.name}"):
            node.run("cat >/etc/corosync/corosync.conf", input=corosync_conf)
        with _step(f"start Corosync and open-iscsi on {node.name}"):
            _enable_units(node, "corosync", "iscsid", "open-iscsi")

    def _set_up(self, services: Mapping[LinuxHost, Future[None]], files: str | None) -> None:
        """Attach each node's disks as soon as its ``services`` have started, and then start the resources."""
        with _step("add the hosts"):
            scripts = {node: _add_host(node) for node in self._nodes}

        def set_up_node(node: LinuxHost) -> None:
            services[node].result()
            with _step(f"run the setup script on {node.name}"):
                node.run(["sh"], input=scripts[node], env={"PATH": SYSTEM_PATH}, timeout=_SETUP_SECONDS)
            if files is not None and node is self._nodes[0]:
                with _step("create the file system"):
                    node.run(["mkfs.ext4", "-q", DATA_DEVICE])

        def join(node: LinuxHost) -> None:
            for each in services.values():
                each.result()
            with _step(f"form Corosync's membership on {node.name}"):
                node.wait_until(self._are_members)

            # A change of the membership would delay Pacemaker's attribute manager. The controller of Pacemaker 3.0.0
            # shuts its node's cluster software down if it is ready first.
            if self._has_quorum_disk:
                _start_pacemaker(node)

        joins = self._submit(join)
        self._for_each_node(set_up_node)
        for each in joins.values():
            each.result()

        if self._has_quorum_disk:
            self._wait_for_first_election()
            with _step("load Pacemaker's configuration"):
                self._nodes[0].run("cibadmin --modify --scope configuration --xml-pipe", input=format_resources(files))
            _wait_for_resources(self._nodes[0], _SETUP_SECONDS)
        self._wait_for_sites(RUN_SECONDS)

    def _wait_for_first_election(self) -> None:
        with _step("elect Pacemaker's DC"):
            self._nodes[0].wait_until(self._are_online, _SETUP_SECONDS)
            self._nodes[0].run("crm_attribute --name dc-deadtime --delete")
        self._has_pacemaker = True

    def _for_each_node[T](self, action: Callable[[LinuxHost], T]) -> list[T]:
        results = self._submit(action).values()
        wait(results)
        return [each.result() for each in results]

    def _submit[T](self, action: Callable[[LinuxHost], T]) -> dict[LinuxHost, Future[T]]:
        """Start ``action`` in a thread for each node."""
        pool = ThreadPoolExecutor(len(self._nodes), "pairvol-node")
        results = {node: pool.submit(action, node) for node in self._nodes}
        pool.shutdown(wait=False)  # Ctrl-C must not wait for the nodes' commands
        return results


class LinuxClusterFactory(Protocol):
    """The type of the fixture ``linux_cluster``: a function with the keyword arguments of :class:`LinuxCluster`."""

    def __call__(
        self,
        *,
        files: str | None = ...,
        volumes: Mapping[str, str] | None = ...,
        nodes: int = ...,
        packages: Sequence[str] = ...,
        memory: str = ...,
        kernel: KernelName = ...,
        shared: Sequence[StrPath] | StrPath = ...,
        stop_after: Literal["corosync"] | None = ...,
    ) -> LinuxCluster: ...


def _check_arguments(files: str | None, nodes: int, stop_after: str | None) -> None:
    if not isinstance(nodes, int) or not 2 <= nodes <= _MAX_NODES:
        raise UserError(f"nodes={nodes!r}: a cluster has 2 to {_MAX_NODES} nodes")
    if stop_after not in (None, "corosync"):
        raise UserError(f"stop_after={stop_after!r} is unknown", fix='give "corosync", or omit it')
    if files is not None and stop_after is not None:
        fix = "add your own Filesystem resource with configure(), after your fencing"
        raise UserError("files cannot be combined with stop_after, because nothing would fence the volume", fix=fix)
    if files is not None and not re.fullmatch(r"(/[\w+.@-]+)+", str(files)):
        raise UserError(f"files={files!r} is no mount point", fix="give an absolute path without spaces, as /srv/shop")


@contextmanager
def _step(action: str) -> Iterator[None]:
    """Log the time that the block takes, and name ``action`` in its error. Raises ClusterFailed."""
    start = time.monotonic()
    try:
        yield
    except (PairvolError, OSError) as error:
        raise ClusterFailed(f"cluster: failed to {action}: {error}") from None
    log.info("cluster: %s: done in %.1f s", action, time.monotonic() - start)


def _add_host(node: LinuxHost) -> str:
    """Add the node at its site, and return its setup script."""
    options = "--near", node.site.name, "--group", GROUP, "--script"
    return node.site.pairvol("host", "add", node.initiator_name, *options).stdout


def _enable_units(node: LinuxHost, *units: str) -> None:
    """Start units now and at each boot. An error shows their log."""
    # Each reload of systemd and each update of the SysV links would take up to a second.
    script = format_command(
        """
        SYSTEMCTL_SKIP_SYSV=1 systemctl enable --quiet --no-reload {units}
        systemctl start {units} || {{ journalctl --no-pager --lines=20 {filters:option}; exit 1; }}
        """,
        units=units,
        filters=[f"--unit={unit}" for unit in units],
    )
    node.run(script)


def _start_pacemaker(node: LinuxHost) -> None:
    with _step(f"start Pacemaker on {node.name}"):
        node.run(_SHORTEN_FIRST_ELECTION)
        _enable_units(node, "pacemaker")


def _wait_for_resources(node: LinuxHost, timeout: float) -> None:
    with _step("start the resources"):
        node.run("crm_resource --wait", timeout=timeout)
        status = node.run("crm_mon -1 --inactive").stdout
        if _FAILED_ACTIONS in status:
            raise ClusterFailed(f"a resource has failed\n{status}")
