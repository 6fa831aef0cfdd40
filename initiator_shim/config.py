"""The shim's settings, and addresses as users write them."""

from dataclasses import dataclass
from urllib.parse import urlsplit

from initiator_shim.initiator.chap import ChapCredentials
from storage_model.errors import UserError
from storage_model.options.address import ISCSI_PORT, Address, is_wildcard_address, split_address
from storage_model.options.broker import Broker

DEADLINE_RANGE_SECONDS = (0.1, 60.0)


@dataclass(frozen=True, slots=True)
class ShimConfig:
    """``deadline`` is in seconds: how long a RESERVE may be held. ``name`` tells this shim from others."""

    listen: Address
    array: Address
    deadline: float
    name: str
    broker: Broker | None = None
    chap: ChapCredentials | None = None
    """For the shim's own sessions with the array; the host's logins pass through with the host's own."""
    advertise: Address | None = None
    """What hosts are told instead of where they have reached the shim, through address translation."""

    def __post_init__(self) -> None:
        low, high = DEADLINE_RANGE_SECONDS
        if not low <= self.deadline <= high:
            raise UserError(f"--deadline {self.deadline:g}: must be between {low:g} and {high:g} seconds")
        if not self.name or any(character in self.name for character in "/+# "):
            raise UserError(f"--name {self.name!r}: a word without '/', '+', '#' and spaces is needed")
        if self.advertise is not None and (not self.advertise.port or is_wildcard_address(self.advertise.host)):
            raise UserError(f"--advertise {self.advertise}: must be the address and port that hosts reach")


@dataclass(frozen=True, slots=True)
class UnitUrl:
    """``iscsi://host[:port][/target[/lun]]``, as libiscsi's tools take it."""

    address: Address
    target_name: str | None
    lun: int | None


def parse_address(text: str, flag: str, default_port: int | None = None) -> Address:
    """``HOST:PORT``, the host in brackets when it is IPv6. Raises UserError that names ``flag``."""
    try:
        return split_address(text, default_port, brackets=True)
    except ValueError as error:
        raise UserError(f"{flag} {text}: {error}") from None


def parse_unit_url(text: str, flag: str) -> UnitUrl:
    """``iscsi://HOST[:PORT][/TARGET[/LUN]]``. Raises UserError, also for credentials in it."""
    _, at, place = text.rpartition("@")  # before it is taken apart: a secret may have any character, and no name has @
    if at:  # others can read the arguments of a process, and the secret is not repeated here
        how = "pairctl: --chap-user, --chap-secret-file; PyscsiDevice: chap=…"
        raise UserError(f"{flag} iscsi://…@{place}: no user or secret in an address ({how})")
    try:
        parts = urlsplit(text)
    except ValueError:  # brackets that do not match
        parts = urlsplit("")
    if parts.scheme != "iscsi" or not parts.netloc:
        raise UserError(f"{flag} {text}: not iscsi://HOST:PORT[/TARGET[/LUN]]")
    address = parse_address(parts.netloc, flag, ISCSI_PORT)
    target_name, _, lun = parts.path.strip("/").partition("/")
    if lun and not (lun.isascii() and lun.isdecimal()):
        raise UserError(f"{flag} {text}: the LUN must be a number")
    return UnitUrl(address, target_name or None, int(lun) if lun else None)
