"""The software that an array runs, as far as it decides whether two arrays can replicate with each other."""

from storage_model.formats import Stored


class Release(Stored, frozen=True):
    """A version of pairvol, "" if it is unknown, and the versions of the link protocol that it supports."""

    version: str
    link_protocols: tuple[int, ...]

    @property
    def newest_protocol(self) -> int:
        return max(self.link_protocols, default=0)

    def can_connect_to(self, other: Release) -> bool:
        return not set(self.link_protocols).isdisjoint(other.link_protocols)

    def __str__(self) -> str:
        protocols = " and ".join(map(str, self.link_protocols)) or "none"
        return f"{self.version or 'an unknown version'} (link protocol {protocols})"
