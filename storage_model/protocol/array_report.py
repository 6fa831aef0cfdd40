"""REPORT ARRAY parameter data: an array's identity, volumes, sessions and health, as UTF-8 JSON."""

import json
from dataclasses import dataclass, field
from typing import Any

from storage_model.health.report import Health
from storage_model.protocol.typed_json import decode_dataclass, encode_dataclass
from storage_model.volume import Buffer

MAX_REPORT_BYTES = 8 << 20
"""Size limit of a report; enough for 4096 volumes and 4096 sessions."""


@dataclass(frozen=True, slots=True)
class FaultReport:
    """One injected fault, in its text form. ``is_active`` is False once its schedule has ended."""

    fault: str
    hits: int
    is_active: bool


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
    faults: tuple[FaultReport, ...] = ()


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
    """The findings of ``health`` that can explain why a pair command fails, one sentence each."""
    is_link_up: bool | None = None
    """Whether the replication link is up. None if the array has no peer, or the requester sees only some LUNs."""
    pairs_missing_at_peer: tuple[str, ...] = ()
    health: Health = field(default_factory=Health)

    def encode(self) -> bytes:
        return encode_dataclass(self)

    def as_json(self) -> dict[str, Any]:
        """Return the report as a JSON object, in the form that ``pairctl array --json`` prints."""
        return dict(json.loads(self.encode()))

    @classmethod
    def decode(cls, data: Buffer) -> "ArrayReport":
        """Parse a report, ignoring keys added by later versions. Raises ValueError if it is malformed."""
        try:
            return decode_dataclass(cls, json.loads(bytes(data)))
        except (ValueError, RecursionError) as error:
            raise ValueError(f"malformed array report: {error}") from None
