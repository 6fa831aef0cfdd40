"""The small files of a vault's directory: manifests, the record of damage, and the policy of a backup.

Each is a header line with the format's version and the SHA-256 of the rest, and then one line of JSON.
"""

import re
from hashlib import sha256
from typing import Annotated

from msgspec import Meta, field

from storage_model.formats import Stored, Unsigned
from target.backup.model.protocol import BeginRequest
from target.migrations.vault_records import VAULT_RECORDS, convert_record

FORMAT_VERSION = VAULT_RECORDS.latest
MAX_RECORD_BYTES = 16 << 20
REFERENCE_BYTES = 32
_MAGIC = b"pairvol-vault"
_HEADER = re.compile(_MAGIC + rb" ([0-9]{1,9}) ")


class Manifest(Stored, frozen=True):
    """A recovery point, or a checkpoint of a transfer. ``request`` has the source's description of it."""

    id: Annotated[str, Meta(pattern=r"\A[0-9a-f]{1,32}\Z")]
    request: BeginRequest
    started_at: Annotated[float, Meta(ge=0, le=1e11)]
    sent_bytes: Unsigned
    """The data that has arrived since the previous point."""
    roots: dict[str, Annotated[bytes, Meta(min_length=REFERENCE_BYTES, max_length=REFERENCE_BYTES)]]
    """The reference to the region tree of each volume, by name."""
    missing_regions: Unsigned = 0
    """The number of regions that the source could not read."""

    def validate(self) -> None:
        if self.roots.keys() != {each.name for each in self.request.volumes}:
            raise ValueError("its roots do not match its volumes")


class DamageRecord(Stored, frozen=True):
    """The known damage of one backup. A scrub finds all of it again if this record is lost."""

    lost: dict[str, dict[str, bytes]] = field(default_factory=dict)
    """A compressed bitmap of regions, by the file name of the manifest and by volume."""
    scrubbed_at: float = 0.0
    """The Unix time at which the last scheduled scrub ended."""


def encode_record(record: Stored, min_bytes: int = 0) -> bytes:
    """Return the content of a file with ``record``. Spaces pad it to ``min_bytes``."""
    body = record.encode().encode().ljust(min_bytes - len(_make_header(b"") + b"\n\n")) + b"\n"
    return _make_header(body) + b"\n" + body


def decode_record[RecordT: Stored](kind: type[RecordT], data: bytes, name: str) -> RecordT:
    """Parse the result of :func:`encode_record` of this or an earlier release, from the file ``name``.

    Raises ValueError with the reason if it is damaged, and UserError if a later release has written it.
    """
    header, _, body = data.partition(b"\n")
    match = _HEADER.match(header)
    if match is None or header != _make_header(body, number := int(match[1])):
        raise ValueError("its checksum is wrong")
    return kind.decode(convert_record(body, number, name))


def _make_header(body: bytes, number: int = FORMAT_VERSION) -> bytes:
    return b"%s %d %s" % (_MAGIC, number, sha256(body).hexdigest().encode())
