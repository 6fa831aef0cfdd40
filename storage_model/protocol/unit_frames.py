"""Payloads of UNIT_CHANGE and UNIT_STATE, which replicate the host-settable parameters of a pair's logical unit.

Each is a JSON object. ``pages`` holds mode pages in hexadecimal, keyed by page and subpage code. ``started`` is the
START STOP UNIT state. ``reset`` is the additional sense code of a reset's unit attention. ``current`` is
``UnitState.is_current``. The receiver leaves omitted settings unchanged.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field

from storage_model.errors import RemoteProtocolError
from storage_model.protocol.link_frames import decode_json
from storage_model.standards.scsi_sense import AscAscq
from storage_model.volume import Buffer


@dataclass(frozen=True, slots=True)
class UnitParameters:
    """Mode pages (with headers) by page and subpage code, and the START STOP UNIT state (None: unchanged)."""

    pages: Mapping[int, bytes] = field(default_factory=dict)
    is_started: bool | None = None


@dataclass(frozen=True, slots=True)
class UnitChange:
    """A change that a host made at one array: an optional reset, followed by new parameters."""

    parameters: UnitParameters = UnitParameters()
    reset: AscAscq | None = None

    def encode(self) -> bytes:
        """Encode the change as a frame's payload."""
        return _encode(self.parameters, **({} if self.reset is None else {"reset": int(self.reset)}))

    @classmethod
    def decode(cls, payload: Buffer) -> "UnitChange":
        """Decode a UNIT_CHANGE payload. Raises RemoteProtocolError."""
        document = decode_json(payload)
        try:
            reset = document.get("reset")
            return cls(_parse_parameters(document), None if reset is None else AscAscq(reset))
        except (ValueError, TypeError, AttributeError) as error:
            raise RemoteProtocolError(f"UNIT_CHANGE cannot be read: {error}", 0) from None


@dataclass(frozen=True, slots=True)
class UnitState:
    """All parameters of the logical unit at one array.

    ``is_current`` is False if the array has restarted and no parameters have been set since.
    """

    parameters: UnitParameters
    is_current: bool

    def encode(self) -> bytes:
        """Encode the state as a frame's payload."""
        return _encode(self.parameters, current=self.is_current)

    @classmethod
    def decode(cls, payload: Buffer) -> "UnitState":
        """Decode a UNIT_STATE payload. Raises RemoteProtocolError."""
        document = decode_json(payload)
        try:
            return cls(_parse_parameters(document), bool(document["current"]))
        except (KeyError, ValueError, TypeError, AttributeError) as error:
            raise RemoteProtocolError(f"UNIT_STATE cannot be read: {error!r}", 0) from None


def _encode(parameters: UnitParameters, **fields: int | bool) -> bytes:
    pages = {str(code): page.hex() for code, page in parameters.pages.items()}
    return json.dumps({"pages": pages, "started": parameters.is_started, **fields}).encode()


def _parse_parameters(document: Mapping[str, object]) -> UnitParameters:
    pages, started = document.get("pages", {}), document.get("started")
    if not isinstance(pages, dict):
        raise TypeError("pages is not a JSON object")
    return UnitParameters(
        {int(code): bytes.fromhex(page) for code, page in pages.items()}, None if started is None else bool(started)
    )
