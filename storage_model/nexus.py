"""The I_T nexus, which identifies an initiator port and a target port (SAM-5 4.7.2, RFC 7143 §4.4.4)."""

import unicodedata
from dataclasses import dataclass

MAX_NAME_BYTES = 223
"""Maximum length of an iSCSI name in UTF-8 (RFC 7143 §4.2.7.1)."""


def normalise_name(name: str) -> str:
    """Return the canonical form of an iSCSI name: NFKC and lower case (RFC 7143 §4.2.7.1, RFC 3722).

    NFKC is applied before lowercasing, because it maps some caseless symbols to capitals, and again afterwards, because
    some letters compose with their accents only in lower case.
    """
    return unicodedata.normalize("NFKC", unicodedata.normalize("NFKC", name).lower())


def is_valid_name_length(name: str) -> bool:
    """Return True if the name fits ``MAX_NAME_BYTES`` both before and after normalisation.

    Normalisation can make a name eleven times as long. The raw length is checked first, because normalisation can take
    quadratic time.
    """
    return len(name.encode()) <= MAX_NAME_BYTES and len(normalise_name(name).encode()) <= MAX_NAME_BYTES


@dataclass(frozen=True, slots=True)
class ITNexus:
    """The combination of one initiator port and one target port.

    Reservations and pair ownership belong to a nexus, not to a session object. A new login to the same target port with
    the same initiator name and ISID is the same nexus.

    ``initiator_name`` is the iSCSI name, stored in the form of :func:`normalise_name` so that equivalent spellings
    match (RFC 7143 §4.2.7.3), also in claims and TransportIDs. ``isid`` has six bytes. ``target_port`` is the relative
    target port identifier.
    """

    initiator_name: str
    isid: bytes
    target_port: int = 1

    def __post_init__(self) -> None:
        object.__setattr__(self, "initiator_name", normalise_name(self.initiator_name))

    @property
    def initiator_port_name(self) -> str:
        """The SCSI initiator port name, ``<name>,i,0x<isid>`` (RFC 7143 §4.4.4)."""
        return f"{self.initiator_name},i,0x{self.isid.hex()}"

    def __str__(self) -> str:
        return f"{self.initiator_port_name} -> port {self.target_port}"


def nexus_to_json(nexus: ITNexus) -> list[object]:
    """Return the JSON form of a nexus: ``[initiator name, ISID in hexadecimal, target port]``."""
    return [nexus.initiator_name, nexus.isid.hex(), nexus.target_port]


def nexus_from_json(name: object, isid: str, port: object) -> ITNexus:
    """Build a nexus from the elements of :func:`nexus_to_json`. Raises ``ValueError`` for invalid values."""
    if not isinstance(port, int) or not 0 <= port <= 0xFFFF or len(isid) != 12:
        raise ValueError(
            f"{name!r}, {isid!r}, {port!r} is not a nexus: expected an initiator name, a 12-digit ISID and a 16-bit"
            " port number"
        )
    return ITNexus(str(name), bytes.fromhex(isid), port)


def check_uint32(number: object) -> int:
    """Return ``number`` if it is an unsigned 32-bit integer. Raises ``ValueError`` otherwise."""
    if not isinstance(number, int) or not 0 <= number <= 0xFFFFFFFF:
        raise ValueError(f"{number!r} is not a 32-bit number")
    return number
