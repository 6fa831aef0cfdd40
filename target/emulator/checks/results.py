"""The results of the initiator checks of one array: violations, and the keys of each session."""

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import NamedTuple

from storage_model.protocol.pair_cdb import is_host_name
from target.emulator.checks.rules import Level, Rule

MAX_VIOLATIONS_PER_RULE = 32
"""The limit is per rule, so that a frequent violation cannot hide a rare one."""
MAX_SESSIONS = 1000

type Report = Callable[[Rule, str, str], None]
"""A function that reports the current PDU, given the rule, the offending field and the rest of a sentence about it."""


@dataclass(frozen=True, slots=True)
class Violation:
    """The first PDU in which an initiator broke a rule with a certain field, and the ``count`` of such PDUs.

    ``pdu`` is the PDU's type, and ``header`` its 48-byte BHS in hexadecimal. For a missing reply, they describe the
    target's request. ``detail`` has the offending values. Data segments are never kept.
    """

    rule: str
    level: Level
    section: str
    initiator: str
    pdu: str
    detail: str
    header: str
    count: int = 1

    def __str__(self) -> str:
        repeats = f" ({self.count} times)" if self.count > 1 else ""
        initiator = self.initiator or "unnamed initiator"
        return f"{self.rule} ({self.level}, {self.section}): {initiator}: {self.pdu}: {self.detail}{repeats}"

    def __repr__(self) -> str:
        return f"<Violation {self}>"


@dataclass(slots=True)
class SessionRecord:
    """A successful login at the target port ``port``. ``isid`` is hexadecimal.

    ``offered`` has the keys that the initiator sent, without the values of authentication keys. ``negotiated`` has the
    values in effect, including defaults; its MaxRecvDataSegmentLength is the target's.
    """

    initiator: str
    isid: str
    port: int
    is_discovery: bool
    offered: dict[str, str]
    negotiated: dict[str, str]
    has_ended: bool = False


class ConnectionReset(NamedTuple):
    """The array's TCP reset of a session: its monotonic ``time``, and the session's DefaultTime2Wait in seconds."""

    time: float
    time2wait: int


class CheckResults:
    """The violations and the latest sessions, oldest first. Violations of ``tolerated`` rules are not listed."""

    def __init__(self) -> None:
        self.sessions: deque[SessionRecord] = deque(maxlen=MAX_SESSIONS)
        self.has_host_login = False
        """True if an initiator has logged in, other than pairvol's own command line and shims."""
        self.tolerated: set[Rule] = set()
        self._resets: dict[tuple[str, str, int], ConnectionReset] = {}  # by initiator name, ISID and target port
        self._violations: dict[tuple[Rule, str, str, str], Violation] = {}
        self._latest: dict[tuple[Rule, str, str, str], tuple[float, Violation]] = {}  # with the time of that PDU
        self._listed: Counter[Rule] = Counter()

    def add_session(self, session: SessionRecord) -> None:
        self.sessions.append(session)
        if is_host_name(session.initiator):
            self.has_host_login = True

    def clear_sessions(self) -> None:
        self.sessions.clear()
        self.has_host_login = False

    def add_reset(self, session: SessionRecord, now: float) -> None:
        time2wait = int(session.negotiated["DefaultTime2Wait"])
        self._resets[session.initiator, session.isid, session.port] = ConnectionReset(now, time2wait)
        if len(self._resets) > MAX_SESSIONS:
            del self._resets[next(iter(self._resets))]

    def pop_reset(self, initiator: str, isid: str, port: int) -> ConnectionReset | None:
        """Return and forget the reset that ended the last session of this I_T nexus, if one did."""
        return self._resets.pop((initiator, isid, port), None)

    def add(self, rule: Rule, initiator: str, pdu: str, header: bytes, field: str, problem: str, now: float) -> None:
        key = rule, initiator, pdu, field
        detail = f"{field} {problem}"
        if (first := self._violations.get(key)) is not None:
            counted = self._violations[key] = replace(first, count=first.count + 1)
            self._latest[key] = now, replace(counted, detail=detail, header=header.hex())
        elif self._listed[rule] < MAX_VIOLATIONS_PER_RULE:
            self._listed[rule] += 1
            section = f"{rule.standard} {rule.section}"
            self._violations[key] = Violation(str(rule), rule.level, section, initiator, pdu, detail, header.hex())
            self._latest[key] = now, self._violations[key]

    def list_violations(self) -> list[Violation]:
        return [each for (rule, *_), each in self._violations.items() if rule not in self.tolerated]

    def list_latest(self) -> list[tuple[float, Violation]]:
        """Return each violation as its latest PDU has caused it, after that PDU's monotonic time. Thread-safe."""
        return [each for (rule, *_), each in self._latest.copy().items() if rule not in self.tolerated]
