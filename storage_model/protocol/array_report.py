"""REPORT ARRAY parameter data: an array's identity, volumes and sessions, as UTF-8 JSON."""

import json
from dataclasses import asdict, dataclass, fields
from typing import Any, TypeVar

from storage_model.volume import Buffer

MAX_REPORT_BYTES = 8 << 20
"""Size limit of a report; enough for 4096 volumes and 4096 sessions."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class UnitReport:
    """One volume in the report.

    ``backing_store`` is the file, device or URL, or "memory". ``pair`` is the pair name, "" if none is configured.
    ``reserved`` describes the reservation and its holder, "" if there is none. The I/O counters start at the first
    report.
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


@dataclass(frozen=True, slots=True)
class SessionReport:
    """One iSCSI session of a host. ``since`` is the login time, in Unix seconds."""

    initiator: str
    isid: str
    address: str
    portal_group: int
    since: float


@dataclass(frozen=True, slots=True)
class ArrayReport:
    """An array's identity, volumes and sessions. ``since`` (start time) and ``now`` are in Unix seconds."""

    name: str
    serial: str
    version: str
    since: float
    now: float
    units: tuple[UnitReport, ...]
    sessions: tuple[SessionReport, ...]
    problems: tuple[str, ...] = ()
    """Problems with the connection to the peer or the witness, one sentence each."""
    is_link_up: bool | None = None
    """Whether the replication link is up. None if the array has no peer, or the requester sees only some LUNs."""
    pairs_missing_at_peer: tuple[str, ...] = ()

    def encode(self) -> bytes:
        return json.dumps(self.as_json()).encode()

    def as_json(self) -> dict[str, Any]:
        """Return the report as a JSON object, in the form that ``pairctl array --json`` prints."""
        return asdict(self)

    @classmethod
    def decode(cls, data: Buffer) -> "ArrayReport":
        """Parse a report, ignoring keys added by later versions. Raises ValueError if it is malformed."""
        try:
            values = json.loads(bytes(data))
            units = tuple(_from_known_fields(UnitReport, unit) for unit in values.pop("units"))
            sessions = tuple(_from_known_fields(SessionReport, session) for session in values.pop("sessions"))
            lists = {name: tuple(values[name]) for name in ("problems", "pairs_missing_at_peer")}
            return _from_known_fields(cls, values | lists | {"units": units, "sessions": sessions})
        except (KeyError, TypeError, AttributeError, RecursionError) as error:
            raise ValueError(f"malformed array report: {error!r}") from None


def _from_known_fields(kind: type[T], values: dict[str, Any]) -> T:
    return kind(**{field.name: values[field.name] for field in fields(kind)})  # type: ignore[arg-type]
