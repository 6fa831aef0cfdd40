"""REPORT ARRAY parameter data: an array's identity, volumes, sessions and health, as UTF-8 JSON."""

from storage_model.formats import Message
from target.api.health_report import Health
from target.api.site_facts import Service


class FaultReport(Message, frozen=True):
    """One injected fault, in its text form. ``is_active`` is False once its schedule has ended."""

    fault: str
    hits: int
    is_active: bool


class Operations(Message, frozen=True, omit_defaults=True):
    """Completed operations of one kind, since the array's start. ``total_seconds`` is the sum of their latencies.

    ``recent_count`` and ``recent_seconds`` are the same for the last 5 to 10 seconds. ``waiting_seconds`` is the age
    of the oldest operation in flight, from 1 s on. The JSON omits zeros.
    """

    count: int = 0
    total_bytes: int = 0
    total_seconds: float = 0.0
    recent_count: int = 0
    recent_seconds: float = 0.0
    waiting_seconds: float = 0.0


NO_OPERATIONS = Operations()


class IoReport(Message, frozen=True, omit_defaults=True):
    """The I/O of a host or of a backing store. The JSON omits the kinds that have not occurred."""

    reads: Operations = NO_OPERATIONS
    writes: Operations = NO_OPERATIONS
    flushes: Operations = NO_OPERATIONS


class HostReport(Message, frozen=True):
    """The commands that the initiator ``host`` has sent to one volume at this array."""

    host: str
    io: IoReport


class KeyReport(Message, frozen=True):
    """The persistent reservation ``key``, in hexadecimal, that the initiator ``host`` has registered on ``paths``."""

    key: str
    host: str
    paths: int
    reservation: str
    """The type of the reservation if one of those I_T nexuses holds it, or else ""."""


class UnitReport(Message, frozen=True):
    """One volume in the report.

    ``backing_store`` is the file, device or URL, or "memory". ``pair`` is the pair name, "" if none is configured.
    ``reserved`` describes the reservation and its holder, "" if there is none. The I/O counters start when the array
    opens the volume.
    """

    lun: int
    volume: str
    size_bytes: int
    block_length: int
    backing_store: str
    pair: str
    reserved: str
    reads: int
    read_bytes: int
    writes: int
    written_bytes: int
    faults: tuple[FaultReport, ...] = ()
    used_bytes: int | None = None
    """The space that the backing store had allocated some seconds ago, or None if it cannot tell."""
    gateway_role: str = ""
    """This array's role for a shared Ceph volume, such as "active", or "" for any other volume."""
    hosts: tuple[HostReport, ...] = ()
    disk: IoReport | None = None
    """The latencies of the backing store, without bytes."""
    keys: tuple[KeyReport, ...] = ()
    service: Service = Service.UNKNOWN
    """The treatment of hosts' I/O at this array."""
    holder: str = ""
    """The initiator name that holds a reservation, "all registrants", or "" for none."""


class SessionReport(Message, frozen=True):
    """One iSCSI session. ``since`` is the login time, in Unix seconds."""

    initiator: str
    isid: str
    address: str
    portal_group: int
    since: float
    is_host: bool = True
    """False for a session of the CLI, and for the control session of a shim."""


class ArrayReport(Message, frozen=True):
    """An array's identity, volumes and sessions. ``since`` (start time) and ``now`` are in Unix seconds.

    The fields are the keys of ``pairvol status -v --json``.
    """

    name: str
    serial: str
    version: str
    since: float
    now: float
    units: tuple[UnitReport, ...]
    sessions: tuple[SessionReport, ...]
    problems: tuple[str, ...] = ()
    """The findings of ``health`` that can explain why a pair command fails, one sentence each."""
    is_link_up: bool | None = None
    """Whether the replication link is up. None if the array has no peer, or the requester sees only some LUNs."""
    pairs_missing_at_peer: tuple[str, ...] = ()
    health: Health = Health()
    is_read_only: bool = False
    """True if the access rule of the requester is read-only."""
    state_dir: str = ""
    """The directory of the admin socket, or "" if the array has none or the requester is a host."""
    link_round_trips: Operations = NO_OPERATIONS
    """The probes of the replication link. Their latency includes its queue, but no disk."""
    allowed_hosts: tuple[str, ...] = ()
    """The hosts that an access rule names, even if they are not logged in. Empty if the requester is a host."""
