"""The consistency groups of one site, and the volumes that a name selects.

A replicated volume is always in a group, by default in one with its own name. A local volume may be in none.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from storage_model.errors import UserError
from storage_model.formats import Message, Unsigned
from target.catalog.settings import Mode, VolumeSettings


class Member(Message, frozen=True):
    """A volume and its ``group``, which may be "". ``pair`` is the name of its pair, or "" if it is local."""

    volume: str
    lun: Unsigned
    mode: Mode = Mode.LOCAL
    group: str = ""
    pair: str = ""
    is_quorum: bool = False
    size_bytes: Unsigned = 0
    """The configured size, or 0 if only the store knows it."""

    @classmethod
    def of(cls, name: str, settings: VolumeSettings) -> Member:
        """Return the member for a volume that commands manage. Its pair has the same name."""
        pair = "" if settings.mode is Mode.LOCAL else name
        return cls(name, settings.lun, settings.mode, settings.group, pair, settings.is_quorum, settings.size_bytes)

    @property
    def shared_name(self) -> str:
        """The name that is the same at both sites. The volumes of a hand-written pair may have different names."""
        return self.pair or self.volume

    @property
    def names(self) -> set[str]:
        """The names of the volume, of its pair and of its group."""
        return {self.volume, self.pair, self.group} - {""}


@dataclass(frozen=True, slots=True)
class Group:
    """Volumes that are snapshotted, backed up and restored together and, if replicated, fail over together.

    The ``members`` are in an order that both sites share.
    """

    name: str
    members: tuple[Member, ...]

    @property
    def volumes(self) -> list[str]:
        return [each.volume for each in self.members]

    @property
    def modes(self) -> set[Mode]:
        """The modes of the members. There is one, except while they are replicated or made local one by one."""
        return {each.mode for each in self.members}


class Groups:
    """The volumes of a site, by name in ``members``, and their groups, by name in ``by_name``."""

    def __init__(self, members: Iterable[Member]) -> None:
        self.members = {each.volume: each for each in members}
        self._by_pair = {each.pair: each for each in self.members.values() if each.pair}
        grouped: dict[str, list[Member]] = {}
        for member in sorted(self.members.values(), key=lambda each: each.shared_name):
            if member.group:
                grouped.setdefault(member.group, []).append(member)
        self.by_name = {name: Group(name, tuple(each)) for name, each in grouped.items()}

    @property
    def names(self) -> set[str]:
        """Every name that selects a volume."""
        return {*self.members, *self._by_pair, *self.by_name}

    def find_member(self, name: str) -> Member | None:
        """Return the volume ``name``, or else the volume of the pair ``name``."""
        return self.members.get(name) or self._by_pair.get(name)

    def select(self, name: str) -> tuple[Member, ...]:
        """Return the members of the group ``name``, or else the one of :meth:`find_member`, or else none."""
        if name in self.by_name:
            return self.by_name[name].members
        member = self.find_member(name)
        return () if member is None else (member,)

    def find_group(self, name: str) -> Group | None:
        """Return the group that ``name`` means in place of a volume.

        Unlike in :meth:`select`, a volume of that name wins, so a command for one volume never reaches the others.
        """
        return None if name in self.members else self.by_name.get(name)

    def expand(self, names: Iterable[str]) -> tuple[str, ...]:
        """Return ``names``, with the volumes of each group in its place. Unknown names stay."""
        volumes: list[str] = []
        for name in names:
            volumes += group.volumes if (group := self.find_group(name)) else [name]
        return tuple(dict.fromkeys(volumes))

    def check_not_a_group(self, name: str) -> None:
        """Raise UserError if a command that needs one volume was given a group."""
        if group := self.find_group(name):
            fix = f"give one of its volumes: {', '.join(group.volumes)}"
            raise UserError(f"{name} is a group, but this command takes one volume at a time", fix=fix)

    def list_others(self, group: str, volume: str) -> list[Member]:
        """Return the members of ``group``, which need not exist, except ``volume``."""
        members = self.by_name[group].members if group in self.by_name else ()
        return [each for each in members if each.volume != volume]

    def without(self, volume: str) -> Groups:
        return Groups(each for each in self.members.values() if each.volume != volume)
