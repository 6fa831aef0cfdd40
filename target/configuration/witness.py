"""The ``[witness]`` section: the built-in witness or etcd cluster that decides which array takes over."""

from typing import Annotated
from urllib.parse import urlsplit

from storage_model.errors import UserError
from storage_model.options.secret import Secret, SecretSource
from target.configuration.schema import (
    NOT_A_KEY,
    Document,
    OptionalPath,
    OptionalVariable,
    Origin,
    Table,
    list_of,
    read_table,
)
from target.network.key_pair import KeyPair
from target.replication.witness.store import WitnessEndpoint

DEFAULT_PORT = 2379
MAX_ENDPOINTS = 16


def parse_endpoint(value: object, where: str) -> WitnessEndpoint:
    """Parse the URL of a witness. Raises UserError, prefixed with ``where``."""
    text = str(value)
    if "@" in text:  # not echoed, because the log and the event history would get the password
        raise UserError(
            f"{where}: a URL must not contain an account", fix="give the user and a password file separately"
        )
    if text.startswith("pw1") and text.isalnum():  # a token is secret, so it is not echoed either
        raise UserError(
            f"{where}: a witness token is not a URL",
            fix="omit [witness], and run pairvol witness set TOKEN once the arrays are connected with TLS",
        )

    try:
        url = urlsplit(text)
        port = url.port or DEFAULT_PORT
    except ValueError:
        url = urlsplit("")  # fails the check below
        port = 0
    if url.scheme not in ("http", "https") or not url.hostname or url.path.strip("/") or url.query:
        raise UserError(
            f"{where}: {text!r} is not the URL of an etcd member (http://HOST:{DEFAULT_PORT}, or https)",
            fix="give the scheme, the host and the port, and no path",
        )
    return WitnessEndpoint(url.hostname, port, url.scheme == "https")


class WitnessConfig(Table, frozen=True, kw_only=True):
    """The witness's endpoints, account and TLS files (PEM)."""

    endpoints: Annotated[tuple[WitnessEndpoint, ...], list_of(parse_endpoint, lambda endpoint: endpoint.url)]
    """The URL of the witness, or of up to 16 members of one etcd cluster, with `http` or `https`. The default port is
    2379."""
    user: str = ""
    """The etcd user, who needs `readwrite` on the prefix `pairvol/`. Requires a password."""
    password_file: OptionalPath = None
    """The file with the user's password."""
    password_env: OptionalVariable = None
    """The environment variable with the user's password."""
    ca_file: OptionalPath = None
    """The PEM file of the CA that signed etcd's certificate. Requires `https` endpoints. Default: the system's CAs."""
    certificate_file: OptionalPath = None
    """A PEM client certificate. Requires `private_key_file` and `https` endpoints."""
    private_key_file: OptionalPath = None
    """The client certificate's private key."""
    password_value: Annotated[Secret | None, NOT_A_KEY] = None
    """Like the next two fields, this replaces a file if the witness comes from the catalog."""
    trusted: Annotated[str | None, NOT_A_KEY] = None
    key_pair: Annotated[KeyPair | None, NOT_A_KEY] = None

    @property
    def urls(self) -> list[str]:
        return [endpoint.url for endpoint in self.endpoints]

    @property
    def password(self) -> SecretSource | None:
        return self.find_secret("password")

    def check(self) -> None:
        """Raise UserError if the endpoints, the TLS files or the account are incomplete."""
        label = self.origin.label
        spell = self.origin.spell
        if not 0 < len(self.endpoints) <= MAX_ENDPOINTS:
            raise UserError(f"{label('endpoints')} must name 1 to {MAX_ENDPOINTS} members of an etcd cluster")

        if (self.certificate_file is None) != (self.private_key_file is None):
            raise UserError(f"{label('certificate_file')} and {spell('private_key_file')} must be set together")
        has_tls_settings = self.ca_file or self.certificate_file or self.trusted or self.key_pair
        if has_tls_settings and not all(endpoint.tls for endpoint in self.endpoints):
            raise UserError(f"{label('endpoints')} must be https:// URLs if TLS files are set")

        if self.password_file is not None and self.password_env is not None:
            raise UserError(f"{label('password_file')} or password_env may be set, but not both")
        if bool(self.user) != (self.password is not None):
            keys = spell("password_file") if self.origin.is_option else "password_file or password_env"
            raise UserError(f"{label('user')} and a password ({keys}) must be set together")


def parse_witness(source: str, values: Document) -> WitnessConfig:
    """Parse ``[witness]``. Paths are relative to the directory of the file ``source``. Raises UserError."""
    return read_table(WitnessConfig, values, Origin(source, "witness"))
