"""What a Connection tells the portal, what the portal asks of the SCSI side, and the limits that hold everywhere."""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Protocol

from storage_model.errors import RemoteProtocolError
from storage_model.nexus import ITNexus
from storage_model.standards.iscsi_codes import LoginStatus
from storage_model.standards.scsi_task import TaskFunction, TaskFunctionResponse
from target.iscsi.access import ALLOW_ALL, AccessRule
from target.scsi.unit.fast_path_unit import FastPathUnit
from target.scsi.unit.lun_mask import LunMask
from target.scsi.unit.task import ScsiTask, TaskResult


@dataclass(frozen=True, slots=True)
class TargetDescription:
    """The target node as an initiator sees it through one of its portal groups.

    ``tpgt`` is the group's tag, and the relative identifier of the SCSI target port that the group is. ``portals`` has
    (``host:port``, tag) of each portal to report in SendTargets; empty: only the one that was asked. ``redirect``: the
    ``host:port`` where logins are sent; empty: they are served here.
    """

    iqn: str
    alias: str = ""
    portals: tuple[tuple[str, int], ...] = ()
    tpgt: int = 1
    redirect: str = ""


class LoginRedirected(RemoteProtocolError):
    """The login ends here and shall be tried at another address (RFC 7143 §11.13.5, class 1)."""

    def __init__(self, address: str) -> None:
        super().__init__(f"redirected to {address}", LoginStatus.TARGET_MOVED_TEMPORARILY)
        self.address = address


@dataclass(frozen=True, slots=True)
class Limits:
    """A bound for everything that a peer can make grow. Times in seconds, sizes in bytes."""

    login_timeout: float = 15.0
    nop_interval: float = 60.0  # silence after which we ping; tools in one thread do not answer while they sleep
    nop_timeout: float = 15.0  # and how long we wait for the answer
    probe_idle_time: float = 2.0  # both, of a session that keeps out another one of its own host
    probe_timeout: float = 5.0
    logout_timeout: int = 10  # what an initiator has for the logout that we ask for
    connections: int = 2048  # sessions with commands; see SessionPlaces for how many of them a client may have
    # Logged in for discovery, of all addresses and of one: then the oldest make room. Initiators stay for milliseconds;
    # these are for a site where all hosts start at once.
    discovery_sessions: int = 256
    discovery_sessions_per_address: int = 64
    login_connections: int = 512  # not logged in yet, of all addresses and of one: then the oldest such ones make room
    login_connections_per_address: int = 128
    queue_depth: int = 128  # CmdSN window
    first_burst_length: int = 262144  # times the CmdSN window, this bounds what may come unasked on one connection
    immediate_commands: int = 16
    task_management_requests: int = 16
    data_out_bytes_per_command: int = 64 << 20
    data_out_bytes: int = 64 << 20  # of one connection; the first command always fits
    data_in_bytes: int = 16 << 20  # asked for by running commands or waiting to be sent, of one connection
    total_data_bytes: int = 2 << 30  # both, of all connections; one command of each always fits
    login_bytes: int = 64 << 10
    login_requests: int = 64
    login_keys: int = 64  # so that the longest answer, NotUnderstood to each, fits one Login Response
    text_bytes: int = 16 << 10
    text_requests: int = 64  # that one text may be cut into


class ScsiTarget(Protocol):
    """The SCSI target port (SAM-5 4.6); implemented by the device server.

    ``begin`` executes a command, whatever the CDB is. It answers the outcome when that is there without waiting, else a
    coroutine for it, which is stepped once outside of any asyncio Task and becomes one only when it waits: it must not
    need a current Task (``asyncio.timeout``, ``TaskGroup``) before its first wait.
    """

    def begin(self, task: ScsiTask) -> TaskResult: ...

    def fast_path_unit(self, nexus: ITNexus, lun: int) -> FastPathUnit | None:
        """See :class:`target.iscsi.fast_path.FastPathProvider`."""
        ...

    def register_stalled(self, tasks: Sequence[ScsiTask]) -> Callable[[], None]:
        """A disk holds up what is done at once for these tasks of one unit, and others go on.

        That ends with :meth:`begin`, or for what the transport carries out itself when it calls what is answered.
        """
        ...

    async def manage_tasks(
        self, nexus: ITNexus, function: TaskFunction, lun: int, referenced_tag: int
    ) -> TaskFunctionResponse:
        """Does the function; returns only after the affected tasks have ended."""
        ...

    def nexus_established(self, nexus: ITNexus, mask: LunMask | None = None) -> None:
        """``mask`` says which units the nexus may see; None: all."""
        ...

    def set_lun_mask(self, nexus: ITNexus, mask: LunMask | None) -> None:
        """Another ``mask`` holds for an established nexus."""
        ...

    def affected_luns(self, nexus: ITNexus, function: TaskFunction, lun: int) -> Collection[int]:
        """The units where ``manage`` would abort commands of every nexus: those of them that ``nexus`` sees."""
        ...

    async def nexus_lost(self, nexus: ITNexus, *, logged_out: bool = False) -> None:
        """Aborts the nexus's tasks, waits for their end, drops its SCSI-2 reservations.

        ``logged_out``: the initiator wanted it so, and has given up the disks that it had found.
        """
        ...


@dataclass(frozen=True, slots=True)
class TaskManagementReceived:
    """Do it, then ``Connection.task_management_done(itt, response)``."""

    itt: int
    function: TaskFunction
    lun: int
    referenced_task_tag: int


@dataclass(frozen=True, slots=True)
class LoginCompleted:
    """Answer with ``Connection.accept_login(tsih)`` or ``refuse_login(status)``.

    ``nexus`` is None for a discovery session. An older session of the same nexus must be over first (§6.3.5).
    ``rule`` is what let the initiator in.
    """

    initiator_name: str
    isid: bytes
    tsih: int
    nexus: ITNexus | None
    rule: AccessRule = ALLOW_ALL


@dataclass(frozen=True, slots=True)
class LogoutReceived:
    """End the session's nexus, then ``Connection.logout_done()``.

    ``is_requested``: by us, so that the initiator keeps its disks and logs in again by itself.
    """

    is_requested: bool = False


@dataclass(frozen=True, slots=True)
class ConnectionEnded:
    """Write out what is left, then close. ``reason`` is empty for an orderly end; else one line in protocol terms.

    ``expected``: nobody did anything wrong.
    """

    reason: str
    is_expected: bool = False


@dataclass(frozen=True, slots=True)
class PduRejected:
    """A Reject went out; only to be told to whoever looks for the reason. ``reason`` is a RejectReason."""

    opcode: int
    reason: int
    message: str
