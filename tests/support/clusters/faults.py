"""Faults of a ``linux_cluster`` that take several steps, and its start with the service of the tests."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from pairvol.testing import LinuxCluster, LinuxHost, Site
from tests.support.clusters.service import RECOVERY_SECONDS, Service

SERVER = "primitive server systemd:shop op start timeout=100s op stop timeout=100s op monitor interval=10s timeout=100s"


def start_service(cluster: LinuxCluster, directory: Path, pause_seconds: float = 0.2) -> Service:
    """Add the service to a cluster that mounts ``/srv/shop``, and whose nodes share ``directory``."""
    service = Service(cluster.nodes, directory)
    for node in cluster.nodes:
        service.install(node, pause_seconds)
    cluster.configure(f"{SERVER}\ngroup shop quorum files server", RECOVERY_SECONDS)
    return service


@contextmanager
def heartbeat_cut(node: LinuxHost, other: LinuxHost) -> Iterator[None]:
    node.cut(other)
    yield
    node.restore(other)


@contextmanager
def site_without_power(node: LinuxHost, survivor: LinuxHost) -> Iterator[None]:
    """Lose the site of ``node`` without any packet that signals it. After the block, its array and node boot again."""
    node.power_off()
    survivor.cut(node.site)
    node.site.isolate()
    node.site.kill()
    yield
    node.site.reconnect()
    survivor.restore(node.site)
    node.site.restart()
    node.power_on()


def queue_writes_and_freeze(node: LinuxHost, path: str, device: str, *sites: Site) -> None:
    """Freeze ``node`` while 1 MiB of random data for the start of ``path`` waits in ``device`` for the ``sites``."""
    node.cut(*sites)
    node.run(f"""
        for block in $(seq 0 15); do
            dd if=/dev/urandom of={path} bs=64k seek=$block count=1 oflag=direct conv=notrunc,nocreat &>/dev/null &
        done
        volume=/sys/block/$(basename $(realpath {device}))
        until read -r _ writes <$volume/inflight && [ $writes -ge 16 ]; do sleep 0.1; done
    """)
    node.freeze()
    node.restore(*sites)
