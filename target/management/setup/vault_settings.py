"""The settings and the certificate that make an array a vault. The functions block, and raise UserError. [IO]"""

import secrets
import ssl
from dataclasses import replace

from storage_model.errors import UserError
from storage_model.formats import Stored, Uint16
from storage_model.options.address import Address
from storage_model.options.token import SERVICE_SECRET_BYTES, VaultToken, certificate_fingerprint
from target.management.setup.options import DEFAULT_RETENTION, VAULT_PORT
from target.network.certificates import generate_service_certificate
from target.state.drop_in_store import SECRETS_DIRECTORY, DropInStore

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

    @property
    def token(self) -> VaultToken:
        return VaultToken(Address(self.host, self.port), self.fingerprint, self.secret)

    def with_new_secret(self) -> "VaultSettings":
        return replace(self, secret=secrets.token_bytes(SERVICE_SECRET_BYTES))


def load_settings(store: DropInStore) -> VaultSettings | None:
    """Return the stored settings, or None if the array is not a vault."""
    try:
        return None if (text := store.read_secret(_SETTINGS_FILE)) is None else VaultSettings.decode(text)
    except ValueError:  # its message could quote the secret
        raise UserError(
            f"{store.state_dir / SECRETS_DIRECTORY / _SETTINGS_FILE} is damaged",
            fix="delete it, and repeat pairvol init --vault with the same --keep",
        ) from None


def save_settings(store: DropInStore, settings: VaultSettings) -> None:
    store.write_secret(_SETTINGS_FILE, settings.encode().encode())


def set_up_vault(
    store: DropInStore, host: str, port: int | None, keep: str | None, *, is_stopped: bool
) -> VaultSettings:
    """Make the array a vault, or change its address. None selects the stored value, or else the default."""
    if (old := load_settings(store)) is not None:
        if keep not in (None, old.keep):
            raise UserError(
                f"the vault keeps {old.keep}", fix=f"to change that, run pairvol backup vault --keep {keep}"
            )
        if host == old.host and port in (None, old.port):
            return old
    if not is_stopped:
        raise UserError(f"an array is running on {store.state_dir}", fix="stop it, and repeat the command")
    if old is None:
        made = generate_service_certificate("vault", host)
        store.write_secret(CERTIFICATE_FILE, (made.certificate + made.private_key).encode())
        fingerprint = certificate_fingerprint(ssl.PEM_cert_to_DER_cert(made.certificate))
        old = VaultSettings(host, VAULT_PORT, keep or DEFAULT_RETENTION, fingerprint, b"").with_new_secret()
    save_settings(store, settings := replace(old, host=host, port=port or old.port))
    return settings
