"""The catalog: the part of the configuration on which both sites must agree, as one immutable value.

It has the replicated volumes, the hosts, the witness, the schedules and the API's tokens. A command computes the next
catalog from the current one, and each array's reconciler makes its own configuration match. Sites are identified by
serial numbers.

The catalog has nothing that belongs to one site alone: the paths of backing stores, and volumes that are not
replicated. Nor does it have pair states, roles, committed sizes or WWIDs, which are in the epochs of the pairs.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from hashlib import sha256
from typing import Annotated, NamedTuple

from msgspec import Meta, field, structs

from storage_model.formats import Stored, Unsigned
from target.catalog.retention import Retention
from target.catalog.settings import VolumeSettings
from target.catalog.witness import WitnessSettings

SCHEDULE = "schedule"
BACKUP = "backup"
_GRANT_SITE = "group-grant"


def name_entry(kind: str, name: str) -> str:
    """Return the key in ``Catalog.overridden`` for the SCHEDULE or the BACKUP of the volume or group ``name``."""
    return f"{kind}/{name}"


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


class Removal(Stored, frozen=True, tag=True):
    """The order to delete a volume's pair, and to remove the volume from all sites except those in ``kept_at``."""

    kept_at: tuple[str, ...] = ()
    should_erase: bool = False
    """True if the files of the removed replicas are deleted too."""
    dead_hosts: tuple[str, ...] = ()
    """The hosts whose registrations and reservations the operator has agreed to drop."""
    loses_snapshots_at: tuple[str, ...] = ()
    """The sites whose snapshots of the volume the operator has agreed to lose."""
    hidden_at: str = ""
    """The site in ``kept_at`` that hides its volume from hosts, because a new pair will overwrite it."""
    alone_at: str = ""
    """The site that has ordered the removal without its peer. It does not wait for the peer, which erases nothing."""
    source: str = ""
    """The site whose data must outlive the pair. The removal is cancelled if that site loses the P-VOL or any data."""
    ended_schedules: tuple[str, ...] = ()
    """The names whose schedules and backups end with the volume, because they select no other."""
    group: str = ""
    """The group of the local volume that remains."""

    def is_imposed_on(self, site: str) -> bool:
        """Return True if the peer of ``site`` has ordered the removal alone, and ``site`` is to lose its replica."""
        return self.alone_at not in ("", site) and site not in self.kept_at

    @property
    def is_kept_alone(self) -> bool:
        """True if the site ``alone_at`` serves its former replica as a local volume, under the pair's WWID."""
        return self.alone_at in self.kept_at


class Reconfiguration(Removal, frozen=True, kw_only=True):
    """The order to replace a volume's pair by one of another mode, with ``settings``. Both sites keep their stores.

    When both have deleted the old pair, the site ``source`` replaces the entry by that of the new one.
    """

    settings: VolumeSettings

    def make_entry(self, epoch: int, size_bytes: int) -> VolumeEntry:
        """Return the entry of the new pair, given the source's epoch and the size of its volume."""
        creation = Creation(self.source, after_epoch=epoch, should_overwrite=True)
        return VolumeEntry(replace(self.settings, size_bytes=size_bytes), creation, adopted_at=self.kept_at)


class VolumeEntry(Stored, frozen=True):
    """A replicated volume. Its pair has the same name."""

    settings: VolumeSettings
    creation: Creation
    adopted_at: tuple[str, ...] = ()
    """The sites whose local volume of this name becomes the replica. Any other site gets a new store."""
    removal: Removal | Reconfiguration | None = None

    def with_size(self, size_bytes: int) -> VolumeEntry:
        # Each change of the catalog calls this several times per volume, and dataclasses.replace is much slower.
        copy = structs.replace  # noqa: TID251
        return copy(self, settings=copy(self.settings, size_bytes=size_bytes))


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


class GroupGrant(NamedTuple):
    """A host's right to the volumes that join a group of one site (``target.catalog.grants``).

    It is stored as a mapping with an impossible site and volume. It is therefore merged and revoked like any mapping,
    and gives no access by itself.
    """

    site: str
    group: str

    def as_mapping(self) -> VolumeMapping:
        return VolumeMapping(_GRANT_SITE, f"{self.site}/{self.group}")


class Host(Stored, frozen=True):
    """The settings of an initiator at both sites. Without ``addresses``, it may log in from any address."""

    mappings: frozenset[VolumeMapping] = frozenset()
    near: str = ""
    """The host's own site, or ""."""
    is_read_only: bool = False
    addresses: tuple[str, ...] = ()
    chap: Account | None = None
    mutual: Account | None = None

    @property
    def volume_mappings(self) -> frozenset[VolumeMapping]:
        """The ``mappings`` that are not grants."""
        return frozenset(each for each in self.mappings if each.site != _GRANT_SITE)

    @property
    def grants(self) -> set[GroupGrant]:
        names = (each.volume.partition("/") for each in self.mappings if each.site == _GRANT_SITE)
        return {GroupGrant(site, group) for site, _, group in names}

    def without_grants(self, grants: Collection[GroupGrant]) -> Host:
        return replace(self, mappings=self.mappings - {each.as_mapping() for each in grants})

    def loses_access(self, after: Host | None) -> bool:
        """Return True if the settings ``after`` may take anything from the host."""
        if after is None or self.volume_mappings - after.mappings or after.is_read_only > self.is_read_only:
            return True
        return after.chap not in (None, self.chap) or after.addresses not in ((), self.addresses)


class Schedule(Stored, frozen=True):
    """Periodic work on a volume or group. It runs at the primary site, or at ``site`` if the volume is local."""

    site: str
    every_seconds: Annotated[int, Meta(gt=0)]


class SnapshotSchedule(Schedule, frozen=True):
    keep: Retention
    at_seconds: Unsigned = 0
    """The time after midnight UTC at which one of its periods starts."""


class BackupSchedule(Schedule, frozen=True):
    """Transfers to the site ``vault``, at no more than ``bytes_per_second`` unless that is 0."""

    vault: str
    token: str
    bytes_per_second: Unsigned = 0
    at_seconds: Unsigned = 0
    restored_at: Unsigned = 0
    """The Unix time of the latest restore that has kept the WWID of one of its volumes, or 0. It only increases."""

    def __repr__(self) -> str:
        return f"BackupSchedule({self.vault})"  # without the token


class ApiToken(Stored, frozen=True):
    """The right to use the API. Its secret is random, so a plain hash suffices as its ``digest``."""

    digest: str
    is_read_only: bool = False

    @staticmethod
    def hash_secret(secret: str) -> str:
        return sha256(secret.encode()).hexdigest()


class Catalog(Stored, frozen=True):
    """The volumes and the hosts of an installation, by name. The ``with`` methods return a changed copy."""

    volumes: dict[str, VolumeEntry] = field(default_factory=dict)
    kept: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """The sites that have kept a formerly replicated volume. After a restore from a backup, they keep it again."""
    hosts: dict[str, Host] = field(default_factory=dict)
    witness: WitnessSettings | None = None
    """The witness from ``init`` or ``witness set``."""
    overridden: dict[str, str] = field(default_factory=dict)
    """The values that a concurrent change has overridden, until the next command for their entry.

    The key is the name of a host, or "witness".
    """
    schedules: dict[str, SnapshotSchedule] = field(default_factory=dict)
    backups: dict[str, BackupSchedule] = field(default_factory=dict)
    """Like ``schedules``, by the name of a volume or group."""
    tokens: dict[str, ApiToken] = field(default_factory=dict)

    def list_host_volumes(self, host: Host, site: str) -> list[str]:
        """Return the names of the volumes that ``host`` may use at ``site``."""
        return sorted({each.volume for each in host.mappings if each.site == site or each.volume in self.volumes})

    def list_volume_hosts(self, name: str, sites: Collection[str]) -> list[str]:
        """Return the hosts that have been given a volume ``name`` at any of ``sites``."""
        mappings = {VolumeMapping(site, name) for site in sites}
        return sorted(key for key, host in self.hosts.items() if host.mappings & mappings)

    def with_volume(self, name: str, entry: VolumeEntry) -> Catalog:
        kept = _omit(self.kept, name)
        removal = entry.removal
        if removal is not None and removal.alone_at in removal.kept_at:  # the peer's own removal may replace this one
            kept[name] = (removal.alone_at,)
        return replace(self, volumes=self.volumes | {name: entry}, kept=kept)

    def with_live_settings(self, settings: Mapping[str, VolumeSettings]) -> Catalog:
        """Apply :meth:`VolumeSettings.with_live_settings` to the volumes that ``settings`` has by name."""
        changed = {
            name: replace(entry, settings=entry.settings.with_live_settings(settings[name]))
            for name, entry in self.volumes.items()
            if name in settings
        }
        return replace(self, volumes=self.volumes | changed)

    def with_group_name(self, old: str, new: str, sites: Collection[str]) -> Catalog:
        """Rename the group ``old`` of ``sites``, with its grants and schedules. A repetition changes nothing."""
        members = {name: each.settings for name, each in self.volumes.items() if each.settings.group == old}
        catalog = self.with_live_settings({name: replace(each, group=new) for name, each in members.items()})

        renamed = {GroupGrant(site, old): GroupGrant(site, new) for site in sites}
        hosts = {}
        for name, host in self.hosts.items():
            granted = {after.as_mapping() for before, after in renamed.items() if before in host.grants}
            hosts[name] = replace(host, mappings=host.without_grants(renamed).mappings | granted)
        catalog = catalog.with_hosts(hosts)

        if (schedule := self.schedules.get(old)) is not None and (members or schedule.site in sites):
            catalog = catalog.with_schedule(old, None).with_schedule(new, schedule)
        if (backup := self.backups.get(old)) is not None and (members or backup.site in sites):
            catalog = catalog.with_backup(old, None).with_backup(new, backup)
        return catalog

    def with_size(self, name: str, size_bytes: int) -> Catalog:
        """Change the size of the volume ``name``, unless it has been removed."""
        if (entry := self.volumes.get(name)) is None:
            return self
        return replace(self, volumes=self.volumes | {name: entry.with_size(size_bytes)})

    def with_hosts(self, hosts: Mapping[str, Host | None]) -> Catalog:
        """Add or replace ``hosts``, and remove those that are None."""
        remaining = {name: host for name, host in {**self.hosts, **hosts}.items() if host is not None}
        return replace(self, hosts=remaining)

    def with_schedule(self, name: str, schedule: SnapshotSchedule | None) -> Catalog:
        return replace(self, schedules=_omit(self.schedules, name) | ({name: schedule} if schedule else {}))

    def with_backup(self, name: str, backup: BackupSchedule | None) -> Catalog:
        return replace(self, backups=_omit(self.backups, name) | ({name: backup} if backup else {}))

    def with_token(self, name: str, token: ApiToken | None) -> Catalog:
        return replace(self, tokens=_omit(self.tokens, name) | ({name: token} if token else {}))

    def without_schedules(self, names: Collection[str]) -> Catalog:
        """End the snapshot schedules and the backups of ``names``."""
        return replace(self, schedules=_omit(self.schedules, *names), backups=_omit(self.backups, *names))

    def without_overridden(self, entries: Collection[str]) -> Catalog:
        return replace(self, overridden={key: text for key, text in self.overridden.items() if key not in entries})

    def without_volume(self, name: str) -> Catalog:
        """Return the catalog without the entry of a replicated volume whose removal is complete.

        A site may have kept its replica as a local volume. The host mappings and schedules then pass to that volume.
        """
        removal = self.volumes[name].removal
        assert removal is not None
        sites = sorted({*removal.kept_at, *self.kept.get(name, ())})

        # A mapping of a replicated volume applies at both sites. Each remaining local volume needs its own mapping.
        hosts: dict[str, Host] = {}
        for key, host in self.hosts.items():
            mapped = {each for each in host.mappings if each.volume == name}
            kept = {VolumeMapping(site, name) for site in sites if mapped}
            hosts[key] = replace(host, mappings=host.mappings - mapped | kept)

        # The site ``hidden_at`` does not serve its volume, because a new pair will overwrite it.
        served_at = tuple(site for site in sites if site != removal.hidden_at)
        kept_at = self.kept | ({name: served_at} if served_at else {})

        # The schedules move to the site whose data must outlive the pair, or else to one that serves the volume.
        sources = (removal.source,) if removal.source else served_at
        scheduled = self._with_schedules_at(name, sources)._with_schedules_at(removal.group, sources)
        return replace(
            scheduled.without_schedules(removal.ended_schedules),
            volumes=_omit(self.volumes, name),
            kept=kept_at,
            hosts=hosts,
        )

    def _with_schedules_at(self, name: str, sites: Sequence[str]) -> Catalog:
        """Let the schedules of a volume or group that becomes local run at one of the ``sites`` that keep its data."""

        def move[ScheduleT: Schedule](schedule: ScheduleT | None) -> ScheduleT | None:
            return replace(schedule, site=sites[0]) if schedule and sites and schedule.site not in sites else schedule

        return self.with_schedule(name, move(self.schedules.get(name))).with_backup(name, move(self.backups.get(name)))

    def without_local_volume(self, site: str, name: str) -> Catalog:
        """Forget a local volume of ``site``, so that a later volume with its name does not inherit its hosts."""
        others = tuple(each for each in self.kept.get(name, ()) if each != site)
        catalog = replace(self, kept=_omit(self.kept, name) | ({name: others} if others else {}))

        if (entry := self.volumes.get(name)) is None:
            gone = {VolumeMapping(site, name)}
            hosts = {key: replace(host, mappings=host.mappings - gone) for key, host in self.hosts.items()}
            return catalog.with_hosts(hosts)

        # A removal that is still in the catalog must not keep the volume at this site again.
        if entry.removal is None:
            return catalog
        kept_at = tuple(each for each in entry.removal.kept_at if each != site)
        return catalog.with_volume(name, replace(entry, removal=replace(entry.removal, kept_at=kept_at)))

    def without_site(self, site: str) -> Catalog:
        """Forget a removed ``site``. The removals of the replicated volumes no longer wait for it."""
        catalog = self
        for name in (name for name, entry in self.volumes.items() if entry.removal is not None):
            catalog = catalog.without_volume(name)

        schedules = {name: each for name, each in catalog.schedules.items() if each.site != site}
        backups = {name: each for name, each in catalog.backups.items() if each.site != site}
        catalog = replace(catalog, volumes={}, schedules=schedules, backups=backups)

        catalog = catalog.without_local_volumes(site, ())
        return catalog.with_hosts(
            {name: replace(host, near="") for name, host in catalog.hosts.items() if host.near == site}
        )

    def without_local_volumes(self, site: str, replicas: Collection[str]) -> Catalog:
        """Forget all volumes of a lost ``site``, except the ``replicas`` that its successor receives."""
        catalog = self
        mapped = {each.volume for host in self.hosts.values() for each in host.mappings}
        for name in mapped.union(self.kept).difference(replicas):
            catalog = catalog.without_local_volume(site, name)
        return catalog


def _omit[T](table: dict[str, T], *names: str) -> dict[str, T]:
    return {key: value for key, value in table.items() if key not in names}
