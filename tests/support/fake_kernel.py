"""A cluster node for the real resource agents, without a guest: real iSCSI sessions, and fake block devices."""

import socketserver
import threading
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from socket import socket
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from initiator_shim.device import Device
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.resource_agent.linux import LinuxDisk, MultipathMap
from initiator_shim.resource_agent.ownership import DiskError, DiskReserved, NoSession
from storage_model.standards.scsi_task import ScsiStatus
from target.testing.harness.arrays import Program
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import READ_CAPACITY_10
from tests.support.managed_sites import run_module
from tests.support.quorum_sites import QUORUM_LUN, QuorumHost

AGENT = "initiator_shim.resource_agent"
CHALLENGE = f"{AGENT}.challenge"
WAIT_SECONDS = 45.0


class Devices(NamedTuple):
    """The devices of one LUN: its paths to the node's own site and to the other, and their map."""

    near: LinuxDisk
    far: LinuxDisk
    map: Path

    @classmethod
    def of(cls, lun: int) -> Devices:
        near, far = (LinuxDisk(Path(f"/dev/{session}-{lun}")) for session in ("near", "far"))
        return cls(near, far, Path(f"/dev/mapper/map-{lun}"))


QUORUM = LinuxDisk(Path(f"/dev/shim-{QUORUM_LUN}"))
DATA = Devices.of(1)


def _get_lun(device: Path) -> int:
    return int(device.name.rpartition("-")[2])


class FakeKernel:
    """The state of one node. Tests change its attributes, and the agents' module ``linux`` calls its methods.

    If ``own_site`` is the host's shim, that relays the data too.
    """

    def __init__(self, host: QuorumHost, own_site: Program, other_site: Program, cleanup: ExitStack) -> None:
        self.parameters = "group=quorum"
        self.offline: set[LinuxDisk] = set()
        self.in_map: set[LinuxDisk] = set()
        self.failed_paths: set[LinuxDisk] = set()
        self.holders: dict[Path, list[Path]] = {}
        self.mounted: set[Path] = set()
        self.opened: set[Path] = set()
        self.removed_at_close: set[Path] = set()
        self.triggered: set[Path] = set()
        self.queueing: set[Path] = set()
        self.unqueued_by_multipathd: set[Path] = set()
        self.sizes: dict[Path, int] = {}
        self.multipathd_answers = threading.Event()
        self.multipathd_answers.set()
        self.before_command: Callable[[LinuxDisk, bytes], object] = lambda disk, cdb: None
        self.journal = ""
        self.exit_reason = ""

        self.directory = Path(cleanup.enter_context(TemporaryDirectory()))
        self._host = host
        self._own_site = own_site
        self._is_relayed = own_site is host.shim
        self._other_site = other_site
        self._cleanup = cleanup
        self._sessions: dict[LinuxDisk, Device] = {}
        self._luns: dict[int, LinuxDisk] = {}

    def attach(self, lun: int, *, has_map: bool = True) -> None:
        devices = Devices.of(lun)
        for disk, portal in ((devices.near, self._own_site), (devices.far, self._other_site)):
            self.log_in(disk, portal)
            if has_map:
                self._rescan(disk)
                self.sizes[devices.map] = self.sizes[disk.path]
                self.in_map.add(disk)
        self._luns[lun] = devices.near

    def log_in(self, disk: LinuxDisk, portal: Program) -> None:
        account = self._host.chap.user, self._host.chap.secret.value.decode()
        url = f"iscsi://127.0.0.1:{portal.port}/{portal.iqn}/{_get_lun(disk.path)}"
        session = Device(url, self._host.iqn, chap=account, retry_unit_attention=True)
        self._sessions[disk] = self._cleanup.enter_context(session)

    async def run(self, action: str, module: str = AGENT, wrapper: Sequence[str] = ()) -> int:
        """Run an action as Pacemaker does, and return its exit status."""
        variables = [f"OCF_RESKEY_{each}" for each in self.parameters.split()]
        wrapper = *wrapper, "env", f"HA_RSCTMP={self.directory}", *variables
        result = await run_module("tests.support.agent_without_kernel", module, action, wrapper=wrapper)
        assert "Traceback" not in result.error, result.error
        self.exit_reason = result.error
        return result.status

    async def until_logged(self, text: str) -> None:
        await wait_until(lambda: text in self.journal, within=WAIT_SECONDS, what=repr(text))

    def is_fenced(self, disk: LinuxDisk) -> bool:
        """Return True if a write on that path gets RESERVATION CONFLICT."""
        return (
            self._sessions[disk].send("WRITE(10)", blocks=1, write=bytes(512)).status == ScsiStatus.RESERVATION_CONFLICT
        )

    def serve(self, request: socket, *_: object) -> Any:
        with Connection(request.dup().detach()) as agent, suppress(OSError, EOFError):  # a stop kills the defender
            name, arguments, named = agent.recv()
            try:
                result = getattr(self, name)(*arguments, **named)
            except Exception as error:
                result = error
            agent.send(result)

    # SG_IO

    def execute(self, disk: LinuxDisk, cdb: bytes, data_out: bytes = b"", data_in_length: int = 0) -> bytes:
        self.before_command(disk, cdb)
        if disk in self.offline:
            raise NoSession(f"{disk.path} is offline")
        try:
            reply = self._sessions[disk].send(cdb, write=data_out, read=data_in_length)
        except SessionError as error:
            raise NoSession(str(error)) from None

        if reply.status == ScsiStatus.RESERVATION_CONFLICT:
            raise DiskReserved(str(reply))
        if not reply.is_good:
            raise DiskError(str(reply))
        return reply.data.ljust(data_in_length, b"\0")

    def reset(self, disk: LinuxDisk) -> None:
        self._sessions[disk].reset()

    # sysfs and /dev

    def list_relayed(self, shim: str) -> dict[int, LinuxDisk]:
        return (self._luns if self._is_relayed else {}) | {QUORUM_LUN: QUORUM}

    def list_own_disks(self, shim: str, quorum_lun: int) -> dict[int, LinuxDisk]:
        return dict(self._luns)

    def port(self, disk: LinuxDisk) -> bool:
        return self.session(disk) == "far"

    def session(self, disk: LinuxDisk) -> str:
        name = disk.path.name.partition("-")[0]
        return "shim" if self._is_relayed and name == "near" else name

    def limit_recovery(self, disk: LinuxDisk) -> None:
        """Do nothing, because a command on a lost session fails at once here."""

    def is_online(self, disk: LinuxDisk) -> bool:
        return disk not in self.offline

    def is_in_map(self, disk: LinuxDisk) -> bool:
        return disk in self.in_map

    def find_map(self, disk: LinuxDisk) -> MultipathMap | None:
        return MultipathMap(Devices.of(_get_lun(disk.path)).map) if disk in self.in_map else None

    def exists(self, multipath_map: MultipathMap) -> bool:
        return multipath_map.path in self.sizes

    def list_disks(self, multipath_map: MultipathMap) -> list[LinuxDisk]:
        devices = Devices.of(_get_lun(multipath_map.path))
        return [devices.near, devices.far]

    def list_paths(self, disk: LinuxDisk) -> list[LinuxDisk]:
        return self.list_disks(MultipathMap(disk.path))

    def _rescan(self, disk: LinuxDisk) -> None:
        capacity = self.execute(disk, READ_CAPACITY_10, data_in_length=8)
        self.sizes[disk.path] = (int.from_bytes(capacity[:4]) + 1) * int.from_bytes(capacity[4:])

    def _list_holders(self, device: Path) -> list[Path]:
        return self.holders.get(device, [])

    def _read_size(self, device: Path) -> int:
        return self.sizes[device]

    def _read_mapping_name(self, device: Path) -> str:
        return device.name

    # Device-mapper

    def list_map_paths(self, multipath_map: MultipathMap, *, is_usable: bool) -> list[LinuxDisk]:
        paths = [disk for disk in self.list_disks(multipath_map) if disk in self.in_map]
        return [disk for disk in paths if (disk not in self.failed_paths) == is_usable]

    def read_open_count(self, device: Path) -> int:
        return len(self._list_holders(device)) + (device in self.mounted | self.opened)

    def send_message(self, device: Path, message: str) -> None:
        match message.split():
            case "fail_path", path:
                self.failed_paths.add(LinuxDisk(Path(path)))
            case "reinstate_path", path:
                self.failed_paths.discard(LinuxDisk(Path(path)))
            case ["queue_if_no_path"]:
                self.queueing.add(device)
            case ["fail_if_no_path"]:
                self.queueing.discard(device)
            case _:
                raise AssertionError(message)

    # Programs

    def log(self, priority: int, text: str) -> None:
        self.journal += f"{text}\n"

    def _run_in_background(self, *command: str) -> None:
        if self.multipathd_answers.is_set():  # otherwise the program times out, and nobody sees that
            self._run(*command)

    def _run(self, *command: str) -> str:
        if command[0] == "multipathd" and not self.multipathd_answers.is_set():
            self.multipathd_answers.wait()
            raise DiskError(f"{' '.join(command)}: timeout")

        mapping = Path("/dev/mapper", command[-1])
        disk = LinuxDisk(Path("/dev", command[-1]))
        open_count = self.read_open_count(mapping)
        match command[:2]:
            case "multipathd", "add":
                if self.sizes[disk.path] == self.sizes[Devices.of(_get_lun(disk.path)).map]:
                    self.in_map.add(disk)
            case "multipathd", "del":
                self.in_map.discard(disk)
                self.failed_paths.discard(disk)
            case "multipathd", "resize":
                paths = self.in_map.intersection(self.list_disks(MultipathMap(mapping)))
                self.sizes[mapping] = min(self.sizes[each.path] for each in paths)
            case "multipathd", "restorequeueing":
                self.queueing.add(mapping)
                self.unqueued_by_multipathd.discard(mapping)
            case "multipathd", "disablequeueing":
                self.queueing.discard(mapping)
                self.unqueued_by_multipathd.add(mapping)
            case "dmsetup", "remove" if open_count and "--deferred" in command:
                self.removed_at_close.add(mapping)
            case "dmsetup", "remove":
                if open_count:
                    raise DiskError(f"{mapping} is busy")
                for holders in self.holders.values():
                    holders[:] = [each for each in holders if each != mapping]
            case "udevadm", "trigger":
                self.triggered.add(mapping)
            case "udevadm", "info":  # no setup script has run here, so the agent attaches no volume
                pass
            case program:
                raise AssertionError(program)
        return ""


@asynccontextmanager
async def running_kernel(host: QuorumHost, own_site: Program, other_site: Program) -> AsyncIterator[FakeKernel]:
    """Yield a node that has attached ``QUORUM`` and ``DATA``. The end of the block stops the agent."""
    with ExitStack() as cleanup:
        kernel = FakeKernel(host, own_site, other_site, cleanup)
        kernel.log_in(QUORUM, host.shim)
        kernel.attach(QUORUM_LUN, has_map=False)
        kernel.attach(_get_lun(DATA.map))

        with socketserver.ThreadingUnixStreamServer(f"{kernel.directory}/kernel", kernel.serve) as server:
            threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
            try:
                yield kernel
            finally:
                kernel.multipathd_answers.set()
                await kernel.run("stop")
                server.shutdown()
