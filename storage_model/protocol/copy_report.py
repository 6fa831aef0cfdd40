"""The payload of COPY_REPORT: a JSON object with the fields of :class:`CopyReport`."""

import json
from dataclasses import asdict, dataclass

from storage_model.errors import RemoteProtocolError
from storage_model.nexus import check_uint32
from storage_model.pair.extents import Extents, decode_extents
from storage_model.protocol.link_frames import decode_json
from storage_model.volume import Buffer


@dataclass(frozen=True, slots=True)
class CopyReport:
    """The sender's knowledge of the differences between the replicas."""

    regions_left: int
    """The number of regions that are out of sync. Only the P-VOL's array tracks them."""
    unreadable: Extents = ()
    """The blocks that the running copy has skipped, because its source cannot read them."""
    mismatches: Extents = ()
    """The regions in which a verify has found different data."""

    def encode(self) -> bytes:
        """Encode the report as a frame's payload."""
        return json.dumps(asdict(self)).encode()

    @classmethod
    def decode(cls, payload: Buffer) -> "CopyReport":
        """Decode a COPY_REPORT payload. Raises RemoteProtocolError."""
        fields = decode_json(payload)
        try:
            left = check_uint32(fields["regions_left"])
            return cls(left, decode_extents(fields["unreadable"]), decode_extents(fields["mismatches"]))
        except (KeyError, TypeError, ValueError) as error:
            raise RemoteProtocolError(f"the peer's copy report cannot be read: {error!r}", 0) from None
