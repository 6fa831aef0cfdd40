"""The fault model for testing initiators: an effect, the requests that it matches, and a schedule."""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from hashlib import sha256

from storage_model.nexus import normalise_name
from storage_model.requests import WITHOUT_LUN, ReceivedRequest, RequestKind, RequestType
from storage_model.standards.scsi_sense import SenseKey
from storage_model.standards.scsi_task import ScsiStatus

MAX_FAULTS = 1024
MAX_REPLY_BYTES = 64 << 10
MAX_SECONDS = 3600.0
"""The limit for a delay, a duration and the length of a power cut."""
_SUCCESSFUL_KEYS = (SenseKey.NO_SENSE, SenseKey.RECOVERED_ERROR, SenseKey.COMPLETED)


class Effect(Enum):
    """The effect of a fault on a request."""

    FAIL = "fail"
    """The request ends with an error and is not executed, unless the sense key or status reports success."""
    DELAY = "delay"
    """The request starts late."""
    HANG = "hang"
    """The request starts when the fault is removed or its duration has passed."""
    IGNORE = "ignore"
    """The request is neither executed nor answered."""
    LOSE_REPLY = "lose-reply"
    """The command is executed, but never answered."""
    SHORT = "short"
    """The command transfers less data than requested, and reports the residual."""
    CORRUPT = "corrupt"
    """The command returns or stores wrong data, with GOOD status."""
    REPLY = "reply"
    """The command is not executed, and returns given data with GOOD status."""
    POWER_CUT = "power-cut"
    """The array loses its sessions, its unflushed writes and its volatile state instead of executing the request."""
    DISCONNECT = "disconnect"
    """The TCP connection is reset."""
    BAD_DIGEST = "bad-digest"
    """The request is executed, and its response has a wrong digest."""
    REDIRECT = "redirect"
    """The login is redirected to another portal."""

    @property
    def is_wait(self) -> bool:
        """True if the effect only postpones a request, so that a later fault can still apply to it."""
        return self in (Effect.DELAY, Effect.HANG)


def matches_host(host: str, initiator_name: str) -> bool:
    """Return True if ``host`` is this normalised iSCSI name, or the end of it after a colon."""
    return f":{initiator_name}".endswith(f":{normalise_name(host)}")


@dataclass(frozen=True, slots=True)
class Match:
    """The requests that a fault applies to. A field that is None matches every value."""

    types: frozenset[RequestType]
    blocks: range | None = None
    host: str | None = None
    port: int | None = None
    lun: int | None = None
    page: tuple[int, int] | None = None

    def includes(self, request: ReceivedRequest) -> bool:
        return self.includes_kind(request) and (self.blocks is None or self.first_block(request.ranges) is not None)

    def includes_kind(self, request: ReceivedRequest) -> bool:
        """Return True if ``request`` matches in everything but its blocks."""
        return (
            request.type in self.types
            and (self.lun in (None, request.lun) or request.type in WITHOUT_LUN)
            and self.page in (None, request.page)
            and self.port in (None, request.port)
            and (self.host is None or matches_host(self.host, request.initiator_name))
        )

    def first_block(self, ranges: Iterable[tuple[int, int]]) -> int | None:
        """Return the lowest matching LBA within the (LBA, block count) ``ranges``, or None if there is none."""
        blocks = self.blocks or range(1 << 64)
        overlaps = (range(max(lba, blocks.start), min(lba + count, blocks.stop)) for lba, count in ranges)
        return min((overlap.start for overlap in overlaps if overlap), default=None)

    @property
    def has_commands(self) -> bool:
        return any(each.kind is RequestKind.COMMAND for each in self.types)


@dataclass(frozen=True, slots=True)
class FaultSchedule:
    """The selection among the matching requests.

    The first ``after`` requests pass. Of the others, each ``every``-th is hit with ``probability``, at most ``times``
    times, and only for ``duration_seconds`` after the fault was set. The same ``seed`` selects the same requests.
    """

    times: int | None = None
    after: int = 0
    every: int = 1
    duration_seconds: float | None = None
    probability: float = 1.0
    seed: int | None = None

    def selects(self, number: int) -> bool:
        """Return True if the matching request with this number, counted from 1, is hit while the fault is active."""
        if number <= self.after or (number - self.after) % self.every:
            return False
        return self.probability == 1 or draw(self.seed or 0, number) < self.probability


def draw(seed: int, number: int) -> float:
    """Return a pseudo-random number in [0, 1) that depends only on the arguments, on every Python version."""
    return int.from_bytes(sha256(f"{seed}/{number}".encode()).digest()[:6]) / (1 << 48)


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault, as ``target.emulator.faults.syntax`` parses it from ``text``.

    The other fields are the arguments of the effect:

    - ``status``, ``sense`` (FAIL): the status or response code, and the sense key with ASC << 8 | ASCQ. If both are
      None, the error depends on the request.
    - ``seconds`` (DELAY, POWER_CUT): the length of the delay or of the outage.
    - ``length_bytes`` (SHORT): the amount of data that is transferred.
    - ``data`` (REPLY): the Data-In, before it is cut to the allocation length.
    - ``argument``: "before" or "after" (DISCONNECT), "header" or "data" (BAD_DIGEST), or ``host:port`` (REDIRECT).
    - ``spared_unmaps`` (FAIL): the commands that are not hit if they only deallocate blocks.
    """

    text: str
    effect: Effect
    match: Match
    schedule: FaultSchedule
    status: int | None = None
    sense: tuple[int, int] | None = None
    seconds: float = 0.0
    length_bytes: int = 0
    data: bytes = b""
    argument: str = ""
    spared_unmaps: frozenset[RequestType] = frozenset()

    @property
    def reports_success(self) -> bool:
        """True if the status or sense key of a FAIL means that the command has been executed (SPC-4 4.5.6)."""
        return self.status == ScsiStatus.CONDITION_MET or (self.sense is not None and self.sense[0] in _SUCCESSFUL_KEYS)

    def __str__(self) -> str:
        return self.text
