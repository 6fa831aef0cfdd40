"""Versions of the catalog, and the merge of two versions: an observed-remove map with last-writer-wins values.

Each array stores one version, and the arrays exchange and merge theirs whenever they are connected. There is no leader
and no commit protocol, so the survivor of a site loss can change the catalog, and a site that returns, was restored
from a backup or has replaced another needs no special case.

A catalog is a set of *facts*, such as "this host exists" or "this host has this volume". Each fact is stamped with the
change that wrote it, and a version lists the changes that it includes. If one version lacks a fact although it includes
the fact's change, that fact has been deleted. This gives three guarantees:

1. If one version includes all changes of the other, the merge is that version.
2. Concurrent changes of different facts are all kept. Of two concurrent values of one fact, both arrays keep the later,
   or else the larger of two sizes or numbers of snapshots to keep. The array that merges them notes an overridden
   setting of a host, a schedule, a backup or the witness in the catalog, for ``pairvol health``.
3. A merge never revives a removed host, mapping, token, schedule or backup, or a replaced secret.

Changes have random names instead of per-site counters, which a site that was restored from a backup would reuse.

A merge can break a rule that spans entries. ``target.configuration.rules`` finds such conflicts afterwards.
"""

from collections.abc import Iterator
from dataclasses import replace
from functools import cached_property
from hashlib import sha256
from itertools import groupby
from typing import Any, NamedTuple

from msgspec import field

from storage_model.formats import Message, Stored, Unsigned, encode_json
from storage_model.options.sizes import format_bytes
from target.catalog.catalog import (
    BACKUP,
    SCHEDULE,
    ApiToken,
    BackupSchedule,
    Catalog,
    Host,
    SnapshotSchedule,
    VolumeMapping,
    name_entry,
)
from target.catalog.periods import format_interval, format_time_of_day, format_timing
from target.catalog.retention import Retention

_TOKEN_ID_LENGTH = 16
_REPLACED = "replaced"
"""The digest of a token whose new secret has not arrived yet. No secret matches it."""
MAX_HISTORY = 1024
"""The number of changes that a version lists. It is assumed to include all older ones."""

_HOST_SETTINGS = tuple(name for name in Host.__struct_fields__ if name != "mappings")
_SCHEDULE_SETTINGS = tuple(name for name in SnapshotSchedule.__struct_fields__ if name != "keep")
_KEEP_RULES = Retention.__struct_fields__
"""Each is a fact of its own, so that a merge keeps every snapshot that either site keeps."""
_TABLES = {"overridden": "overridden"}
"""The fields of the catalog in which each item is one fact, by the first part of its path."""
type _Path = tuple[str, ...]
"""The name of a fact. Its first two parts name the entry of the catalog to which it belongs. No part has a space."""


class Change(NamedTuple):
    """The name of one change: a hybrid logical clock in milliseconds, and a random value that makes it unique."""

    number: Unsigned
    nonce: str


class Outline(Message, frozen=True):
    """The history of a version, and the stamps of its hosts, mappings and tokens. It has no setting or secret."""

    history: tuple[Change, ...] = ()
    horizon: Unsigned = 0
    stamps: dict[str, Change] = field(default_factory=dict)

    def includes(self, change: Change) -> bool:
        return change.number <= self.horizon or change in self.history

    def has_deleted(self, path: str, stamp: Change) -> bool:
        """Return True if the fact ``path``, which the change ``stamp`` wrote, has been deleted since."""
        return path not in self.stamps and self.includes(stamp)

    def merge(self, other: Outline) -> Outline:
        """Return the outline that has the deletions of both."""
        horizon = max(self.horizon, other.horizon)
        both = sorted((*self.stamps.items(), *other.stamps.items()))
        stamps = dict(each for each in both if not (self.has_deleted(*each) or other.has_deleted(*each)))
        history = sorted(each for each in {*self.history, *other.history} if each.number > horizon)
        return Outline(tuple(history), horizon, stamps)


class CatalogVersion(Stored, frozen=True, dict=True):
    """A catalog and its history. ``stamps`` has the change that wrote each fact, by its path joined with spaces."""

    catalog: Catalog = Catalog()
    stamps: dict[str, Change] = field(default_factory=dict)
    history: frozenset[Change] = frozenset()
    horizon: Unsigned = 0
    """The highest number of a change that has been dropped from ``history``."""

    def validate(self) -> None:
        paths = [path for path, _ in _list_facts(self.catalog)]
        if any(" " in part for path in paths for part in path) or self.stamps.keys() != set(map(" ".join, paths)):
            raise ValueError("the stamps do not match the catalog")

    @cached_property
    def digest(self) -> str:
        """A short name of this version, which reveals no secret."""
        return sha256(encode_json([self.horizon, self.history, self.stamps], "deterministic")).hexdigest()[:16]

    def includes(self, change: Change) -> bool:
        return change.number <= self.horizon or change in self.history

    def extends(self, other: CatalogVersion) -> bool:
        """Return True if this version has continued the history of ``other``, and so is the result of their merge."""
        if not other.history or other.history == self.history or other.horizon > self.horizon:
            return False
        # The horizon only assumes that changes are included, so the latest change must be listed.
        return max(other.history) in self.history and all(map(self.includes, other.history))

    def find_origin(self, volume: str) -> Change | None:
        """Return the change that added ``volume``, which distinguishes it from earlier volumes of that name."""
        return self.stamps.get(f"volume {volume}")

    def commit(self, catalog: Catalog, nonce: str, now: float = 0.0) -> CatalogVersion:
        """Return the next version, which has ``catalog``. ``nonce`` must be random, and ``now`` is the Unix time."""
        latest = max((each.number for each in self.history), default=self.horizon)
        change = Change(max(latest + 1, int(now * 1000)), nonce)

        # An unchanged fact keeps its stamp, so that it cannot override a concurrent change at the peer.
        before = self._index_facts()
        facts = {
            path: before[path] if path in before and before[path].value == value else _Fact(change, value)
            for path, value in _list_facts(catalog)
        }
        return _build_version(facts, self.history | {change}, self.horizon)

    def merge(self, other: CatalogVersion) -> CatalogVersion:
        """Return the version that includes the changes of both. The result does not depend on their order."""
        ours = self._index_facts()
        theirs = other._index_facts()
        facts = {}
        for path in ours.keys() | theirs.keys():
            candidates = [(side[path], rival) for side, rival in ((ours, other), (theirs, self)) if path in side]
            # If the rival includes the change of a fact, it has kept, replaced or deleted that fact knowingly.
            unseen = [fact for fact, rival in candidates if not rival.includes(fact.stamp)]
            is_concurrent = len(unseen) == 2
            is_deleted = len(candidates) == 1 and not unseen

            if is_concurrent and _keeps_larger_value(path):
                facts[path] = max(unseen, key=lambda fact: (fact.value, fact.stamp))
            elif not is_deleted:
                facts[path] = max(unseen or (ours[path], theirs[path]), key=lambda fact: fact.stamp)

        return _build_version(facts, self.history | other.history, max(self.horizon, other.horizon))

    def describe_overridden(self, other: CatalogVersion) -> dict[str, str]:
        """Describe the concurrent changes that a merge with ``other`` discards, keyed as in ``Catalog.overridden``.

        Volumes are left out. A site can only remove or unpair one alone, and the merge keeps what either site has kept.
        """
        catalog = self.merge(other).catalog
        merged = dict(_list_facts(catalog))
        replicated = {each for name, entry in catalog.volumes.items() for each in (name, entry.settings.group)}

        texts: dict[str, list[str]] = {}
        for version, rival in ((self, other), (other, self)):
            for path, fact in version._index_facts().items():
                # Nothing is lost if the other site already knew the value, or if the merge has kept it.
                if rival.includes(fact.stamp) or merged.get(path) == fact.value:
                    continue

                kind, name = path[:2]
                if kind in ("host", "setting"):
                    texts.setdefault(name, []).append(_describe_fact(path, fact.value))
                elif kind in (SCHEDULE, BACKUP):
                    if name in replicated and _is_same_but_site(fact, merged.get(path)):
                        continue  # replicated volumes ignore the site of a schedule
                    texts.setdefault(name_entry(kind, name), []).append(_describe_schedule_fact(version.catalog, path))
        return {entry: ", ".join(sorted(set(each))) for entry, each in texts.items()}

    def make_outline(self) -> Outline:
        paths = (path for path, _ in _list_facts(self.catalog) if _is_revocable(path))
        stamps = {path: self.stamps[path] for path in map(" ".join, paths)}
        return Outline(tuple(sorted(self.history)), self.horizon, stamps)

    def without_revoked(self, outline: Outline) -> Catalog:
        """Return the catalog without the hosts, mappings and tokens that the version of ``outline`` has deleted.

        An outline summarizes another version without its secrets. If that version has replaced a token's secret, the
        token stays here with a placeholder that matches no secret. Removing the token would delete the new secret too
        at the next merge.
        """

        def is_kept(*parts: str) -> bool:
            path = " ".join(parts)
            return not outline.has_deleted(path, self.stamps[path])

        hosts = {
            name: replace(host, mappings=frozenset(each for each in host.mappings if is_kept("host", name, *each)))
            for name, host in self.catalog.hosts.items()
            if is_kept("host", name)
        }
        tokens = {
            name: token if is_kept(*_name_secret(name, token)) else replace(token, digest=_REPLACED)
            for name, token in self.catalog.tokens.items()
            if is_kept("token", name)
        }
        return replace(self.catalog, hosts=hosts, tokens=tokens)

    def _index_facts(self) -> dict[_Path, _Fact]:
        return {path: _Fact(self.stamps[" ".join(path)], value) for path, value in _list_facts(self.catalog)}


class _Fact(NamedTuple):
    stamp: Change
    value: Any


def _is_revocable(path: _Path) -> bool:
    """Return True for a fact whose deletion is a revocation."""
    return path[0] == "token" or (path[0] == "host" and len(path) != 3)


def _name_secret(name: str, token: ApiToken) -> _Path:
    """Return the path of a token's secret. Each has its own, so that its replacement deletes a fact."""
    return "token", name, token.digest[:_TOKEN_ID_LENGTH]


def _keeps_larger_value(path: _Path) -> bool:
    """Return True if the smaller of two concurrent values would take data away."""
    return (path[0], *path[2:3]) in (("volume", "size"), ("schedule", "keep"))


def _is_same_but_site(fact: _Fact, merged: object) -> bool:
    """Return True if a fact of a schedule differs from ``merged`` only in its site, which replicated volumes ignore."""
    if isinstance(merged, BackupSchedule):
        return bool(replace(fact.value, site=merged.site) == merged)
    return isinstance(fact.value, str)


def _describe_schedule_fact(catalog: Catalog, path: _Path) -> str:
    """Return a setting of a snapshot schedule, or the settings of a backup without its token."""
    if path[0] == BACKUP:
        backup = catalog.backups[path[1]]
        rate = f" at {format_bytes(backup.bytes_per_second)}/s" if backup.bytes_per_second else ""
        return f"a backup {format_timing(backup.every_seconds, backup.at_seconds)} to {backup.vault}{rate}"
    schedule = catalog.schedules[path[1]]
    options: dict[_Path, str] = {
        ("every_seconds",): f"--every {format_interval(schedule.every_seconds)}",
        ("at_seconds",): f"--at {format_time_of_day(schedule.at_seconds)}",
        ("keep",): f"--keep {schedule.keep}",
    }
    return options.get(path[2:3], "the other site's schedule")


def _describe_fact(path: _Path, value: object) -> str:
    """Return the setting of a host or of the installation. The ``repr`` of a value has no secret."""
    if len(path) == 4:
        return f"volume {path[3]}"
    return f"{path[-1]} = {value!r}" if len(path) == 3 or path[0] == "setting" else "the host itself"


def _list_facts(catalog: Catalog) -> Iterator[tuple[_Path, object]]:
    """Split ``catalog`` into facts, and yield the path and the value of each.

    A fact is the unit that a merge keeps or replaces as a whole. The value True states only that an entry or a mapping
    exists, so such a fact is created and deleted, but never changed.
    """
    for name, entry in catalog.volumes.items():
        yield ("volume", name), True
        # The size is a fact of its own, so that a growth at one site cannot override a removal at the other.
        yield ("volume", name, "entry"), entry.with_size(0)
        yield ("volume", name, "size"), entry.settings.size_bytes

    for kind, table in _TABLES.items():
        yield from (((kind, name), value) for name, value in getattr(catalog, table).items())

    for name, schedule in catalog.schedules.items():
        yield (SCHEDULE, name), True
        yield from (((SCHEDULE, name, setting), getattr(schedule, setting)) for setting in _SCHEDULE_SETTINGS)
        yield from (((SCHEDULE, name, "keep", rule), getattr(schedule.keep, rule)) for rule in _KEEP_RULES)
    for name, backup in catalog.backups.items():
        yield (BACKUP, name), True
        yield (BACKUP, name, "settings"), backup

    for name, sites in catalog.kept.items():
        yield from ((("kept", name, site), True) for site in sites)
    if catalog.witness is not None:
        yield ("setting", "witness"), catalog.witness

    for name, token in catalog.tokens.items():
        yield ("token", name), True
        yield _name_secret(name, token), token
    for name, host in catalog.hosts.items():
        yield ("host", name), True
        yield from ((("host", name, setting), getattr(host, setting)) for setting in _HOST_SETTINGS)
        yield from ((("host", name, *mapping), True) for mapping in host.mappings)


def _build_version(facts: dict[_Path, _Fact], history: frozenset[Change], horizon: int) -> CatalogVersion:
    """Assemble a version from its ``facts``. This is the inverse of :func:`_list_facts`.

    The first two parts of a path name an entry. An entry that lacks one of its facts was removed during a concurrent
    change, and is left out. That is why the branches count the facts.
    """
    catalog = Catalog()
    for (kind, name), paths in groupby(sorted(facts), lambda path: path[:2]):
        # The key is the rest of the path. The empty key () is the fact of the entry itself.
        values = {path[2:]: facts[path].value for path in paths}
        if kind == "setting":
            catalog = replace(catalog, **{name: values[()]})
        elif kind in _TABLES:
            getattr(catalog, _TABLES[kind])[name] = values[()]
        elif kind == SCHEDULE and len(values) == 1 + len(_SCHEDULE_SETTINGS) + len(_KEEP_RULES):
            keep = Retention(**{rule: values["keep", rule] for rule in _KEEP_RULES})
            settings = {setting: values[setting,] for setting in _SCHEDULE_SETTINGS}
            catalog.schedules[name] = SnapshotSchedule(keep=keep, **settings)
        elif kind == BACKUP and len(values) == 2:  # existence and settings
            catalog.backups[name] = values["settings",]
        elif kind == "token" and () in values and len(values) > 1:
            # Both sites may have replaced the secret. The latest real one wins over a placeholder.
            secrets = (facts[kind, name, *path] for path in values if path)
            catalog.tokens[name] = max(secrets, key=lambda fact: (fact.value.digest != _REPLACED, fact.stamp)).value
        elif kind == "kept":
            catalog.kept[name] = tuple(site for (site,) in values)
        elif kind == "volume" and len(values) == 3:  # existence, entry and size
            catalog.volumes[name] = values["entry",].with_size(values["size",])
        elif kind == "host" and () in values and all((setting,) in values for setting in _HOST_SETTINGS):
            mappings = frozenset(VolumeMapping(*path) for path in values if len(path) == 2)
            catalog.hosts[name] = Host(mappings, **{setting: values[setting,] for setting in _HOST_SETTINGS})

    # The horizon stands for all changes that no longer fit into the history.
    dropped = sorted(history)[:-MAX_HISTORY]
    horizon = max([horizon, *(change.number for change in dropped)])
    stamps = {" ".join(path): facts[path].stamp for path, _ in _list_facts(catalog)}
    return CatalogVersion(catalog, stamps, frozenset(each for each in history if each.number > horizon), horizon)
