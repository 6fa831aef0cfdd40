"""The shim's settings, and parsers for addresses and iSCSI URLs."""

from dataclasses import dataclass
from enum import Enum, auto
from urllib.parse import urlsplit

from initiator_shim.initiator.chap import ChapCredentials
from storage_model.errors import UserError
from storage_model.options.address import ISCSI_PORT, Address, is_wildcard_address, parse_address
from storage_model.options.broker import Broker
from storage_model.options.secret import Secret
from storage_model.options.token import ShimToken
from storage_model.protocol.pair_cdb import SHIM_INITIATOR_NAME, name_shim

DEFAULT_LISTEN = Address("127.0.0.1", 3261)
DEFAULT_DEADLINE_SECONDS = 3.0
DEADLINE_RANGE_SECONDS = (0.1, 60.0)


class TraceLevel(Enum):
    """The lines of a shim's trace."""

    OFF = auto()
    ANSWERS = auto()
    """Only the answer to each arbitrated RESERVE, because the array's trace in the same log has the other steps."""
    STEPS = auto()


@dataclass(frozen=True, slots=True)
class ShimConfig:
    """The shim's settings.

    ``deadline`` is the longest time that a RESERVE may be held for arbitration, in seconds. ``name`` identifies this
    shim in MQTT topics and, without a token, in its initiator name.
    """

    listen: Address
    array: Address
    deadline: float
    name: str
    broker: Broker | None = None
    chap: ChapCredentials | None = None
    """Credentials for the shim's own sessions. The host's logins pass through with the host's credentials."""
    advertise: Address | None = None
    """The shim address to give to hosts behind NAT. If None, each host gets the local address of its connection."""
    token: ShimToken | None = None
    """The token of the one host that the shim serves. Without one, the shim needs a hand-written access rule."""
    trace: TraceLevel = TraceLevel.OFF
    source_address: str | None = None
    """The address from which the shim relays hosts to an array on loopback, so that its rules can tell them from the
    users of its own machine."""
    is_quorum_only: bool = False
    """True if the relayed sessions show only the quorum disks. The host logs in directly for its other volumes."""

    @classmethod
    def from_token(cls, token: ShimToken, listen: Address = DEFAULT_LISTEN) -> ShimConfig:
        """Return the default settings for a token from ``pairvol host add``."""
        accounts = [(user, Secret(secret.encode())) for user, secret in token.accounts]
        mutual = accounts[1] if len(accounts) > 1 else (None, None)
        chap = ChapCredentials(*accounts[0], *mutual) if accounts else None
        return cls(listen, token.array, DEFAULT_DEADLINE_SECONDS, token.host, chap=chap, token=token)

    @property
    def initiator_name(self) -> str:
        """The initiator name of the shim's own sessions."""
        return SHIM_INITIATOR_NAME.format(self.name.lower()) if self.token is None else name_shim(self.token.host)

    def __post_init__(self) -> None:
        low, high = DEADLINE_RANGE_SECONDS
        if not low <= self.deadline <= high:
            raise UserError(f"--deadline {self.deadline:g}: must be between {low:g} and {high:g} seconds")
        if not self.name or any(character in self.name for character in "/+# "):
            raise UserError(f"--name {self.name!r}: must be non-empty and contain no '/', '+', '#' or spaces")
        if self.advertise is not None and (not self.advertise.port or is_wildcard_address(self.advertise.host)):
            raise UserError(f"--advertise {self.advertise}: must be a specific address and port that hosts can reach")


@dataclass(frozen=True, slots=True)
class UnitUrl:
    """A parsed ``iscsi://host[:port][/target[/lun]]`` URL, in libiscsi's syntax."""

    address: Address
    target_name: str | None
    lun: int | None


def parse_unit_url(text: str, flag: str) -> UnitUrl:
    """Parse ``iscsi://HOST[:PORT][/TARGET[/LUN]]``. Raises UserError if it is malformed or contains credentials."""
    _, at, location = text.rpartition("@")  # before parsing: a secret may contain any character, a name has no @
    if at:  # other users can read process arguments; the error message omits the secret
        raise UserError(
            f"{flag} iscsi://…@{location}: credentials are not allowed in the URL",
            fix="use --chap-user and --chap-secret-file",
        )

    try:
        parts = urlsplit(text)
    except ValueError:  # unbalanced brackets
        parts = urlsplit("")
    if parts.scheme != "iscsi" or not parts.netloc:
        raise UserError(f"{flag} {text}: expected iscsi://HOST:PORT[/TARGET[/LUN]]")

    address = parse_address(parts.netloc, flag, ISCSI_PORT)
    target_name, _, lun = parts.path.strip("/").partition("/")
    if lun and not (lun.isascii() and lun.isdecimal()):
        raise UserError(f"{flag} {text}: the LUN must be a number")
    return UnitUrl(address, target_name or None, int(lun) if lun else None)
