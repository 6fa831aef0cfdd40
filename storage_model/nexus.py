"""The I_T nexus, which identifies an initiator port and a target port (SAM-5 4.7.2, RFC 7143 §4.4.4)."""

import unicodedata
from typing import Annotated

from msgspec import Meta
from msgspec.structs import force_setattr

from storage_model.formats import Stored, Uint16, required

MAX_NAME_BYTES = 223
"""Maximum length of an iSCSI name in UTF-8 (RFC 7143 §4.2.7.1)."""
ANY_ISID = bytes(6)
"""The ISID of an owner that is named without a session. The first session of that host inherits the ownership."""


def normalise_name(name: str) -> str:
    """Return the canonical form of an iSCSI name: NFKC and lower case (RFC 7143 §4.2.7.1, RFC 3722).

    NFKC is applied before lowercasing, because it maps some caseless symbols to capitals, and again afterwards, because
    some letters compose with their accents only in lower case.
    """
    return unicodedata.normalize("NFKC", unicodedata.normalize("NFKC", name).lower())


def is_full_name(name: str) -> bool:
    """Return True if the normalised ``name`` starts with the type designator of an iSCSI name (RFC 7143 §4.2.7.3)."""
    return name.startswith(("iqn.", "eui.", "naa."))


def shorten_name(name: str) -> str:
    """Return the part of an iSCSI name after the colon, or all of a name that has none."""
    return name.partition(":")[2] or name


def is_valid_name_length(name: str) -> bool:
    """Return True if the name fits ``MAX_NAME_BYTES`` both before and after normalisation.

    Normalisation can make a name eleven times as long. The raw length is checked first, because normalisation can take
    quadratic time.
    """
    return len(name.encode()) <= MAX_NAME_BYTES and len(normalise_name(name).encode()) <= MAX_NAME_BYTES


class ITNexus(Stored, order=True, frozen=True):
    """The combination of one initiator port and one target port.

    Reservations and pair ownership belong to a nexus, not to a session object. A new login to the same target port with
    the same initiator name and ISID is the same nexus.

    ``initiator_name`` is the iSCSI name, stored in the form of :func:`normalise_name` so that equivalent spellings
    match (RFC 7143 §4.2.7.3), also in claims and TransportIDs. ``isid`` has six bytes. ``target_port`` is the relative
    target port identifier.
    """

    initiator_name: str
    isid: Annotated[bytes, Meta(min_length=6, max_length=6)]
    target_port: Uint16 = required(1)

    def __post_init__(self) -> None:
        force_setattr(self, "initiator_name", normalise_name(self.initiator_name))

    @property
    def initiator_port_name(self) -> str:
        """The SCSI initiator port name, ``<name>,i,0x<isid>`` (RFC 7143 §4.4.4)."""
        return f"{self.initiator_name},i,0x{self.isid.hex()}"

    def __str__(self) -> str:
        return f"{self.initiator_port_name} -> port {self.target_port}"
