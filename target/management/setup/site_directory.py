"""The state directory of a site that ``pairvol init`` or ``pairvol join`` has set up. [IO]"""

import fcntl
import os
import secrets
import ssl
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from hashlib import sha256

from msgspec import field

from storage_model.errors import UserError
from storage_model.formats import Stored, encode_json
from storage_model.options.address import Address, is_loopback
from storage_model.options.token import LIFETIME_SECONDS, SECRET_BYTES, JoinToken, certificate_fingerprint
from storage_model.process.listening_sockets import describe_listen_error, open_probe
from storage_model.process.locations import LOCK_FILE
from target.configuration.derivation import WEB_PASSWORD
from target.configuration.site_record import Setup
from target.network.tls import create_context
from target.replication.link.tls import names_array
from target.state.site_files import SiteFiles
from target.state.stored_format import check_is_current

MAX_TOKENS = 8
"""The number of issued tokens that are remembered. Issuing one more invalidates the oldest."""
JOINS_FILE = "setup.json"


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


class Joins(Stored, frozen=True):
    """The tokens that a site has issued or used. Unlike the site record, commands write this beside a running array."""

    issued: list[IssuedToken] = field(default_factory=list)
    pending_token: str = ""
    """The token of a join that has not completed."""
    files: dict[str, str] = field(default_factory=dict)
    """The backing stores that the pending join uses instead of the default files, by volume name."""
    joined_with: str = ""
    """The hash of the secret of the token with which this site has joined."""


def digest(secret: bytes) -> str:
    """Return the form in which a random secret is stored."""
    return sha256(secret).hexdigest()


class SiteDirectory(SiteFiles):
    """A state directory with its joins and its lock. Methods block, and raise UserError."""

    def load_joins(self) -> Joins:
        return self.load(Joins, JOINS_FILE, "remove it")

    def save_joins(self, joins: Joins) -> None:
        self.write_secret(JOINS_FILE, encode_json(joins))

    def issue_token(self, setup: Setup, outage: Outage | None = None) -> JoinToken:
        """Record and return a new token for the peer of ``setup``."""
        secret = secrets.token_bytes(SECRET_BYTES)
        expires_at = int(time.time()) + LIFETIME_SECONDS

        joins = self.load_joins()
        issued = [*joins.issued, IssuedToken(digest(secret), expires_at, outage)][-MAX_TOKENS:]
        self.save_joins(replace(joins, issued=issued))

        return JoinToken(
            issuer=setup.site,
            address=setup.link_address,
            fingerprint=certificate_fingerprint(ssl.PEM_cert_to_DER_cert(setup.key_pair.certificate)),
            serial=setup.peer_serial,
            expires_at=expires_at,
            is_replacement=outage is not None,
            secret=secret,
            target_name=find_shared_target_name(setup),
        )

    def provide_web_password(self, address: Address | None) -> None:
        """Generate the password of a web UI at ``address``, unless it has one or needs none."""
        if address is not None and not is_loopback(address.host) and self.read_secret(WEB_PASSWORD) is None:
            self.replace_web_password()

    def replace_web_password(self) -> None:
        self.write_secret(WEB_PASSWORD, secrets.token_urlsafe(24).encode())

    @contextmanager
    def try_lock(self) -> Iterator[bool]:
        """Create the directory, and keep an array from starting on it. Yield False if one is running already."""
        check_is_current(self.state_dir)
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
        create_context(is_server=False, trusted=certificate)
        der = ssl.PEM_cert_to_DER_cert(certificate)
    except ValueError, TypeError, ssl.SSLError:
        return False
    return certificate.count("-----BEGIN") == 1 and names_array(der, serial)


def check_is_local(host: str, option: str = "--address") -> None:
    """Raise UserError unless this machine can listen on ``host``."""
    try:
        open_probe(Address(host, 0)).close()
    except UnicodeError:
        raise UserError(f"{option} {host}: not an address", fix="give an address that ip address shows") from None
    except OSError as error:
        reason = describe_listen_error(error)
        raise UserError(f"{option} {host}: {reason}", fix="give an address that ip address shows") from None


def check_can_listen(host: str, listen_host: str) -> None:
    """Raise UserError unless this machine has the address of ``--listen`` or, if that is "", of ``--address``."""
    try:
        check_is_local(listen_host or host, "--listen" if listen_host else "--address")
    except UserError as error:
        raise (error if listen_host else error.followed_by("behind NAT, add --listen 0.0.0.0")) from None


def _try_flock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def name_target(site: str, serial: str) -> str:
    """Return the iSCSI target name of a site that does not share one, as was the default in version 0.2.0."""
    return f"iqn.2026-11.org.pairvol:{site.lower().replace('_', '-')}-{serial}"


def find_shared_target_name(setup: Setup) -> str:
    """Return the site's target name if it is that of both sites, and otherwise ""."""
    return "" if setup.iqn == name_target(setup.site, setup.serial) else setup.iqn
