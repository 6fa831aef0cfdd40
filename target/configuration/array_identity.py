"""Default serial number and IQN for an array whose configuration has neither. [IO]"""

import secrets
from collections.abc import Mapping, Sequence
from hashlib import sha256

from storage_model.options.address import Address, format_address
from target.configuration.config import ArrayConfig, serial_from_iqn
from target.configuration.portals import all_portal_groups
from target.runtime.machine_identity import machine_identity

_MIN_SERIAL = 10**11
"""The smallest number with twelve digits, the maximum length of a serial number."""


def generate_serial() -> str:
    """Return a random twelve-digit serial number."""
    return str(_MIN_SERIAL + secrets.randbelow(9 * _MIN_SERIAL))


def serial_from_portals(portals: Sequence[Address]) -> str:
    """Derive the serial number of an array without a state directory from the machine's identity and the portals.

    The result is stable across restarts. If a portal has port 0, the address is not stable, so the result is random.
    """
    if any(port == 0 for _, port in portals):
        return generate_serial()
    return _hash_to_digits(machine_identity(), *sorted(map(format_address, portals)))


def _hash_to_digits(*words: str) -> str:
    return str(_MIN_SERIAL + int(sha256(" ".join(words).encode()).hexdigest(), 16) % (9 * _MIN_SERIAL))


def default_iqn(serial: str) -> str:
    """Return the default iSCSI target name of the array with this serial number."""
    return f"iqn.2026-11.org.pairvol:array-{serial}"


def iqn_from_images(serial: str, wwids_by_lun: Mapping[int, str]) -> str:
    """Return the default target name of an array that has no state directory, and serves stores with these WWIDs.

    Each set of images has its own name. ``target.state.target_names`` decides whether an earlier name can stay.
    """
    images = [f"{lun}={wwid}" for lun, wwid in sorted(wwids_by_lun.items())]
    return default_iqn(_hash_to_digits(serial, *images) if images else serial)


def choose_serial(config: ArrayConfig) -> str:
    """Return the configured serial number, or else the default for an array whose metadata store has none yet."""
    if config.serial or config.iqn:
        return config.serial or serial_from_iqn(config.iqn)
    if config.state_dir is not None:
        return generate_serial()
    groups = all_portal_groups(config.portals, config.portal_groups)
    return serial_from_portals([portal for group in groups for portal in group.portals])
