"""REPORT ARRAY data: what an array tells of itself, its volumes and its sessions, as JSON in UTF-8."""

import json
from dataclasses import asdict, dataclass, fields
from typing import Any, TypeVar

from storage_model.volume import Buffer

MAX_REPORT_BYTES = 8 << 20
"""That of 4096 volumes and as many sessions is shorter."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class UnitReport:
    """One volume. ``backing_store`` is its file or device, "memory" for none; ``pair`` "" without one.

    ``reserved`` says by whom and how, "" for nobody. Commands and bytes are counted from the first report on.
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
    """One login of a host; ``since`` in seconds since 1970."""

    initiator: str
    isid: str
    address: str
    portal_group: int
    since: float


@dataclass(frozen=True, slots=True)
class ArrayReport:
    """``now`` and ``since``, when it has started, in seconds since 1970."""

    name: str
    serial: str
    version: str
    since: float
    now: float
    units: tuple[UnitReport, ...]
    sessions: tuple[SessionReport, ...]
    problems: tuple[str, ...] = ()
    """What keeps its pairs from their other halves, a sentence each."""

    def encode(self) -> bytes:
        return json.dumps(self.as_json()).encode()

    def as_json(self) -> dict[str, Any]:
        """For ``pairctl array --json`` as well."""
        return asdict(self)

    @classmethod
    def decode(cls, data: Buffer) -> "ArrayReport":
        """Raises ValueError. What a later version has added is left out."""
        try:
            values = json.loads(bytes(data))
            units = tuple(_from_known_fields(UnitReport, unit) for unit in values.pop("units"))
            sessions = tuple(_from_known_fields(SessionReport, session) for session in values.pop("sessions"))
            return _from_known_fields(
                cls, values | {"units": units, "sessions": sessions, "problems": tuple(values["problems"])}
            )
        except (KeyError, TypeError, AttributeError, RecursionError) as error:
            raise ValueError(f"not an array's report: {error!r}") from None


def _from_known_fields(kind: type[T], values: dict[str, Any]) -> T:
    return kind(**{field.name: values[field.name] for field in fields(kind)})  # type: ignore[arg-type]
