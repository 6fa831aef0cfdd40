"""The servers that pairvol is compared with: Debian's tgt, istgt and nbdkit, unprivileged, on loopback and files."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from scripts.benchmark.servers import BenchmarkError, Server, running, tail, wait_for_server
from scripts.harness.processes import free_port

_TOOLS = {
    "tgt": {"tgtd": "tgt", "tgtadm": "tgt"},
    "istgt": {"istgt": "istgt"},
    "nbdkit": {"nbdkit": "nbdkit"},
    "qemu-img bench": {"qemu-img": "qemu-utils"},
    "iscsi-perf": {"iscsi-perf": "libiscsi-bin"},
    "iperf3": {"iperf3": "iperf3"},
    "nbdcopy": {"nbdcopy": "libnbd-bin", "nbdkit": "nbdkit"},
}
"""By server or client: the programs that it needs, each with its Debian package."""
_QEMU_MODULE = "qemu/block-iscsi.so"
_BLOCKS = (512, 4096)
"""Block lengths of the first and second volume, as for the array.

iscsi-perf aligns random reads to the block length.
"""
_CONTROL_PORTS = 32768
_ADMIN_SECONDS = 10.0


def missing_packages(used: Collection[str]) -> list[str]:
    """Return the Debian packages that the servers and clients in ``used`` need and that are not installed."""
    tools = [tool for name in used for tool in _TOOLS.get(name, {}).items()]
    missing = {package for tool, package in tools if shutil.which(tool) is None}
    if "qemu-img bench" in used and not _has_qemu_module():
        missing.add("qemu-block-extra")
    return sorted(missing)


def _has_qemu_module() -> bool:
    """Return True if QEMU's iSCSI module is installed. Its package has no program that could be looked up in PATH."""
    return any(any(Path("/usr/lib").glob(pattern)) for pattern in (f"*/{_QEMU_MODULE}", _QEMU_MODULE))


def versions() -> dict[str, str]:
    """Return the version of each installed tool."""
    commands = {
        "tgt": ["tgtd", "--version"],
        "istgt": ["istgt", "-V"],
        "nbdkit": ["nbdkit", "--version"],
        "qemu-img": ["qemu-img", "--version"],
    }
    return {name: _version(command) for name, command in commands.items() if shutil.which(command[0])}


def _version(command: Sequence[str]) -> str:
    output = subprocess.run(command, capture_output=True, text=True, timeout=_ADMIN_SECONDS, check=False)
    return " ".join(re.findall(r"\d+[\d.]*\d", output.stdout + output.stderr)[:2]) or "unknown"


@contextlib.contextmanager
def tgtd(directory: Path, files: Sequence[Path], store: str = "rdwr") -> Iterator[Server]:
    """Run tgtd with one volume per file. LUN 0 is tgt's controller, so the volumes start at LUN 1."""
    port, log = free_port(), directory / "tgtd.log"
    # The control port number only names a socket. A private socket path avoids conflicts with a system tgtd.
    control = str(os.getpid() % _CONTROL_PORTS)
    environment = {"TGT_IPC_SOCKET": str(directory / "tgtd")}
    command = ["tgtd", "-f", "-C", control, "--iscsi", f"portal=127.0.0.1:{port}"]
    # tgtd does not exit on SIGTERM.
    with running(command, log, environment=environment, end=signal.SIGKILL) as process:
        wait_for_server(
            lambda: _tgtadm(control, environment, "--mode", "system", "--op", "show")[0], process, "tgtd", log
        )
        if "failed to create/bind to portal" in log.read_text(errors="replace"):  # tgtd keeps running in this case
            raise BenchmarkError(f"tgtd could not bind its portal: {tail(log)}")
        name = "iqn.2026-11.org.example:tgt"
        for arguments in _tgt_target(name, files, store):
            done, output = _tgtadm(control, environment, "--lld", "iscsi", *arguments)
            if not done:
                raise BenchmarkError(f"tgtadm {' '.join(arguments)}: {output}")
        urls = tuple(f"iscsi://127.0.0.1:{port}/{name}/{lun}" for lun in range(1, len(files) + 1))
        yield Server("tgt", process.pid, urls, directory=directory)


def _tgt_target(name: str, files: Sequence[Path], store: str) -> Iterator[list[str]]:
    yield ["--mode", "target", "--op", "new", "--tid", "1", "--targetname", name]
    for lun, (file, block) in enumerate(zip(files, _BLOCKS, strict=False), start=1):
        unit = ["--mode", "logicalunit", "--op", "new", "--tid", "1", "--lun", str(lun)]
        yield [*unit, "--bstype", store, "--blocksize", str(block), "--backing-store", str(file)]
    yield ["--mode", "target", "--op", "bind", "--tid", "1", "--initiator-address", "ALL"]


def _tgtadm(control: str, environment: Mapping[str, str], *arguments: str) -> tuple[bool, str]:
    done = subprocess.run(
        ["tgtadm", "-C", control, *arguments],
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        timeout=_ADMIN_SECONDS,
        check=False,
    )
    return done.returncode == 0, done.stderr.strip()


# Without a Portal in [UnitControl], istgt opens no control port. MaxBurstLength and FirstBurstLength are larger than
# pairvol's, which favours istgt.
_ISTGT = """\
[Global]
  NodeBase "iqn.2026-11.org.example"
  PidFile {directory}/istgt.pid
  AuthFile {directory}/auth.conf
  MediaDirectory {directory}
  Timeout 30
  NopInInterval 20
  DiscoveryAuthMethod None
  MaxSessions 16
  MaxConnections 4
  MaxR2T 32
  MaxOutstandingR2T 16
  DefaultTime2Wait 2
  DefaultTime2Retain 60
  FirstBurstLength 262144
  MaxBurstLength 1048576
  MaxRecvDataSegmentLength 262144
  InitialR2T Yes
  ImmediateData Yes
  DataPDUInOrder Yes
  DataSequenceInOrder Yes
  ErrorRecoveryLevel 0

[UnitControl]
  AuthMethod None
  Netmask 127.0.0.1

[PortalGroup1]
  Portal DA1 127.0.0.1:{port}

[InitiatorGroup1]
  InitiatorName "ALL"
  Netmask 127.0.0.0/8

[LogicalUnit1]
  TargetName disk1
  Mapping PortalGroup1 InitiatorGroup1
  AuthMethod None
  UseDigest Auto
  UnitType Disk
  QueueDepth 128
  LUN0 Storage {file} Auto
"""


@contextlib.contextmanager
def istgt(directory: Path, file: Path) -> Iterator[Server]:
    """Run istgt with ``file`` as LUN 0."""
    port, log = free_port(), directory / "istgt.log"
    (directory / "auth.conf").touch(0o600)
    configuration, pid_file = directory / "istgt.conf", directory / "istgt.pid"
    configuration.write_text(_ISTGT.format(directory=directory, port=port, file=file))
    with running(["istgt", "-D", "-c", str(configuration), "-p", str(pid_file)], log) as process:
        wait_for_server(pid_file.exists, process, "istgt", log)  # written once istgt listens
        url = f"iscsi://127.0.0.1:{port}/iqn.2026-11.org.example:disk1/0"
        yield Server("istgt", process.pid, (url,), directory=directory)


@contextlib.contextmanager
def nbdkit(directory: Path, file: Path) -> Iterator[Server]:
    """Run nbdkit with its file plugin exporting ``file``."""
    port, log, pid_file = free_port(), directory / "nbdkit.log", directory / "nbdkit.pid"
    command = ["nbdkit", "-f", "--exit-with-parent", "-p", str(port), "-i", "127.0.0.1", "-P", str(pid_file)]
    with running([*command, "file", str(file)], log) as process:
        wait_for_server(pid_file.exists, process, "nbdkit", log)  # written once nbdkit listens
        yield Server("nbdkit", process.pid, (f"nbd://127.0.0.1:{port}/",), directory=directory)
