"""Generation numbers, which detect that an array was rolled back to an earlier state.

A backup of the state directory, or a snapshot of the machine, contains old dirty bits and votes but looks valid. To
detect a restore, each array keeps incrementing a stored generation number while the peer relies on its state, and
stores the highest number that it has received from the peer. The arrays exchange both numbers when they connect. An
array whose own number is lower than the number that the peer remembers was rolled back.

A number is saved before it is sent, and the peer stores it only afterwards, so a crash cannot cause a false alarm.
"""

from storage_model.formats import Message, required


class Generation(Message, frozen=True):
    """An array's own generation number, and the highest number that it has received from its peer."""

    own: int = required(0)
    peer: int = required(0)

    def detect_rollback(self, other: Generation) -> tuple[bool, bool]:
        """Return two booleans: whether this array, and whether the peer, was restored to an earlier state.

        ``other`` holds the generation numbers that the peer has reported.
        """
        return self.own < other.peer, other.own < self.peer

    def advance(self, other: Generation) -> Generation:
        """Return this array's next generation, above every number that the peer (``other``) has seen from it."""
        return Generation(max(self.own, other.peer) + 1, self.peer)
