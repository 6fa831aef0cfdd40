"""The witness of a stretched pair as a child process on loopback: the embedded witness, or one etcd member."""

import shutil
import sys
from collections.abc import Sequence
from enum import StrEnum
from pathlib import Path

from scripts.failover_drill.broker import accepting
from scripts.failover_drill.processes import ChildProcess

DATA_DIRECTORY = "witness"
"""The subdirectory in which either kind of witness persists its keys."""
ETCD_MISSING = "--witness etcd: etcd is not installed; install it (Debian: etcd-server) or use --witness embedded"


class WitnessKind(StrEnum):
    """The program that acts as the witness."""

    EMBEDDED = "embedded"
    ETCD = "etcd"


def installed_etcd() -> str | None:
    """Return the full path of etcd, or None if it is not installed."""
    return shutil.which("etcd")


def embedded_command(directory: Path, port: int) -> list[str]:
    """Return the command line of the embedded witness."""
    options = [f"--listen=127.0.0.1:{port}", f"--data-dir={directory / DATA_DIRECTORY}"]
    return [sys.executable, "-m", "target.witness.embedded", *options]


def etcd_command(directory: Path, port: int, peer_port: int, scheme: str = "http") -> list[str]:
    """Return the command line of a single etcd member. etcd requires ``peer_port`` even without peers."""
    client, peer = f"{scheme}://127.0.0.1:{port}", f"http://127.0.0.1:{peer_port}"
    return [
        installed_etcd() or "etcd",
        f"--data-dir={directory / DATA_DIRECTORY}",
        f"--listen-client-urls={client}",
        f"--advertise-client-urls={client}",
        f"--listen-peer-urls={peer}",
        f"--initial-advertise-peer-urls={peer}",
        f"--initial-cluster=default={peer}",
        "--heartbeat-interval=20",
        "--election-timeout=200",
    ]


async def start_witness(command: Sequence[str], directory: Path, port: int, deadline: float) -> ChildProcess:
    """Run ``command``. Raises ProcessFailed if ``port`` accepts no connection within ``deadline`` seconds."""
    witness = await ChildProcess.start("witness", command, directory)
    try:
        await accepting(witness, port, deadline)
    except BaseException:
        await witness.end()
        raise
    return witness
