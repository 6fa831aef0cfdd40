"""Helpers for parsing the configuration: type-checked access to a TOML table, and network addresses."""

from pathlib import PurePath
from typing import Any

from storage_model.errors import UserError, did_you_mean
from storage_model.options.address import Address, split_address
from storage_model.options.secret import SecretSource, is_env_var_name


class ConfigTable:
    """A TOML table whose keys are consumed one by one, so that the remaining keys can be rejected as unknown.

    ``source`` is the path of the file and ``path`` the name of the table; every UserError includes both.
    """

    def __init__(self, source: str, path: str, values: Any) -> None:
        if not isinstance(values, dict):
            raise UserError(f"{source}: [{path}] must be a table")
        self._source = source
        self._path = path
        self._values: dict[str, Any] = dict(values)
        self._known_keys: list[str] = []

    def key_location(self, key: str) -> str:
        """Return ``FILE: TABLE.KEY``, the prefix of an error message about ``key``."""
        return f"{self._source}: {self._path + '.' if self._path else ''}{key}"

    def resolve_path(self, file: str) -> str:
        """Resolve a path from the table against the directory of the configuration file."""
        return str(PurePath(self._source).parent / file)

    def take(self, key: str, kind: type, default: Any = None, *, required: bool = False) -> Any:
        """Consume ``key`` and return its value, or ``default`` if it is absent.

        Raises UserError if the value is not of type ``kind``, or if a required key is absent.
        """
        self._known_keys.append(key)
        if key not in self._values:
            if required:
                raise UserError(f"{self.key_location(f'[{key}]' if kind is dict else key)} is missing")
            return default
        value = self._values.pop(key)
        if kind is list and isinstance(value, dict):  # a common TOML mistake: [key] for [[key]]
            raise UserError(f"{self.key_location(f'[{key}]')} must be written with two brackets, [[{key}]]")
        if not isinstance(value, kind) or (kind is int and isinstance(value, bool)):
            type_names = {str: "text", int: "a whole number", bool: "true or false", list: "a list", dict: "a table"}
            raise UserError(f"{self.key_location(key)} = {value!r} must be {type_names[kind]}")
        return value

    def take_secret(self, name: str) -> SecretSource | None:
        """Consume the mutually exclusive keys ``NAME_file`` and ``NAME_env``; return the secret's location or None."""
        file, variable = self.take(f"{name}_file", str), self.take(f"{name}_env", str)
        if file is not None and variable is not None:
            raise UserError(f"{self.key_location(f'{name}_file')} or {name}_env may be set, but not both")
        if file is not None:
            return SecretSource(file=self.resolve_path(file), key_label=self.key_location(f"{name}_file"))
        if variable is None:
            return None
        if not is_env_var_name(variable):  # do not echo the value, which may be the secret itself
            raise UserError(f"{self.key_location(f'{name}_env')} must be the name of an environment variable")
        return SecretSource(variable=variable, key_label=self.key_location(f"{name}_env"))

    def reject_unknown_keys(self) -> None:
        """Raise UserError if any key has not been consumed, and suggest the closest known key."""
        for key in self._values:
            raise UserError(f"{self.key_location(key)} is not a known key{did_you_mean(key, self._known_keys)}")


def parse_address(text: str, where: str) -> Address:
    """Parse ``host:port`` or ``[ipv6]:port``; port 0 is allowed. Raises UserError, prefixed with ``where``."""
    try:
        return split_address(text)
    except ValueError:
        raise UserError(
            f"{where}: {text!r} is not an address (host:port, such as 127.0.0.1:3260 or [::1]:3260)"
        ) from None
