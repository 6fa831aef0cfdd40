"""32-bit serial number arithmetic (RFC 1982) for CmdSN, StatSN and DataSN (RFC 7143 §4.2.2.1).

Numbers wrap at 2**32. ``a`` precedes ``b`` if ``(b - a) mod 2**32`` is between 1 and 2**31 - 1. Two numbers exactly
2**31 apart are unordered, and both comparisons return False.
"""

MODULUS = 1 << 32
_MIDPOINT = 1 << 31


def serial_add(number: int, count: int) -> int:
    """Return ``number + count`` modulo 2**32. ``count`` may be negative."""
    return (number + count) % MODULUS


def serial_lt(left: int, right: int) -> bool:
    """Return True if ``left`` precedes ``right``."""
    return 0 < (right - left) % MODULUS < _MIDPOINT


def serial_le(left: int, right: int) -> bool:
    """Return True if ``left`` equals or precedes ``right``."""
    return (right - left) % MODULUS < _MIDPOINT


def in_window(number: int, first: int, last: int) -> bool:
    """Return True if ``first <= number <= last``. An empty window has ``last == first - 1`` (RFC 7143 §4.2.2.1)."""
    return serial_le(first, number) and serial_le(number, last)
