"""Profiles: TOML files with the API addresses of the sites and a token, for the CLI on another machine. [IO]"""

import os
import re
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from storage_model.errors import UserError, suggest_name
from storage_model.options.address import Address, split_address
from storage_model.options.secret import SecretSource
from storage_model.options.text import parse_toml
from storage_model.process.secret_files import read_secret_file
from storage_model.process.user_files import read_text
from target.api.protocol import DEFAULT_API_PORT

FROM_PROFILE = "the profile's arrays"
"""The default of --array if a profile applies."""
API_SCHEME = "https://"
_DEFAULT_NAME = "default"
_EXAMPLE_FIX = "pairvol token add prints a valid profile on an array's machine"
_KEYS = ("site", "url", "fingerprint", "token")


@dataclass(frozen=True, slots=True)
class RemoteApi:
    """The TLS listener of an array, the fingerprint of its certificate, and the token to send to it."""

    address: Address
    fingerprint: bytes
    token: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class Endpoint:
    """An array to connect to. ``url`` may be a state directory. Only that of a profile has ``remote`` and ``site``."""

    url: str
    remote: RemoteApi | None = None
    site: str = ""


def find_profile(name: str | None = None) -> Path:
    """Return the file of the profile ``name``, $PAIRVOL_PROFILE or the default profile. A name may also be a path."""
    name = name or os.environ.get("PAIRVOL_PROFILE") or _DEFAULT_NAME
    if "/" in name or name.endswith(".toml"):
        return Path(name)
    return Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "pairvol", f"{name}.toml")


def load_profile(path: Path) -> list[Endpoint]:
    """Return the arrays of a profile, in its order. Raises UserError, also if other users can read a secret."""
    where = f"profile {path}"
    text = read_text(path, where, fix="pairvol token add prints one on an array's machine")
    document = parse_toml(text, where, _EXAMPLE_FIX)

    entries = document.pop("arrays", None)
    if not isinstance(entries, list) or not entries or not all(isinstance(entry, dict) for entry in entries):
        raise UserError(
            f'profile {path}: needs an [[arrays]] section with url = "https://HOST" for each array', fix=_EXAMPLE_FIX
        )

    # A key outside the sections, such as the token, is the default for each array.
    return [_parse_array(path, document | entry) for entry in entries]


def _parse_array(path: Path, table: dict[str, Any]) -> Endpoint:
    """Return the endpoint for one ``[[arrays]]`` section of the profile ``path``. Raises UserError."""
    for key, value in table.items():
        if key not in _KEYS:
            raise UserError(f"profile {path}: {key} is not a known key{suggest_name(key, _KEYS)}")
        if not isinstance(value, str):
            raise UserError(f"profile {path}: {key} must be text in quotes")
    if missing := [key for key in _KEYS if key not in table]:
        raise UserError(f"profile {path}: {missing[0]} is missing", fix=_EXAMPLE_FIX)

    if not re.fullmatch("([0-9a-f]{2})+", table["fingerprint"]):
        raise UserError(f"profile {path}: fingerprint is not hexadecimal", fix=_EXAMPLE_FIX)
    if not re.fullmatch("[!-~]+", token := table["token"].strip()):
        raise UserError(f"profile {path}: token must be one word", fix=_EXAMPLE_FIX)
    read_secret_file(SecretSource(str(path), key_label="profile", separator=" "))  # checks the file's mode

    remote = RemoteApi(_parse_url(path, table["url"]), bytes.fromhex(table["fingerprint"]), token)
    return Endpoint(table["url"], remote, table["site"])


def _parse_url(path: Path, url: str) -> Address:
    if url.startswith(API_SCHEME):
        with suppress(ValueError):
            return split_address(url.removeprefix(API_SCHEME).removesuffix("/"), DEFAULT_API_PORT)
    raise UserError(f"profile {path}: url: expected {API_SCHEME}HOST[:PORT]", fix=_EXAMPLE_FIX)
