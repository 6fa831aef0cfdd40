"""The sections for monitoring: ``[events]``, the MQTT broker, and ``[http]``, the web UI and the metrics."""

import re
from typing import Annotated

from msgspec import field

from storage_model.errors import UserError
from storage_model.options.address import Address, peer_address
from storage_model.options.broker import Broker, parse_broker
from storage_model.options.secret import SecretSource
from target.configuration.schema import ADDRESS, RELOADABLE, Converted, OptionalPath, Table, list_of, write_table


def _check_requires(table: Table, key: str, shown: str, example: str) -> None:
    """Raise UserError if ``table`` has any key without ``key``, which the message calls ``shown``."""
    values = write_table(table)
    if values and key not in values:
        raise UserError(
            f"{table.origin.label(next(iter(values)))} requires {shown}",
            fix=f"add that, with a value such as {example}",
        )


def _normalise_broker_url(url: str, where: str) -> str:
    try:
        return parse_broker(url, {}).url
    except UserError:
        return url  # EventsConfig.check reports it, because the fix may name other keys


class EventsConfig(Table, frozen=True, kw_only=True):
    """The MQTT broker's settings. ``parse_broker``, which the shim also uses, validates them."""

    url: Annotated[str | None, Converted(_normalise_broker_url)] = field(name="broker", default=None)
    """`mqtt://HOST:1883`, or `mqtts://USER@HOST:8883` for TLS. The user and the port are optional."""
    password_file: OptionalPath = None
    """The file with the user's password."""
    password_env: str | None = None
    """The environment variable with the user's password."""
    ca_file: OptionalPath = None
    """The PEM file of the CA that signed the broker's certificate. Default: the system's CAs."""
    certificate_file: OptionalPath = None
    """A PEM client certificate. Requires `private_key_file`."""
    private_key_file: OptionalPath = None
    """The client certificate's private key."""
    password: str | None = None  # always rejected, with a better message than an unknown key gets

    def make_broker(self) -> Broker | None:
        """Return the broker, or None if there is none. Raises UserError."""
        settings = {key: value for key, value in write_table(self).items() if key != "broker"}
        return None if self.url is None else parse_broker(self.url, settings, self.origin.label)

    def check(self) -> None:
        _check_requires(self, "broker", self.origin.path("broker"), "mqtts://192.0.2.9")
        self.make_broker()


def _check_url(text: str, where: str) -> str:
    if not text.startswith(("http://", "https://")):
        raise UserError(f"{where}: {text!r} is not a URL such as http://192.0.2.1:8080")
    return text


def _check_host(name: object, where: str) -> str:
    if not isinstance(name, str) or not re.fullmatch(r"[\w.-]+", name, re.ASCII):
        raise UserError(f"{where}: {name!r} is not a DNS name without a port, such as san.example.org")
    return name


def _normalise_host(name: str) -> str:
    return name.lower().removesuffix(".")


class WebConfig(Table, frozen=True, kw_only=True):
    """The web UI's settings."""

    listen: Annotated[Address | None, ADDRESS] = None
    """The listening address (`--http`). Without it there is no web UI."""
    token_file: OptionalPath = None
    """The file with the password. Required unless `listen` is a loopback address."""
    peer_url: Annotated[str, Converted(_check_url)] = field(name="other", default="")
    """The URL of the peer's web UI, which must have the same password. With it, the page shows the
    peer even while the link is down."""
    hosts: Annotated[tuple[str, ...] | None, list_of(_check_host), RELOADABLE] = None
    """The [DNS names](security.md#web-ui) under which browsers open the web UI. IP
    addresses, `localhost` and the name in `listen` need no entry."""

    @property
    def address(self) -> Address:
        """The listening address of a web UI that is enabled."""
        assert self.listen is not None
        return self.listen

    @property
    def token(self) -> SecretSource | None:
        return self.find_secret("token")

    def accepts_host(self, name: str) -> bool:
        """Return whether a request may have the host ``name``. Other names may stem from DNS rebinding."""
        known = map(_normalise_host, ("localhost", self.address.host, *(self.hosts or ())))
        return peer_address(name) is not None or _normalise_host(name) in known

    def check_is_enabled(self) -> None:
        """Raise UserError if there are settings, but no address. The site record may add one after the parser."""
        _check_requires(self, "listen", self.origin.label("listen"), "127.0.0.1:8080")
