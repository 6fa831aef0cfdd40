"""The catalog: the part of the configuration on which both sites must agree, as one immutable value.

It has the replicated volumes and the hosts. A command computes the next catalog from the current one, and each array's
reconciler makes its own configuration match. Sites are identified by their serial numbers.

The catalog has nothing that belongs to one site alone: the paths of backing stores, and volumes that are not
replicated. Nor does it have pair states, roles, committed sizes or WWIDs, which are in the epochs of the pairs.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace
from enum import StrEnum
from typing import NamedTuple

from msgspec import field

from storage_model.formats import Stored, Unsigned


class Mode(StrEnum):
    """The replication mode of a volume."""

    LOCAL = "local"
    REPLICATED = "replicated"
    """Active/passive."""
    STRETCHED = "stretched"
    """Active/active."""


class VolumeSettings(Stored, frozen=True):
    """The settings that both replicas of a volume have. Sizes are in bytes; ``group`` is "" for a local volume."""

    lun: Unsigned
    size_bytes: Unsigned
    block: Unsigned = 512
    physical: Unsigned | None = None
    is_thin: bool = True
    is_quorum: bool = False
    mode: Mode = Mode.LOCAL
    group: str = ""
    fence: str = "never"


class Creation(Stored, frozen=True):
    """The order to create a volume's pair, with the data of the site ``source``."""

    source: str
    after_epoch: Unsigned = 0
    """The pair's epoch at the time of the order."""
    is_empty: bool = False
    """True if both stores are new, so that the pair needs no initial copy."""
    should_overwrite: bool = False
    """True if the other site's store is a former replica, whose data is not needed."""

    def has_ended(self, epoch: int) -> bool:
        """Return True if a pair that is SMPL in ``epoch`` was created and deleted since the order, and so stays SMPL.

        That takes two epochs. The handshake alone takes one if both sites had deleted an earlier pair independently.
        """
        return epoch >= self.after_epoch + 2


class Removal(Stored, frozen=True):
    """The order to delete a volume's pair, and to remove the volume from all sites except those in ``kept_at``."""

    kept_at: tuple[str, ...] = ()
    should_erase: bool = False
    """True if the files of the removed replicas are deleted too."""
    dead_hosts: tuple[str, ...] = ()
    """The hosts whose registrations and reservations the operator has agreed to drop."""
    hidden_at: str = ""
    """The site in ``kept_at`` that hides its volume from hosts, because a new pair will overwrite it."""
    alone_at: str = ""
    """The site that has ordered the removal without its peer. It does not wait for the peer, which erases nothing."""


class VolumeEntry(Stored, frozen=True):
    """A replicated volume. Its pair has the same name."""

    settings: VolumeSettings
    creation: Creation
    adopted_at: tuple[str, ...] = ()
    """The sites whose local volume of this name becomes the replica. Any other site gets a new store."""
    files: dict[str, str] = field(default_factory=dict)
    """The requested paths of the new stores, by site."""
    removal: Removal | None = None


class Account(Stored, frozen=True):
    """A CHAP account."""

    user: str
    secret: str

    def __repr__(self) -> str:
        return f"Account({self.user})"  # without the secret


class VolumeMapping(NamedTuple):
    """A host's access to a volume of one site. If the catalog replicates that volume, it applies at both sites."""

    site: str
    volume: str


class Host(Stored, frozen=True):
    """The settings of an initiator at both sites. Without ``addresses``, it may log in from any address."""

    mappings: frozenset[VolumeMapping] = frozenset()
    near: str = ""
    """The host's own site, or ""."""
    is_read_only: bool = False
    addresses: tuple[str, ...] = ()
    chap: Account | None = None
    mutual: Account | None = None

    def list_revoked(self, after: "Host | None") -> tuple[str, ...] | None:
        """Return the volumes that the host loses with the settings ``after``, or None if it may lose all access."""
        if after is None or (after.is_read_only and not self.is_read_only):
            return None
        if after.chap not in (None, self.chap) or (
            after.addresses and not {*(self.addresses or ["any"])} <= {*after.addresses}
        ):
            return None
        return tuple(sorted({each.volume for each in self.mappings - after.mappings}))


class Catalog(Stored, frozen=True):
    """The volumes and the hosts of an installation, by name. The ``with`` methods return a changed copy."""

    volumes: dict[str, VolumeEntry] = field(default_factory=dict)
    sizes: dict[str, Unsigned] = field(default_factory=dict)
    """The sizes in bytes to which commands have enlarged hand-written pairs, by pair name."""
    hosts: dict[str, Host] = field(default_factory=dict)

    def list_host_volumes(self, host: Host, site: str) -> list[str]:
        """Return the names of the volumes that ``host`` may use at ``site``."""
        return sorted({each.volume for each in host.mappings if each.site == site or each.volume in self.volumes})

    def find_size(self, pair: str) -> int:
        """Return the size in bytes that the volumes of ``pair`` should have at least, or 0."""
        return self.volumes[pair].settings.size_bytes if pair in self.volumes else self.sizes.get(pair, 0)

    def with_volume(self, name: str, entry: VolumeEntry) -> "Catalog":
        return replace(self, volumes=self.volumes | {name: entry})

    def with_size(self, pair: str, size_bytes: int) -> "Catalog":
        if (entry := self.volumes.get(pair)) is None:
            return replace(self, sizes=self.sizes | {pair: size_bytes})
        return self.with_volume(pair, replace(entry, settings=replace(entry.settings, size_bytes=size_bytes)))

    def with_hosts(self, hosts: Mapping[str, Host | None]) -> "Catalog":
        """Add or replace ``hosts``, and remove those that are None."""
        return replace(self, hosts={name: host for name, host in {**self.hosts, **hosts}.items() if host is not None})

    def without_volume(self, name: str) -> "Catalog":
        """Delete the entry of a volume whose removal is complete. Its hosts keep it at the sites that have kept it."""
        removal, hosts = self.volumes[name].removal, dict[str, Host]()
        assert removal is not None
        for key, host in self.hosts.items():
            mapped = {each for each in host.mappings if each.volume == name}
            kept = {VolumeMapping(site, name) for site in removal.kept_at if mapped}
            hosts[key] = replace(host, mappings=host.mappings - mapped | kept)
        return replace(self, volumes={key: each for key, each in self.volumes.items() if key != name}, hosts=hosts)

    def without_mappings(self, site: str, volumes: Collection[str]) -> "Catalog":
        """Unmap the local ``volumes`` of ``site``, so that later volumes with these names do not inherit the hosts."""
        gone = {VolumeMapping(site, name) for name in volumes if name not in self.volumes}
        return self.with_hosts({key: replace(host, mappings=host.mappings - gone) for key, host in self.hosts.items()})

    def without_local_volumes(self, site: str, replicas: Collection[str]) -> "Catalog":
        """Unmap all volumes of a lost ``site``, except the ``replicas`` that its successor receives."""
        mapped = {each.volume for host in self.hosts.values() for each in host.mappings}
        return self.without_mappings(site, mapped.difference(replicas))
