"""The outages of a Pacemaker service beside those on DRBD: ``scripts/bench --outages``.

Both clusters are a ``linux_cluster`` with the same service, ``corosync.conf`` and resources for the file system and the
service. DRBD is the kernel's module with protocol C and its default timeouts. It has no fencing, so it does less.
A result is the sum of the pauses between two commits, from a fault until the cluster has settled after its repair.
"""

import argparse
import logging
import random
import re
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from pairvol.testing import LinuxCluster, LinuxHost, LinuxNetwork
from storage_model.errors import PairvolError
from target.testing.linux.cluster_files import format_corosync_conf
from tests.support.clusters.faults import site_without_power, start_service
from tests.support.clusters.machines import add_disks
from tests.support.clusters.service import DATA, RECOVERY_SECONDS, Service, wait_until_healthy
from tests.support.guide_hosts import write_file
from tests.support.pages import find_section

_COMMIT_INTERVAL_SECONDS = 0.05
_MIN_PAUSE_SECONDS = 0.25
_FAULT_SECONDS = 8
_SETTLING_SECONDS = 8
"""Longer than multipathd's interval for a failed path."""
_DRBD_CONF = """\
global {{ usage-count no; }}
resource shop {{
  device /dev/drbd0;
  disk /dev/loop0;
  meta-disk internal;
  net {{ protocol C; }}
  disk {{ c-plan-ahead 0; resync-rate 20M; }}
  on node1 {{ address {0}:7789; }}
  on node2 {{ address {1}:7789; }}
}}
"""
_DRBD_STATEMENTS = """\
primitive disk ocf:linbit:drbd params drbd_resource=shop op start timeout=240s op stop timeout=100s \
  op monitor interval=5s role=Promoted op monitor interval=6s role=Unpromoted
clone disks disk meta promotable=true notify=true
group shop files server
colocation shop-with-disk inf: shop disks:Promoted
order disk-first Mandatory: disks:promote shop:start
"""
_SHARED_STATEMENT = re.compile(r"^(?:property|rsc_defaults|primitive files|primitive server) .*\n", re.MULTILINE)

type _Results = dict[tuple[str, str], list[float]]
"""The seconds of each run, by the names of the contender and the fault."""
type _Injection = Callable[[LinuxHost, LinuxHost], AbstractContextManager[object]]
"""A fault that lasts for a block. It gets the owner and the standby."""


@contextmanager
def _node_off(owner: LinuxHost, standby: LinuxHost) -> Iterator[None]:
    owner.power_off()
    yield
    owner.power_on()


@contextmanager
def _service_moved(owner: LinuxHost, standby: LinuxHost) -> Iterator[None]:
    standby.run(["crm_resource", "--move", "--resource", "shop", "--node", standby.name])
    yield
    standby.run("crm_resource --clear --resource shop")


@contextmanager
def _array_killed(owner: LinuxHost, standby: LinuxHost) -> Iterator[None]:
    owner.site.kill()
    yield
    owner.site.restart()


@contextmanager
def _array_frozen(owner: LinuxHost, standby: LinuxHost) -> Iterator[None]:
    owner.site.freeze()
    yield
    owner.site.thaw()


@dataclass(frozen=True)
class _Fault:
    """A row of the table. DRBD has no array that could fail without its node, so it gets only the failovers."""

    name: str
    event: str
    inject: _Injection
    is_failover: bool


_FAULTS = (
    _Fault("site", "The owner's site is lost", site_without_power, is_failover=True),
    _Fault("node", "The owner is killed, and its array survives", _node_off, is_failover=True),
    _Fault("move", "Planned move of the service", _service_moved, is_failover=True),
    _Fault("kill", "The owner's array is killed", _array_killed, is_failover=False),
    _Fault("freeze", "The owner's array is frozen", _array_frozen, is_failover=False),
)


@dataclass(frozen=True)
class _Contender:
    name: str
    service: Service
    wait_until_in_sync: Callable[[], object]


@contextmanager
def _running_pairvol(network: LinuxNetwork, directory: Path, logs: Path) -> Iterator[_Contender]:
    with closing(LinuxCluster(network, directory, files="/srv/shop", shared=logs)) as cluster:
        service = start_service(cluster, logs, _COMMIT_INTERVAL_SECONDS)
        yield _Contender("pairvol", service, lambda: wait_until_healthy(cluster.nodes))


@contextmanager
def _running_drbd(network: LinuxNetwork, directory: Path, logs: Path) -> Iterator[_Contender]:
    with closing(
        LinuxCluster(network, directory, packages=["drbd-utils"], shared=logs, stop_after="corosync")
    ) as cluster:
        service = Service(cluster.nodes, logs)
        addresses = {node.name: node.address for node in cluster.nodes}
        for node in cluster.nodes:
            service.install(node, _COMMIT_INTERVAL_SECONDS)
            add_disks(node, 1, "1G")
            write_file(node, "/etc/drbd.conf", _DRBD_CONF.format(*addresses.values()))
            write_file(node, "/etc/corosync/corosync.conf", format_corosync_conf(addresses, has_quorum_disk=True))
        cluster.run("multipath -F; iscsiadm -m node --logout; iscsiadm -m node -o delete; systemctl restart corosync")

        cluster.run("modprobe drbd; drbdadm create-md --force shop; drbdadm up shop; drbdadm wait-connect shop")
        cluster.nodes[0].run("""
            drbdadm new-current-uuid --clear-bitmap shop/0
            drbdadm primary shop
            mkfs.ext4 -q -E nodiscard /dev/drbd0
            udevadm settle
            drbdadm secondary shop
        """)
        cluster.run("drbdadm down shop")

        (resources,) = (block.text for block in find_section("Set up the cluster").blocks if "primitive" in block.text)
        statements = _SHARED_STATEMENT.findall(resources.replace("\\\n", "").replace(DATA, "/dev/drbd0"))
        cluster.start_pacemaker()
        cluster.configure("".join(statements) + _DRBD_STATEMENTS, RECOVERY_SECONDS)
        is_in_sync = "grep UpToDate/UpToDate /proc/drbd"
        yield _Contender("DRBD", service, lambda: cluster.nodes[0].wait_until(is_in_sync, RECOVERY_SECONDS))


def _measure(contender: _Contender, fault: _Fault) -> float:
    """Cause and repair a fault, and return the seconds without a commit. No record may be lost."""
    service = contender.service
    owner, standby = service.wait_for_owner()
    service.keep_writing(owner, random.uniform(0, 3))

    began = time.time()
    survivor = standby if fault.is_failover else owner
    with fault.inject(owner, standby):
        service.keep_writing(survivor, _FAULT_SECONDS)
    contender.wait_until_in_sync()
    service.wait_for_owner()
    service.keep_writing(survivor, _SETTLING_SECONDS)

    disruption = service.measure_since(began, _MIN_PAUSE_SECONDS)
    print(f"{contender.name}, {fault.name}: {disruption}", file=sys.stderr)
    service.assert_no_record_is_lost(survivor)
    assert disruption.restarts == fault.is_failover, f"{fault.name}: the service started {disruption.restarts} times"
    return sum(disruption.outage_seconds)


def _format_seconds(runs: Sequence[float]) -> str:
    return f"{median(runs):.1f} ({min(runs):.1f} to {max(runs):.1f})" if runs else ""


def main() -> None:
    parser = argparse.ArgumentParser("scripts/bench --outages", description=__doc__)
    names = [fault.name for fault in _FAULTS]
    parser.add_argument("faults", nargs="*", choices=names, help="default: all")
    parser.add_argument("--runs", type=int, default=5, metavar="N", help="runs per fault (default: %(default)s)")
    options = parser.parse_args()
    faults = [fault for fault in _FAULTS if fault.name in (options.faults or names)]

    logging.disable(logging.WARNING)  # the arrays and the shims run in this process, and warn of each fault
    results: _Results = {}
    try:
        _measure_all(faults, options.runs, results)
    finally:  # a failed run must not discard the earlier ones
        _print_table(faults, results)


def _measure_all(faults: list[_Fault], runs: int, results: _Results) -> None:
    for start, chosen in (_running_pairvol, faults), (_running_drbd, [each for each in faults if each.is_failover]):
        if not chosen:
            continue
        print("starting a cluster", file=sys.stderr)
        with tempfile.TemporaryDirectory() as directory, LinuxNetwork() as network:
            (logs := Path(directory, "logs")).mkdir()
            with start(network, Path(directory), logs) as contender:
                for fault in chosen * runs:
                    results.setdefault((contender.name, fault.name), []).append(_measure(contender, fault))


def _print_table(faults: Sequence[_Fault], results: _Results) -> None:
    print("| event | pairvol (s) | DRBD (s) | restarts of the service |\n|---|---|---|---|")
    for fault in faults:
        cells = [_format_seconds(results.get((name, fault.name), ())) for name in ("pairvol", "DRBD")]
        print(f"| {fault.event} | {' | '.join(cells)} | {fault.is_failover:d} |")


if __name__ == "__main__":
    try:
        main()
    except (PairvolError, TimeoutError, AssertionError) as error:
        sys.exit(f"scripts/bench: {error}")
