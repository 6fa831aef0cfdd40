"""The settings and the certificate that make an array a vault. The functions block, and raise UserError. [IO]"""

import secrets
import ssl
from dataclasses import replace

from storage_model.errors import UserError
from storage_model.formats import Stored, Uint16, Unsigned
from storage_model.options.address import Address
from storage_model.options.token import SERVICE_SECRET_BYTES, VaultToken, certificate_fingerprint
from storage_model.process.locations import SECRETS_DIRECTORY
from storage_model.shell import format_command
from target.backup.model.policy import Rules
from target.backup.model.requests import FIRST_SOURCE
from target.catalog.retention import parse_retention
from target.configuration.site_record import Setup
from target.management.setup.options import DEFAULT_RETENTION, VAULT_PORT
from target.network.certificates import generate_service_certificate
from target.state.site_files import SiteFiles

CERTIFICATE_FILE = "vault.pem"
"""The certificate and its key, in the directory of secrets."""
_SETTINGS_FILE = "vault.json"


class Source(Stored, frozen=True):
    """An installation that may send backups. Its ``secret`` is empty if its token is revoked."""

    secret: bytes = b""
    quota_bytes: Unsigned = 0

    def with_new_secret(self) -> Source:
        return replace(self, secret=secrets.token_bytes(SERVICE_SECRET_BYTES))


class VaultSettings(Stored, frozen=True):
    """The address of a vault, its rules, and the contents of its tokens."""

    host: str
    port: Uint16
    rules: Rules
    fingerprint: bytes
    sources: dict[str, Source]
    listen_host: str = ""
    """Like ``listen_port``, this is set if NAT translates the address in the token."""
    listen_port: Uint16 = 0

    @property
    def listen(self) -> Address:
        return Address(self.listen_host or self.host, self.listen_port or self.port)

    @property
    def address(self) -> Address:
        return Address(self.host, self.port)

    def format_token(self, source: str) -> str:
        """Return the token of ``source``, or "" if it is revoked."""
        secret = self.sources[source].secret
        return VaultToken(self.address, self.fingerprint, secret).encode() if secret else ""


def load_settings(store: SiteFiles) -> VaultSettings | None:
    """Return the stored settings, or None if the array is not a vault. Raises UserError."""
    try:
        return None if (text := store.read_secret(_SETTINGS_FILE)) is None else VaultSettings.decode(text)
    except ValueError:  # its message could quote the secret
        raise UserError(
            f"{store.state_dir / SECRETS_DIRECTORY / _SETTINGS_FILE} is damaged",
            fix="delete it, and repeat pairvol init --vault with the same --keep",
        ) from None


def save_settings(store: SiteFiles, settings: VaultSettings) -> None:
    store.write_secret(_SETTINGS_FILE, settings.encode().encode())


def set_up_vault(
    files: SiteFiles, setup: Setup, port: int | None, listen_port: int | None, keep: str | None, *, is_stopped: bool
) -> VaultSettings:
    """Make the array a vault, or change its address. None selects the stored value, or else the default.

    Raises UserError.
    """
    host = setup.link_address.host
    old = load_settings(files)
    retention = parse_retention(keep or DEFAULT_RETENTION, "--keep")
    if old is not None and keep is not None and retention != old.rules.keep:
        fix = format_command("to change that, run pairvol backup vault --keep {}", keep)
        raise UserError(f"the vault keeps {old.rules.keep}", fix=fix)

    new = old or VaultSettings(host, VAULT_PORT, Rules(retention), b"", {FIRST_SOURCE: Source().with_new_secret()})
    listen_port = new.listen_port if listen_port is None else listen_port
    new = replace(new, host=host, port=port or new.port, listen_host=setup.listen_host, listen_port=listen_port)
    if new == old:
        return new

    if not is_stopped:
        raise UserError(f"an array is running on {files.state_dir}", fix="stop it, and repeat the command")
    if old is None:
        made = generate_service_certificate("vault", host)
        files.write_secret(CERTIFICATE_FILE, (made.certificate + made.private_key).encode())
        new = replace(new, fingerprint=certificate_fingerprint(ssl.PEM_cert_to_DER_cert(made.certificate)))
    save_settings(files, new)
    return new
