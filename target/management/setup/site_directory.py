"""The state directory of a site that ``pairvol init`` or ``pairvol join`` has set up. [IO]"""

import errno
import fcntl
import os
import secrets
import socket
import ssl
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

from msgspec import field

from storage_model.errors import UserError, fix_for_file
from storage_model.formats import Stored, encode_json
from storage_model.options.address import Address, is_loopback
from storage_model.options.token import LIFETIME_SECONDS, SECRET_BYTES, JoinToken, certificate_fingerprint
from storage_model.process.locations import LOCK_FILE
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from target.configuration.portals import DEFAULT_GROUP_TAG
from target.configuration.schema import Document
from target.network.key_pair import KeyPair
from target.replication.link.tls import generate_certificate, names_array
from target.state.drop_in_store import SECRETS_DIRECTORY, DropInStore
from target.state.metadata_store import check_state_format

MAX_TOKENS = 8
"""The number of issued tokens that are remembered. Issuing one more invalidates the oldest."""
ADMIN_USER = "admin"
_RECORD = "setup.json"

# File names in the directory of secrets.
CERTIFICATE = "link.crt"
PRIVATE_KEY = "link.key"
PEER_CERTIFICATE = "link-peer.crt"
ADMIN_SECRET = "admin.chap"  # noqa: S105 - a file name
WEB_PASSWORD = "http.token"  # noqa: S105 - a file name


class Outage(Stored, frozen=True):
    """The outage of the peer for which a replacement token is valid."""

    generation: int
    """The issuer's generation number, which increases as soon as the peer connects again."""
    abandoned_pairs: tuple[str, ...] = ()
    """The pairs for which the operator has accepted that the issuer has no usable replica."""


class IssuedToken(Stored, frozen=True):
    """The issuer's record of a token. ``digest`` is the hash of its secret, and ``outage`` None for a first join."""

    digest: str
    expires_at: int
    outage: Outage | None = None
    used_by: str = ""
    """The hash of the retry secret of the site that has used the token. Only that site may use it again."""

    @property
    def name(self) -> str:
        """The token's name in ``site list --credentials``."""
        return self.digest[:8]

    def has_outage_ended(self, generation: int) -> bool:
        """Return True if a peer has connected since a replacement token was issued. ``generation`` is the issuer's."""
        return self.outage is not None and self.outage.generation != generation


class SetupRecord(Stored, frozen=True):
    """The part of a site's setup that is not configuration."""

    listen: str = ""
    """The address of the link, until ``link.toml`` exists."""
    issued: list[IssuedToken] = field(default_factory=list)
    pending_token: str = ""
    """The token of a join that has not completed."""
    files: dict[str, str] = field(default_factory=dict)
    """The backing stores that the pending join uses instead of the default files, by volume name."""
    joined_with: str = ""
    """The hash of the secret of the token with which this site has joined."""


def generate_secret() -> str:
    """Return a random secret for the administrator or the web UI."""
    return secrets.token_urlsafe(24)


def digest(secret: bytes) -> str:
    """Return the form in which a random secret is stored."""
    return sha256(secret).hexdigest()


class SiteDirectory(DropInStore):
    """A state directory with its setup record and its link certificate. Methods block, and raise UserError."""

    def store_secrets(self, files: Iterable[tuple[str, bytes]]) -> None:
        """Write secret files, given as (name, contents)."""
        for name, data in files:
            self.write_secret(name, data)

    def load_record(self) -> SetupRecord:
        """Return the setup record, which is empty if there is none."""
        try:
            return SetupRecord.decode(self.read_secret(_RECORD) or "{}")
        except ValueError:
            raise UserError(f"{self.state_dir / SECRETS_DIRECTORY / _RECORD} is damaged", fix="remove it") from None

    def save_record(self, record: SetupRecord) -> None:
        self.write_secret(_RECORD, encode_json(record))

    def load_certificate(self, serial: str) -> KeyPair | None:
        """Return the key and certificate that the setup has generated for the array ``serial``, if any."""
        certificate, key = self.read_secret(CERTIFICATE), self.read_secret(PRIVATE_KEY)
        if not (certificate and key) or not is_certificate_for(certificate.decode(errors="replace"), serial):
            return None
        return KeyPair(certificate.decode(), key.decode())

    def load_link_certificate(self, link: Document | None) -> KeyPair:
        """Return the key and certificate that ``[remote_copy]`` names, or those of the setup if ``link`` is None."""
        files = link or link_document("", "", "", "")["remote_copy"]
        paths = (self.state_dir / files[key] for key in ("certificate_file", "private_key_file"))
        return KeyPair(*(read_file(path).decode(errors="replace") for path in paths))

    def create_certificate(self, serial: str) -> KeyPair:
        """Generate and store a key and a certificate. The certificate is written last, and marks the pair as valid."""
        made = generate_certificate(serial)
        self.write_secret(CERTIFICATE, None)
        self.write_secret(PRIVATE_KEY, made.private_key.encode())
        self.write_secret(CERTIFICATE, made.certificate.encode())
        return made

    def issue_token(self, site: Document, listen: Address, certificate: str, outage: Outage | None = None) -> JoinToken:
        """Record and return a new token. ``site`` is ``site.toml``, and ``certificate`` this array's, in PEM format."""
        secret, expires_at = secrets.token_bytes(SECRET_BYTES), int(time.time()) + LIFETIME_SECONDS
        record = self.load_record()
        issued = [*record.issued, IssuedToken(digest(secret), expires_at, outage)][-MAX_TOKENS:]
        self.save_record(replace(record, issued=issued))
        fingerprint = certificate_fingerprint(ssl.PEM_cert_to_DER_cert(certificate))
        name, serial = site["array"]["site"], peer_serial_of(site["array"]["serial"])
        return JoinToken(
            name, listen, fingerprint, serial, expires_at, outage is not None, secret, find_shared_target_name(site)
        )

    @contextmanager
    def try_lock(self) -> Iterator[bool]:
        """Create the directory, and keep an array from starting on it. Yield False if one is running already."""
        check_state_format(self.state_dir)
        try:
            self.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
            lock = os.open(self.state_dir / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        except OSError as error:
            reason = "not a directory" if isinstance(error, FileExistsError) else error.strerror
            raise UserError(
                f"state directory {self.state_dir}: {reason}", fix="choose another with --state-dir"
            ) from None
        try:
            self.give_to_owner(lock)
            yield _try_flock(lock)
        finally:
            os.close(lock)


def is_certificate_for(certificate: str, serial: str) -> bool:
    """Return True if ``certificate`` is one certificate in PEM format that names the array ``serial``."""
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=certificate)
        der = ssl.PEM_cert_to_DER_cert(certificate)
    except (ValueError, TypeError, ssl.SSLError):
        return False
    return certificate.count("-----BEGIN") == 1 and names_array(der, serial)


def check_is_local(host: str, option: str = "--address") -> None:
    """Raise UserError unless this machine can listen on ``host``."""
    try:
        family, kind, _, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
    except UnicodeError:
        raise UserError(f"{option} {host}: not an address", fix="give an address that ip address shows") from None
    except OSError as error:
        reason = "not an address of this machine" if error.errno == errno.EADDRNOTAVAIL else error.strerror
        raise UserError(f"{option} {host}: {reason}", fix="give an address that ip address shows") from None


def _try_flock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def read_file(path: str | Path) -> bytes:
    """Return the contents of a file. Raises UserError."""
    try:
        return Path(path).read_bytes()
    except OSError as error:
        raise UserError(f"{path}: {error.strerror}", fix=fix_for_file(error)) from None


def peer_serial_of(serial: str) -> str:
    """Return the serial number of the other site."""
    return str(int(serial) ^ 1)


def site_document(site: str, serial: str, portal: Address, http: Address | None, target_name: str) -> Document:
    """Return ``site.toml``. The sites get different portal group tags, because ALUA identifies them by their tags.

    The first site has an even serial number and the second site the next one. The serial number also determines the
    portal group tag, so a token tells a joining site its whole identity. An empty ``target_name`` selects the default.
    """
    array = {"site": site, "serial": serial, "iqn": target_name or _default_target_name(site, serial)}
    document: Document = {"array": array | {"portals": [str(portal)]}}
    if int(serial) % 2:
        groups = [{"tag": DEFAULT_GROUP_TAG + 1, "portals": [str(portal)]}]
        document = {"array": array | {"portals": []}, "portal_groups": groups}
    if http is not None:
        password = {} if is_loopback(http.host) else {"token_file": f"secrets/{WEB_PASSWORD}"}
        document["http"] = {"listen": str(http), **password}
    return document


def _default_target_name(site: str, serial: str) -> str:
    return f"iqn.2026-11.org.pairvol:{site.lower().replace('_', '-')}-{serial}"


def find_shared_target_name(site: Document) -> str:
    """Return the target name in ``site.toml`` if it was chosen for both sites, and otherwise ""."""
    array = site["array"]
    return "" if array["iqn"] == _default_target_name(array["site"], array["serial"]) else str(array["iqn"])


def portal_of(site: Document) -> str:
    """Return the iSCSI address in ``site.toml``."""
    return str((site["array"]["portals"] or site["portal_groups"][0]["portals"])[0])


def link_document(listen: str, peer: str, peer_site: str, peer_serial: str) -> Document:
    """Return ``link.toml``."""
    files = {"certificate_file": CERTIFICATE, "private_key_file": PRIVATE_KEY, "ca_file": PEER_CERTIFICATE}
    link = {"listen": listen, "peer": peer, "peer_site": peer_site, "peer_serial": peer_serial, "wait_for_peer": True}
    return {"remote_copy": link | {key: f"secrets/{name}" for key, name in files.items()}}


def admin_document() -> Document:
    """Return ``admin.toml``. Because this rule exists, an initiator that matches no rule cannot log in."""
    account = {"chap_user": ADMIN_USER, "chap_secret_file": f"secrets/{ADMIN_SECRET}"}
    return {"access": [{"initiator": ADMIN_INITIATOR_NAME, "admin": True, **account}]}
