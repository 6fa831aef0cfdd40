"""The witness of a stretched pair: one member of etcd, on loopback."""

import shutil
from pathlib import Path

from scripts.failover_drill.broker import accepting
from scripts.failover_drill.processes import ChildProcess


def installed_etcd() -> str | None:
    """The full path of etcd (Debian: etcd-server); None when it is not installed."""
    return shutil.which("etcd")


def witness_command(directory: Path, port: int, peer_port: int, scheme: str = "http") -> list[str]:
    """It keeps what it is told in ``directory``, also for its next start. Nobody uses ``peer_port``, but etcd will not
    be without one."""
    client, peer = f"{scheme}://127.0.0.1:{port}", f"http://127.0.0.1:{peer_port}"
    return [
        installed_etcd() or "etcd",
        f"--data-dir={directory / 'etcd'}",
        f"--listen-client-urls={client}",
        f"--advertise-client-urls={client}",
        f"--listen-peer-urls={peer}",
        f"--initial-advertise-peer-urls={peer}",
        f"--initial-cluster=default={peer}",
        "--heartbeat-interval=20",
        "--election-timeout=200",
    ]


async def start_witness(
    directory: Path, port: int, peer_port: int, deadline: float, *words: str, scheme: str = "http"
) -> ChildProcess:
    """``words`` are added to :func:`witness_command`. Raises ProcessFailed when it does not accept connections within
    ``deadline`` seconds."""
    command = [*witness_command(directory, port, peer_port, scheme), *words]
    witness = await ChildProcess.start("etcd", command, directory)
    try:
        await accepting(witness, port, deadline)
    except BaseException:
        await witness.end()
        raise
    return witness
