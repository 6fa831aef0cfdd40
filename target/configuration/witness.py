"""Parsing of ``[witness]``: the etcd cluster that decides which array takes over a stretched pair."""

from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit

from storage_model.errors import UserError
from storage_model.options.secret import SecretSource
from target.configuration.table import ConfigTable
from target.replication.witness.registers import Endpoint

DEFAULT_PORT = 2379
MAX_ENDPOINTS = 16


@dataclass(frozen=True, slots=True)
class WitnessConfig:
    """The witness's endpoints, TLS files (PEM) and account. ``where`` is the prefix of their keys in error messages."""

    endpoints: tuple[Endpoint, ...]
    ca_file: str | None = None
    certificate_file: str | None = None
    private_key_file: str | None = None
    user: str = ""
    password: SecretSource | None = None
    where: str = field(default="", compare=False)

    @property
    def urls(self) -> list[str]:
        return [endpoint.url for endpoint in self.endpoints]


def parse_witness(source: str, values: dict[str, Any]) -> WitnessConfig:
    """Parse ``[witness]``. Paths are relative to the directory of the file ``source``. Raises UserError."""
    table = ConfigTable(source, "witness", values)
    texts = table.take("endpoints", list, required=True)
    if not 0 < len(texts) <= MAX_ENDPOINTS:
        raise UserError(f"{table.key_location('endpoints')} must name 1 to {MAX_ENDPOINTS} members of an etcd cluster")
    endpoints = tuple(_parse_endpoint(str(text), table.key_location("endpoints")) for text in texts)
    files = {key: table.take(key, str) for key in ("ca_file", "certificate_file", "private_key_file")}
    ca, certificate, private_key = (None if file is None else table.resolve_path(file) for file in files.values())
    if (certificate is None) != (private_key is None):
        raise UserError(f"{table.key_location('certificate_file')} and private_key_file must be set together")
    if any(files.values()) and not all(endpoint.tls for endpoint in endpoints):
        raise UserError(f"{table.key_location('endpoints')} must be https:// URLs if TLS files are set")
    user = table.take("user", str, "")
    password = table.take_secret("password")
    if bool(user) != (password is not None):
        raise UserError(
            f"{table.key_location('user')} and a password (password_file or password_env) must be set together"
        )
    table.reject_unknown_keys()
    return WitnessConfig(endpoints, ca, certificate, private_key, user, password, table.key_location(""))


def _parse_endpoint(text: str, where: str) -> Endpoint:
    if "@" in text:  # not echoed, because the log and the event history would get the password
        raise UserError(
            f"{where}: a URL must not contain an account", fix="give the user and a password file separately"
        )
    try:
        url = urlsplit(text)
        port = url.port or DEFAULT_PORT
    except ValueError:
        url, port = urlsplit(""), 0
    if url.scheme not in ("http", "https") or not url.hostname or url.path.strip("/") or url.query:
        raise UserError(f"{where}: {text!r} is not the URL of an etcd member (http://HOST:{DEFAULT_PORT}, or https)")
    return Endpoint(url.hostname, port, url.scheme == "https")
