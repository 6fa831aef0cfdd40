"""A single-machine Ceph cluster (one monitor, three OSDs, pool ``rbd``), run from unpacked Debian packages."""

import os
import signal
import subprocess
import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from target.testing.harness.processes import die_with_parent, free_port
from tests.system.debian_packages import unpacked

PACKAGES = ("ceph-mon", "ceph-osd", "ceph-base", "ceph-common")
OSDS = (0, 1, 2)
_COMMAND_SECONDS = 120
_CONF = """
[global]
fsid = {fsid}
mon_host = [v2:{host}:{port}]
ms_bind_msgr1 = false
keyring = {directory}/keyring
run_dir = {directory}
crash_dir = {directory}
admin_socket =
log_file =
mon_cluster_log_file = {directory}/cluster.log
osd_crush_chooseleaf_type = 0
osd_pool_default_size = 2
osd_pool_default_min_size = 1
osd_pool_default_pg_autoscale_mode = off
[mon]
mon_data = {directory}/mon
mon_data_avail_crit = 1
mon_osd_reporter_subtree_level = osd
{daemons}
[osd]
public_addr = {host}
cluster_addr = {host}
osd_data = {directory}/osd.$id
osd_class_dir = {libraries}/rados-classes
osd_op_num_shards = 2
bluestore_block_size = 4294967296
bluestore_cache_autotune = false
bluestore_cache_size = 67108864
{daemons}
"""


class SmallCeph:
    """A Ceph cluster. Clients need only ``conf``. ``inside`` is a command prefix that enters a network namespace."""

    def __init__(self, directory: Path, tree: Path, inside: Sequence[str]) -> None:
        self.directory = directory
        self.conf = directory / "ceph.conf"
        self.keyring = directory / "keyring"
        self._inside = inside
        self._libraries = next(tree.glob("usr/lib/*/rados-classes")).parent
        self._daemons: dict[str, subprocess.Popen[bytes]] = {}
        self.variables = {
            "CEPH_CONF": str(self.conf),
            "PATH": f"{tree}/usr/bin:{os.environ['PATH']}",
            "LD_LIBRARY_PATH": f"{self._libraries}:{self._libraries}/ceph",
            "PYTHONPATH": f"{tree}/usr/lib/python3/dist-packages",
        }

    def run(self, *arguments: object) -> str:
        """Run a Ceph command that must succeed, and return its output."""
        command = [*self._inside, *map(str, arguments)]
        environment = os.environ | self.variables
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=_COMMAND_SECONDS)
        assert done.returncode == 0, f"{command}: {done.stderr}"
        return done.stdout

    def start(self, host: str) -> None:
        """Create and start the cluster, and wait until the pool is usable."""
        fsid = uuid.uuid4()
        port = free_port()
        libraries = self._libraries
        daemons = f"plugin_dir = {libraries}/ceph\nerasure_code_dir = {libraries}/ceph/erasure-code"
        self.conf.write_text(
            _CONF.format(
                fsid=fsid, host=host, port=port, directory=self.directory, libraries=libraries, daemons=daemons
            )
        )
        self.keyring.touch()
        for name in ("mon.", "client.admin", *(f"osd.{number}" for number in OSDS)):
            rights = "--cap", "mon", "allow *", "--cap", "osd", "allow *"
            self.run("ceph-authtool", self.keyring, "--gen-key", "--name", name, *rights)
        monitors = self.directory / "monmap"
        self.run("monmaptool", "--create", "--fsid", fsid, "--addv", "a", f"[v2:{host}:{port}]", monitors)
        self.run("ceph-mon", "--mkfs", "-i", "a", "--monmap", monitors)
        self._start("mon", "a")
        for number in OSDS:
            self.run("ceph", "osd", "new", name_of_osd := uuid.uuid4())
            (self.directory / f"osd.{number}").mkdir()
            self.run("ceph-osd", "-i", number, "--mkfs", "--osd-uuid", name_of_osd)
            self._start("osd", number)
        self.run("ceph", "osd", "pool", "create", "rbd", 16)
        self.run("rbd", "pool", "init", "rbd")
        self.repair()

    def _start(self, kind: str, name: object) -> None:
        with (self.directory / f"{kind}.{name}.log").open("ab") as log:
            self._daemons[f"{kind}.{name}"] = subprocess.Popen(
                [*self._inside, f"ceph-{kind}", "-f", "-i", str(name)],
                env=os.environ | self.variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=die_with_parent,
            )

    def signal_osd(self, number: int, signal_number: signal.Signals) -> None:
        self._daemons[f"osd.{number}"].send_signal(signal_number)

    @contextmanager
    def frozen_monitor(self) -> Iterator[None]:
        self._daemons["mon.a"].send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._daemons["mon.a"].send_signal(signal.SIGCONT)

    def repair(self) -> None:
        """Resume or restart all OSDs, and wait until they are up."""
        for number in OSDS:
            self.signal_osd(number, signal.SIGCONT)
            if self._daemons[f"osd.{number}"].poll() is not None:
                self._start("osd", number)
        assert any(f"{len(OSDS)} up" in self.run("ceph", "osd", "stat") for _ in range(200)), "an OSD stays down"
        self.run("rados", "-p", "rbd", "ls")  # blocks until every placement group responds

    def stop(self) -> None:
        for daemon in self._daemons.values():
            daemon.kill()
            daemon.wait()


@contextmanager
def small_ceph(directory: Path, host: str = "127.0.0.1", inside: Sequence[str] = ()) -> Iterator[SmallCeph]:
    """Run a cluster on address ``host`` for the duration of the block, with its files in ``directory``."""
    with unpacked(PACKAGES, "ceph") as tree:
        ceph = SmallCeph(directory, tree, inside)
        try:
            ceph.start(host)
            yield ceph
        finally:
            ceph.stop()
