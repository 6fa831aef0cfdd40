"""Payloads of UNIT_CHANGE and UNIT_STATE: what hosts have set of the logical unit that a pair is.

A JSON object. ``pages``: mode pages in hexadecimal digits, by page and subpage code. ``started``: by START STOP UNIT.
``reset``: the additional sense code of its unit attention. ``is_current``: see :class:`UnitState`. What is missing stays
as it is.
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
    """Mode pages by page and subpage code, header included; ``started`` None: as it is."""

    pages: Mapping[int, bytes] = field(default_factory=dict)
    is_started: bool | None = None


@dataclass(frozen=True, slots=True)
class UnitChange:
    """A host's doing at one array: a reset, if ``reset`` is there, then new parameters."""

    parameters: UnitParameters = UnitParameters()
    reset: AscAscq | None = None

    def encode(self) -> bytes:
        """Encode the change as a frame's payload."""
        return _encode(self.parameters, **({} if self.reset is None else {"reset": int(self.reset)}))

    @classmethod
    def decode(cls, payload: Buffer) -> "UnitChange":
        """Raises RemoteProtocolError."""
        document = decode_json(payload)
        try:
            reset = document.get("reset")
            return cls(_parse_parameters(document), None if reset is None else AscAscq(reset))
        except (ValueError, TypeError, AttributeError) as error:
            raise RemoteProtocolError(f"UNIT_CHANGE cannot be read: {error}", 0) from None


@dataclass(frozen=True, slots=True)
class UnitState:
    """All parameters, as they are at one array. Not ``is_current``: it has been started since, and nobody has set any."""

    parameters: UnitParameters
    is_current: bool

    def encode(self) -> bytes:
        """Encode the state as a frame's payload."""
        return _encode(self.parameters, current=self.is_current)

    @classmethod
    def decode(cls, payload: Buffer) -> "UnitState":
        """Raises RemoteProtocolError."""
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
        raise TypeError("pages are no object")
    return UnitParameters(
        {int(code): bytes.fromhex(page) for code, page in pages.items()}, None if started is None else bool(started)
    )
