"""Paths of systemd credentials (``LoadCredential=``) in the configuration file."""

import re
from typing import Any

from storage_model.errors import UserError

_PREFIX = re.compile(r"\$(CREDENTIALS_DIRECTORY|\{CREDENTIALS_DIRECTORY\})/")


def expand_credentials(value: Any, directory: str | None, source: str, key: str = "") -> Any:
    """Return parsed TOML in which ``directory`` replaces a leading ``$CREDENTIALS_DIRECTORY`` in ``*_file`` keys.

    Raises UserError if a key uses the variable and ``directory`` is None.
    """
    if isinstance(value, dict):
        prefix = f"{key}." if key else ""
        return {name: expand_credentials(item, directory, source, prefix + name) for name, item in value.items()}
    if isinstance(value, list):
        return [expand_credentials(item, directory, source, key) for item in value]
    if not (isinstance(value, str) and key.endswith("_file") and (match := _PREFIX.match(value))):
        return value
    if directory is None:
        raise UserError(
            f"{source}: {key} = {value!r}: CREDENTIALS_DIRECTORY is not set; add LoadCredential= to the systemd unit,"
            " or set the variable to the directory that holds the file"
        )
    return f"{directory}/{value[match.end() :]}"
