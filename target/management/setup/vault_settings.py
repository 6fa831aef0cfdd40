"""The settings and the certificate that make an array a vault. The functions block, and raise UserError. [IO]"""

import secrets
import ssl
from dataclasses import replace

from storage_model.errors import UserError
from storage_model.formats import Stored, Uint16
from storage_model.options.address import Address
from storage_model.options.token import SERVICE_SECRET_BYTES, VaultToken, certificate_fingerprint
from storage_model.process.locations import SECRETS_DIRECTORY
from target.configuration.site_record import Setup
from target.management.setup.options import DEFAULT_RETENTION, VAULT_PORT
from target.network.certificates import generate_service_certificate
from target.state.site_files import SiteFiles

CERTIFICATE_FILE = "vault.pem"
"""The certificate and its key, in the directory of secrets."""
_SETTINGS_FILE = "vault.json"


class VaultSettings(Stored, frozen=True):
    """The address of a vault, its retention as the operator has written it, and the contents of its token."""

    host: str
    port: Uint16
    keep: str
    fingerprint: bytes
    secret: bytes
    listen_host: str = ""
    """Like ``listen_port``, this is set if NAT translates the address in the token."""
    listen_port: Uint16 = 0

    @property
    def listen(self) -> Address:
        return Address(self.listen_host or self.host, self.listen_port or self.port)

    @property
    def token(self) -> VaultToken:
        return VaultToken(Address(self.host, self.port), self.fingerprint, self.secret)

    def with_new_secret(self) -> "VaultSettings":
        return replace(self, secret=secrets.token_bytes(SERVICE_SECRET_BYTES))


def load_settings(store: SiteFiles) -> VaultSettings | None:
    """Return the stored settings, or None if the array is not a vault."""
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
    """Make the array a vault, or change its address. None selects the stored value, or else the default."""
    host = setup.link_address.host
    old = load_settings(files)
    if old is not None and keep not in (None, old.keep):
        raise UserError(f"the vault keeps {old.keep}", fix=f"to change that, run pairvol backup vault --keep {keep}")
    new = old or VaultSettings(host, VAULT_PORT, keep or DEFAULT_RETENTION, b"", b"").with_new_secret()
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
