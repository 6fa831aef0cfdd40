"""MQTT broker settings: a URL (``mqtt://host``, ``mqtts://user@host:8883``), password source and TLS files."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from urllib.parse import quote, unquote, urlsplit

from storage_model.errors import UserError
from storage_model.options.address import format_address, is_host
from storage_model.options.secret import is_env_var_name

BROKER_KEYS = {
    "password_file": ("FILE", "file with the broker password, readable only by its owner"),
    "password_env": ("NAME", "environment variable with the broker password"),
    "ca_file": ("FILE", "CA certificates (PEM) to verify an mqtts:// broker (default: the system's)"),
    "certificate_file": ("FILE", "client certificate (PEM), if the broker requires one"),
    "private_key_file": ("FILE", "private key of the client certificate, readable only by its owner"),
}
"""The optional settings besides the URL, each with its metavar and ``--help`` text."""
FORBIDDEN_KEY = "password"
"""The key for an inline broker password, which is not allowed. The error for it must not echo the value."""
_DEFAULT_PORTS = {"mqtt": 1883, "mqtts": 8883}


def broker_flag(key: str) -> str:
    """Return the command-line option for a configuration key. The key ``broker`` is the URL."""
    return "--broker" if key == "broker" else "--broker-" + key.replace("_", "-")


@dataclass(frozen=True, slots=True)
class Broker:
    """The address of an MQTT broker and the locations of its credentials.

    ``key_label`` maps a key to the option or configuration key to show in error messages.
    """

    host: str
    port: int
    tls: bool = False
    user: str | None = None
    password_file: str | None = None
    password_env: str | None = None
    ca_file: str | None = None
    certificate_file: str | None = None
    private_key_file: str | None = None
    key_label: Callable[[str], str] = field(default=broker_flag, compare=False, repr=False)

    def __str__(self) -> str:
        return format_address((self.host, self.port))

    @property
    def url(self) -> str:
        user = "" if self.user is None else f"{quote(self.user, safe='', errors='replace')}@"
        return f"{'mqtts' if self.tls else 'mqtt'}://{user}{self}"


def parse_broker(url: str, values: Mapping[str, str | None], where: Callable[[str], str] = broker_flag) -> Broker:
    """Validate a broker URL and its settings (``values``). Raises UserError, which never contains a password.

    ``where`` returns the name under which the user has set a key, such as a command-line flag, for error messages.
    """
    if values.get(FORBIDDEN_KEY) is not None:
        raise _inline_password_error(where(FORBIDDEN_KEY), where)

    tls, user, host, port = _parse_url(url, where)
    given = {key: value for key, value in values.items() if value is not None}

    if "password_file" in given and "password_env" in given:
        raise UserError(f"set {where('password_file')} or {where('password_env')}, not both")
    # Do not echo the value, because it may be the password itself.
    if "password_env" in given and not is_env_var_name(given["password_env"]):
        raise UserError(f"{where('password_env')} must be the name of an environment variable")

    for key in given:
        # The keys password_file and password_env have this prefix. All other keys name TLS files.
        is_password_source = key.startswith(FORBIDDEN_KEY)
        if is_password_source and user is None:
            raise UserError(f"{where(key)} requires a user name in {where('broker')}: mqtts://USER@HOST")
        if not is_password_source and not tls:
            raise UserError(f"{where(key)} requires TLS: {where('broker')} must begin with mqtts://")
    if ("certificate_file" in given) != ("private_key_file" in given):
        raise UserError(f"{where('certificate_file')} and {where('private_key_file')} must be set together")

    return Broker(host, port, tls, user, **given, key_label=where)


def broker_from_arguments(options: Mapping[str, str | None]) -> Broker | None:
    """Build a Broker from parsed ``--broker*`` options; return None without ``--broker``. Raises UserError."""
    values = {key: options[f"broker_{key}"] for key in (*BROKER_KEYS, FORBIDDEN_KEY)}
    url = options["broker"]
    if url is not None:
        return parse_broker(url, values)
    for key, value in values.items():
        if value is not None:
            raise UserError(
                f"{broker_flag(key)} requires --broker", fix="add --broker with its URL, such as mqtts://192.0.2.9"
            )
    return None


def _inline_password_error(label: str, where: Callable[[str], str]) -> UserError:
    alternatives = f"{where('password_file')} or {where('password_env')}"
    return UserError(f"{label}: inline passwords are rejected because others can read them", fix=f"use {alternatives}")


def _parse_url(url: str, where: Callable[[str], str]) -> tuple[bool, str | None, str, int]:
    """Return whether a broker URL selects TLS, and its user, host and port. Raises UserError."""
    shown = f"…@{url.rpartition('@')[2]}" if "@" in url else url  # the part before @ may contain a password
    invalid_url = UserError(
        f"{where('broker')}: {shown!r} is not a broker URL (mqtt://host:port or mqtts://user@host:port)"
    )

    try:
        parts = urlsplit(url)
        host = parts.hostname or ""
        port = parts.port
        is_valid = parts.scheme in _DEFAULT_PORTS and is_host(host)
    except ValueError:
        raise invalid_url from None

    has_extra_parts = parts.path.strip("/") or parts.query or parts.fragment
    if not is_valid or port == 0 or has_extra_parts:
        raise invalid_url
    if parts.password is not None:
        raise _inline_password_error(where("broker"), where)

    user = None if parts.username is None else unquote(parts.username)
    return parts.scheme == "mqtts", user, host, port or _DEFAULT_PORTS[parts.scheme]
