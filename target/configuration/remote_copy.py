"""The ``[remote_copy]`` section: the addresses of the replication link and the locations of its credentials."""

from typing import Annotated, NamedTuple

from msgspec import Meta

from storage_model.errors import UserError
from storage_model.options.address import Address, peer_address
from target.configuration.schema import ADDRESS, NOT_A_KEY, OptionalPath, RecordedAs, Table
from target.configuration.volumes import NAME
from target.network.key_pair import KeyPair

SERIAL_PATTERN = r"\A[0-9]{5,12}\Z"
_PEER_SERIAL = Meta(
    pattern=SERIAL_PATTERN, description="the peer's serial number (5 to 12 digits, and different from array.serial)"
)


class LinkTlsConfig(NamedTuple):
    """The paths of the link's TLS files (PEM)."""

    certificate_file: str
    private_key_file: str
    ca_file: str


class RemoteCopyConfig(Table, frozen=True, kw_only=True):
    """The settings of the replication link. The array with the lower serial number connects; the other listens."""

    listen: Annotated[Address, ADDRESS]
    """The local address of the link."""
    peer: Annotated[Address, ADDRESS]
    """The peer's `listen` address."""
    second_peer: Annotated[Address | None, ADDRESS] = None
    """A second address of the peer, which is tried if `peer` fails. Use it while you move the peer to a new address."""
    peer_site: Annotated[str, NAME] = ""
    """The name of the peer's site."""
    peer_serial: Annotated[str, _PEER_SERIAL, RecordedAs("peer_serial")]
    """The peer's `serial`."""
    certificate_file: OptionalPath = None
    """This array's PEM certificate, with subjectAltName `URI:urn:pairvol:array:SERIAL`. TLS needs this key and the next
    two."""
    private_key_file: OptionalPath = None
    """The certificate's private key, without a passphrase."""
    ca_file: OptionalPath = None
    """The CA that signed the peer's certificate, or the peer's self-signed certificate."""
    insecure: bool = False
    """Whether to allow a link beyond loopback without TLS. Every client that reaches it can then pose as the peer."""
    peer_uid: Annotated[int, Meta(ge=0, le=0xFFFFFFFE)] | None = None
    """The peer's user ID, for a link on loopback without TLS. Root and this array's user are always admitted."""
    key_pair: Annotated[KeyPair | None, NOT_A_KEY] = None
    """With ``trusted``, this replaces the three files if the link comes from the site record."""
    trusted: Annotated[str, NOT_A_KEY] = ""

    @property
    def peer_addresses(self) -> tuple[Address, ...]:
        return (self.peer,) if self.second_peer is None else (self.peer, self.second_peer)

    @property
    def tls(self) -> LinkTlsConfig | None:
        """The TLS files, or None if the link has none."""
        if self.certificate_file is None or self.private_key_file is None or self.ca_file is None:
            return None
        return LinkTlsConfig(self.certificate_file, self.private_key_file, self.ca_file)

    @property
    def lacks_tls(self) -> bool:
        """True if the link has no TLS, and ``insecure`` does not accept that."""
        return self.tls is None and self.key_pair is None and not self.insecure

    @property
    def checks_peer_user(self) -> bool:
        """True if only the user at the other end of a connection identifies the peer."""
        return self.lacks_tls and all(map(is_local, (self.listen, *self.peer_addresses)))

    def check(self) -> None:
        keys = LinkTlsConfig._fields
        missing = [key for key in keys if getattr(self, key) is None]
        if 0 < len(missing) < len(keys):
            raise UserError(
                f"{self.origin.label(missing[0])} is missing: TLS needs {', '.join(keys)}",
                fix="set all of them, or none",
            )

    def check_peer_is_not(self, serial: str) -> None:
        """Raise UserError if ``peer_serial`` is ``serial``, the array's own number."""
        if self.peer_serial == serial:
            raise UserError(f"{self.origin.label('peer_serial')} = {serial!r} must be {_PEER_SERIAL.description}")


def is_local(address: Address) -> bool:
    """Return True for loopback. Any name but localhost may come to resolve to a network."""
    literal = peer_address(address.host)
    return address.host == "localhost" if literal is None else literal.is_loopback
