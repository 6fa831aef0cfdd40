"""What an array is called that nobody has named: another one than any other array, and lasting. [IO]"""

import secrets
from collections.abc import Sequence
from hashlib import sha256

from storage_model.options.address import Address, format_address
from target.runtime.machine_identity import machine_identity

_MIN_SERIAL = 10**11
"""Twelve digits, which is what a serial number may have."""


def generate_serial() -> str:
    """A serial number that no other array has."""
    return str(_MIN_SERIAL + secrets.randbelow(9 * _MIN_SERIAL))


def serial_from_portals(portals: Sequence[Address]) -> str:
    """The serial number of an array that keeps nothing: the same whenever it is started on this machine and portal.

    With a port that is free at the moment there is no such place, and it is drawn.
    """
    if any(port == 0 for _, port in portals):
        return generate_serial()
    place = " ".join((machine_identity(), *sorted(map(format_address, portals))))
    return str(_MIN_SERIAL + int(sha256(place.encode()).hexdigest(), 16) % (9 * _MIN_SERIAL))


def default_iqn(serial: str) -> str:
    """The iSCSI name of the array with this serial number."""
    return f"iqn.2026-11.org.pairvol:array-{serial}"
