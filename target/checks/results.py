"""The results of the initiator checks of one array: violations, and the keys of each session."""

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TypeAlias

from target.checks.rules import Level, Rule

MAX_VIOLATIONS_PER_RULE = 32
"""The limit is per rule, so that a frequent violation cannot hide a rare one."""
MAX_SESSIONS = 1000

Report: TypeAlias = Callable[[Rule, str, str], None]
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


class CheckResults:
    """The violations and the latest sessions, oldest first. Violations of ``tolerated`` rules are not listed."""

    def __init__(self) -> None:
        self.sessions: deque[SessionRecord] = deque(maxlen=MAX_SESSIONS)
        self.tolerated: set[Rule] = set()
        self._violations: dict[tuple[Rule, str, str, str], Violation] = {}
        self._listed: Counter[Rule] = Counter()

    def add(self, rule: Rule, initiator: str, pdu: str, header: bytes, field: str, problem: str) -> None:
        key = rule, initiator, pdu, field
        if (first := self._violations.get(key)) is not None:
            self._violations[key] = replace(first, count=first.count + 1)
        elif self._listed[rule] < MAX_VIOLATIONS_PER_RULE:
            self._listed[rule] += 1
            section = f"{rule.standard} {rule.section}"
            detail = f"{field} {problem}"
            self._violations[key] = Violation(str(rule), rule.level, section, initiator, pdu, detail, header.hex())

    def list_violations(self) -> list[Violation]:
        return [each for (rule, *_), each in self._violations.items() if rule not in self.tolerated]
