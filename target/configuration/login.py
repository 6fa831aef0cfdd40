"""The ``[login]`` section, which sets the target's values in the login negotiation (RFC 7143 §13)."""

from typing import Annotated

from msgspec import Meta, field

from storage_model.errors import UserError
from storage_model.quoting import quote
from storage_model.standards.iscsi_chap import MAX_BINARY_BYTES
from storage_model.standards.iscsi_text import NO, NONE, RESERVED_VALUES, YES
from target.configuration.schema import Converted, Table, one_of

MAX_ALIAS_BYTES = 255  # the limit of a text value (§6.1)
MIN_CHALLENGE_BYTES = 16  # the default for MD5; a shorter challenge would weaken CHAP

_Digest = Annotated[str | None, one_of({"CRC32C": "CRC32C", NONE: NONE})]
_YesOrNo = Annotated[str | None, one_of({YES: YES, NO: NO})]
# This length and MaxOutstandingR2T end below the RFC's maximum, because they determine a connection's memory use.
_BufferLength = Annotated[int | None, Meta(ge=512, le=256 << 10)]


class LoginConfig(Table, frozen=True, kw_only=True, rename="pascal"):
    """The values that replace the target's defaults for normal sessions. The keys are spelled as in RFC 7143."""

    data_digest: _Digest = None
    """`"CRC32C"` or `"None"`. An initiator that does not accept the value cannot log in.
    Default: the initiator's choice."""
    default_time2_wait: Annotated[int | None, Meta(ge=0, le=3600)] = None
    """The seconds that an initiator should wait before it reconnects, 0 to 3600. The higher value applies.
    Default: 0."""
    first_burst_length: _BufferLength = None
    """The bytes of unsolicited data per command, 512 to 262144. With more than 128 connections, the array offers less
    to new ones. Default: 262144."""
    header_digest: _Digest = None
    """Like `DataDigest`, for the headers of PDUs. Default: the initiator's choice."""
    immediate_data: _YesOrNo = None
    """`"No"` forbids data in the SCSI Command PDU, and `"Yes"` allows it. Default: Yes."""
    initial_r2t: _YesOrNo = field(name="InitialR2T", default=None)
    """`"Yes"` forbids unsolicited Data-Out PDUs, and `"No"` allows them. Default: No."""
    max_burst_length: Annotated[int | None, Meta(ge=512, le=(1 << 24) - 1)] = None
    """The bytes per R2T and per Data-In sequence, 512 to 16777215. It also limits `FirstBurstLength`.
    Default: 1048576."""
    max_outstanding_r2t: Annotated[int | None, Meta(ge=1, le=64)] = field(name="MaxOutstandingR2T", default=None)
    """The unanswered R2Ts per command, 1 to 64. Default: 8."""
    max_recv_data_segment_length: _BufferLength = None
    """The bytes of data in a PDU that the target receives, 512 to 262144. Default: 262144."""

    def check(self) -> None:
        first = self.first_burst_length
        maximum = self.max_burst_length
        if first and maximum and first > maximum:  # §13.14
            where = self.origin if self.origin.is_option else f"{self.origin.source}: [login]"
            raise UserError(
                f"{where}: FirstBurstLength={first} exceeds MaxBurstLength={maximum}", fix="lower or omit it"
            )


def _check_alias(text: str, where: str) -> str:
    if text in (NONE, *RESERVED_VALUES):
        raise UserError(f"{where} = {text!r} is a reserved value of iSCSI", fix="choose another alias")
    if not (text.isprintable() and 0 < len(text.encode()) <= MAX_ALIAS_BYTES):
        raise UserError(f"{where} = {quote(text)} must be printable text of 1 to {MAX_ALIAS_BYTES} bytes")
    return text


class LoginSection(LoginConfig, frozen=True, kw_only=True, rename="pascal"):
    """The whole section, which adds the settings that a device profile does not record."""

    chap_challenge_length: Annotated[int | None, Meta(ge=MIN_CHALLENGE_BYTES, le=MAX_BINARY_BYTES)] = None
    """The bytes of the target's CHAP challenge, 16 to 1024, in discovery too. Default: the length of the hash."""
    discovery_data_digest: _Digest = None
    """Like `DataDigest`, for discovery sessions. Default: the initiator's choice."""
    discovery_header_digest: _Digest = None
    """Like `HeaderDigest`, for discovery sessions. Default: the initiator's choice."""
    target_alias: Annotated[str | None, Converted(_check_alias)] = None
    """A name for people, of at most 255 bytes, which the target declares in its first Login Response."""

    @property
    def discovery_keys(self) -> tuple[tuple[str, str], ...]:
        """The keys that replace the target's defaults for discovery sessions, with their values as login text."""
        digests = {"HeaderDigest": self.discovery_header_digest, "DataDigest": self.discovery_data_digest}
        return tuple((key, value) for key, value in digests.items() if value is not None)
