"""Parsing of ``[login]`` and ``--login``, which set the target's values in the login negotiation (RFC 7143 §13)."""

from collections.abc import Iterable, Mapping
from typing import Any

from storage_model.errors import UserError, did_you_mean
from storage_model.standards.iscsi_text import NO, NONE, YES
from target.configuration.table import ConfigTable

LoginValues = tuple[tuple[str, str], ...]
"""The configured keys with their values as login text, sorted by key."""

_DIGESTS = ("CRC32C", NONE)
_CHOICES: Mapping[str, range | tuple[str, ...]] = {
    "HeaderDigest": _DIGESTS,
    "DataDigest": _DIGESTS,
    "InitialR2T": (YES, NO),
    "ImmediateData": (YES, NO),
    "MaxBurstLength": range(512, 1 << 24),
    # These three end below the RFC's maximum, because they determine how much memory a connection can use.
    "FirstBurstLength": range(512, (256 << 10) + 1),
    "MaxRecvDataSegmentLength": range(512, (256 << 10) + 1),
    "MaxOutstandingR2T": range(1, 65),
    "DefaultTime2Wait": range(3601),
}


def parse_login(source: str, values: Any) -> LoginValues:
    """Parse the ``[login]`` table of the file ``source``. Raises UserError."""
    table = ConfigTable(source, "login", values)
    taken = {key: table.take(key, int if isinstance(choices, range) else str) for key, choices in _CHOICES.items()}
    table.reject_unknown_keys()
    given = {key: str(value) for key, value in taken.items() if value is not None}
    checked = {key: _check_value(key, value, f"{table.key_location(key)} = {value}") for key, value in given.items()}
    return _check_bursts(checked, f"{source}: [login]")


def override_login(values: LoginValues, options: Iterable[str]) -> LoginValues:
    """Return ``values`` with each ``--login KEY=VALUE`` applied. Raises UserError."""
    merged = dict(values)
    for text in options:
        key, _, value = text.partition("=")
        if key not in _CHOICES:
            raise UserError(f"--login {text}: {key!r} is not one of {', '.join(_CHOICES)}{did_you_mean(key, _CHOICES)}")
        merged[key] = _check_value(key, value, f"--login {text}")
    return _check_bursts(merged, "--login")


def _check_value(key: str, value: str, where: str) -> str:
    """Return ``value`` as login text if it is valid for ``key``; otherwise raise UserError."""
    choices = _CHOICES[key]
    if isinstance(choices, range):
        if not (value.isdecimal() and len(value) < 10 and int(value) in choices):
            raise UserError(f"{where}: the value must be a whole number from {choices[0]} to {choices[-1]}")
        return str(int(value))
    if value not in choices:
        raise UserError(f"{where}: the value must be {' or '.join(choices)}")
    return value


def _check_bursts(values: Mapping[str, str], where: str) -> LoginValues:
    """Return ``values`` sorted by key. Raises UserError if FirstBurstLength exceeds MaxBurstLength (§13.14)."""
    first, maximum = values.get("FirstBurstLength"), values.get("MaxBurstLength")
    if first and maximum and int(first) > int(maximum):
        raise UserError(f"{where}: FirstBurstLength={first} exceeds MaxBurstLength={maximum}", fix="lower or omit it")
    return tuple(sorted(values.items()))
