"""How an array that came back with an earlier state is told from the present one.

A backup of a state directory, or a snapshot of its machine, has the marks and votes of its time. It does not know what
the array has promised since, and nothing in it looks wrong. So each array counts on, durably, while the other one
relies on what it keeps, and both remember the highest count that the other has told. When they meet, each shows both
numbers: whoever shows less than the other remembers was turned back. A count is durable before it is told, and
remembered after that: a crash in between makes no array look older than it is.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Generation:
    """What one array shows; ``peer`` is the highest count that the other one has told it."""

    own: int = 0
    peer: int = 0

    def detect_rollback(self, other: "Generation") -> tuple[bool, bool]:
        """Was this array, and was the other one?"""
        return self.own < other.peer, other.own < self.peer

    def advance(self, other: "Generation") -> "Generation":
        """The next count of this array, above all that ``other`` has ever heard of it."""
        return Generation(max(self.own, other.peer) + 1, self.peer)
