"""Profiles: TOML files with the URLs and CHAP accounts of the arrays, for the CLI on another machine. [IO]"""

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from initiator_shim.config import parse_unit_url
from initiator_shim.initiator.chap import ChapCredentials
from storage_model.errors import UserError, suggest_name
from storage_model.options.secret import Secret, SecretSource, make_secret
from storage_model.options.toml_errors import explain_toml_error
from storage_model.process.secret_files import read_secret, read_secret_file

FROM_PROFILE = "the profile's arrays"
"""The default of --array if a profile applies."""
_DEFAULT_NAME = "default"
_MAX_PROFILE_BYTES = 64 << 10
_EXAMPLE_FIX = "pairvol config profile prints a valid one on an array's machine"
_KEYS = ("site", "url", "chap_user", "chap_secret", "chap_secret_file")


@dataclass(frozen=True, slots=True)
class Endpoint:
    """An array to connect to. ``url`` is an iSCSI URL or a state directory; ``site`` is its name in a profile."""

    url: str
    chap: ChapCredentials | None = None
    site: str = ""


def find_profile(name: str | None = None) -> Path:
    """Return the file of the profile ``name``, $PAIRVOL_PROFILE or the default profile. A name may also be a path."""
    name = name or os.environ.get("PAIRVOL_PROFILE") or _DEFAULT_NAME
    if "/" in name or name.endswith(".toml"):
        return Path(name)
    return Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "pairvol", f"{name}.toml")


def load_profile(path: Path) -> list[Endpoint]:
    """Return the arrays of a profile, in its order. Raises UserError, also if other users can read a secret."""
    import tomllib  # most commands use no profile, and would start 4 ms later

    text = ""
    try:
        with path.open("rb") as file:
            document = tomllib.loads(text := file.read(_MAX_PROFILE_BYTES).decode())
    except OSError as error:
        raise UserError(
            f"profile {path}: {error.strerror}", fix="pairvol config profile prints one on an array's machine"
        ) from None
    except (ValueError, RecursionError) as error:
        raise explain_toml_error(error, text, f"profile {path}", _EXAMPLE_FIX) from None
    entries = document.pop("arrays", None)
    if not isinstance(entries, list) or not entries or not all(isinstance(entry, dict) for entry in entries):
        raise UserError(
            f'profile {path}: needs an [[arrays]] section with url = "iscsi://HOST" for each array', fix=_EXAMPLE_FIX
        )
    return [_parse_array(path, document | entry) for entry in entries]


def _parse_array(path: Path, table: dict[str, Any]) -> Endpoint:
    for key, value in table.items():
        if key not in _KEYS:
            raise UserError(f"profile {path}: {key} is not a known key{suggest_name(key, _KEYS)}")
        if not isinstance(value, str):
            raise UserError(f"profile {path}: {key} must be text in quotes")
    url = table.get("url", "")
    address = parse_unit_url(url, f"profile {path}: url").address
    secret = _read_secret(path, table)
    if ("chap_user" in table) is (secret is None):
        raise UserError(f"profile {path}: set chap_user together with chap_secret or chap_secret_file")
    chap = None if secret is None else ChapCredentials(table["chap_user"], secret)
    return Endpoint(url, chap, table.get("site", str(address)))


def _read_secret(path: Path, table: dict[str, str]) -> Secret | None:
    if "chap_secret" in table:
        read_secret_file(SecretSource(str(path), key_label="profile", separator=" "), 0)  # checks the file's mode
        return make_secret(table["chap_secret"].encode(), f"profile {path}: chap_secret")
    if "chap_secret_file" in table:
        file = path.parent / os.path.expanduser(table["chap_secret_file"])
        return read_secret(SecretSource(str(file), key_label=f"profile {path}: chap_secret_file"))
    return None
