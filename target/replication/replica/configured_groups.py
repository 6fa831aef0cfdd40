"""The replicas of an array by their configured consistency group, through which a fence outlasts a new name. [C]

The pairs of a renamed group commit their new group one at a time, so a volume and its quorum disk can be in different
groups for any length of time. But one reload configures them all, and no pair commits before both arrays have that
configuration. They therefore always share either the group in force or the configured one.
"""

from collections.abc import Collection

from target.replication.replica.replica import Replica


class ConfiguredGroups:
    """An index of the replicas by ``PairIdentity.group``, which all groups of an array share."""

    def __init__(self) -> None:
        self._group_of: dict[str, str] = {}
        self._replicas: dict[str, dict[str, Replica]] = {}
        self._disks: dict[str, Replica] = {}

    def add(self, replica: Replica) -> None:
        """Index ``replica`` under its present configuration, in place of any earlier entry of its pair."""
        identity = replica.identity
        self.remove(identity.name)
        self._group_of[identity.name] = identity.group
        self._replicas.setdefault(identity.group, {})[identity.name] = replica
        if identity.is_won_by_claim:
            self._disks[identity.name] = replica

    def remove(self, pair: str) -> None:
        if (group := self._group_of.pop(pair, None)) is not None:
            self._disks.pop(pair, None)
            del self._replicas[group][pair]
            if not self._replicas[group]:
                del self._replicas[group]

    def select(self, group: str) -> Collection[Replica]:
        return self._replicas.get(group, {}).values()

    def select_disks(self, group: str) -> list[Replica]:
        """Return the active/passive quorum disks of ``group``."""
        replicas = self._replicas.get(group, {})
        return [replicas[pair] for pair in self._disks.keys() & replicas.keys()]
