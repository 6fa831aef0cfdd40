"""The WWIDs of deliberately restored data, which can be told from those of a new disk or of a stale takeover.

The WWID itself has that fact, so it reaches the peer and the vault with the data, and needs no record of its own.
"""

from hashlib import sha256

_RANDOM_DIGITS = 24
_CHECK_DIGITS = 8


def make_restored_wwid(random_wwid: str) -> str:
    """Return a WWID that starts like ``random_wwid``, and ends with check digits."""
    start = random_wwid[:_RANDOM_DIGITS]
    return start + sha256(f"restored {start}".encode()).hexdigest()[:_CHECK_DIGITS]


def is_restored_wwid(wwid: str) -> bool:
    return wwid == make_restored_wwid(wwid)
