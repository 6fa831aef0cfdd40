"""The merge of catalog versions, checked by an exhaustive search of what two sites and a backup can do.

A step is a command at one site, the delivery of one site's version to the other, a backup, or a restore. The oracle
keeps the set of commands that each copy has seen, and derives from it what that copy must contain.
"""

import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

import pytest

from target.catalog import versions as catalog_version
from target.catalog.catalog import (
    Account,
    ApiToken,
    Catalog,
    Creation,
    Host,
    Removal,
    SnapshotSchedule,
    VolumeEntry,
    VolumeMapping,
)
from target.catalog.retention import Retention
from target.catalog.settings import VolumeSettings
from target.catalog.versions import CatalogVersion, Outline
from target.catalog.witness import WitnessSettings

DEPTH = int(os.environ.get("PAIRVOL_CATALOG_DEPTH", "4"))
NAME = "node"
DB = VolumeMapping("1", "db")
type _Merge = Callable[[CatalogVersion, CatalogVersion], CatalogVersion]


@dataclass(frozen=True)
class Command:
    """A change, with the commands that its site had seen. ``number`` is unique, and is the secret that it sets."""

    number: int
    verb: str
    seen: frozenset[Command]

    def is_undone(self, commands: frozenset[Command], *verbs: str) -> bool:
        return any(self in each.seen and each.verb in verbs for each in commands)


@dataclass(frozen=True)
class Copy:
    version: CatalogVersion
    seen: frozenset[Command]

    def list_changes(self, number: int) -> Iterator[Copy]:
        host = self.version.catalog.hosts.get(NAME)
        account = Account(NAME, str(number))
        changes: dict[str, Host | None] = {"add": Host(chap=account)}
        if host is not None:
            mapping = {"unmap" if host.mappings else "map": replace(host, mappings=host.mappings ^ {DB})}
            changes = {"remove": None, "rotate": replace(host, chap=account), **mapping}
        for verb, changed in changes.items():
            version = self.version.commit(self.version.catalog.with_hosts({NAME: changed}), str(number))
            yield Copy(version, self.seen | {Command(number, verb, self.seen)})

    def check(self) -> None:
        def list_valid(verbs: tuple[str, ...], *undoing: str) -> list[Command]:
            return [each for each in self.seen if each.verb in verbs and not each.is_undone(self.seen, *undoing)]

        host = self.version.catalog.hosts.get(NAME)
        has_removal = any(each.verb == "remove" for each in self.seen)
        if host is None:
            assert has_removal, "a lost host"
            return
        assert list_valid(("add",), "remove"), "a removed host is back"
        secrets = [str(each.number) for each in list_valid(("add", "rotate"), "rotate", "remove")]
        assert host.chap is not None and host.chap.secret in secrets, "a replaced secret is back"
        mapped = list_valid(("map",), "unmap", "remove")
        assert mapped or not host.mappings, "a removed mapping is back"
        assert host.mappings or not mapped or has_removal or self._has("unmap"), "a lost mapping"

    def _has(self, verb: str) -> bool:
        return any(each.verb == verb for each in self.seen)


def list_successors(state: tuple[Copy, ...], number: int, merge: _Merge) -> Iterator[tuple[Copy, ...]]:
    """Yield the states after each step. ``state`` is the first site, the second site, and the second site's backup."""
    first, second, backup = state
    seen = first.seen | second.seen
    yield from ((changed, second, backup) for changed in first.list_changes(number))
    yield from ((first, changed, backup) for changed in second.list_changes(number))
    yield Copy(merge(first.version, second.version), seen), second, backup
    yield first, Copy(merge(second.version, first.version), seen), backup
    yield first, second, second
    yield first, backup, backup


def search(merge: _Merge, depth: int) -> int:
    """Check all states within ``depth`` steps of a host that both sites have. Return their number."""
    (start,) = Copy(CatalogVersion(), frozenset()).list_changes(0)
    frontier: list[tuple[Copy, ...]] = [(start, start, start)]
    visited = set[object]()
    for number in range(1, depth + 1):
        states = frontier
        frontier = []
        for state in (each for before in states for each in list_successors(before, number, merge)):
            if (key := tuple((copy.version.digest, copy.seen) for copy in state)) not in visited:
                visited.add(key)
                frontier.append(state)
                check_state(state[0], state[1], merge)
    return len(visited)


def check_state(first: Copy, second: Copy, merge: _Merge) -> None:
    merged = merge(first.version, second.version)
    Copy(merged, first.seen | second.seen).check()
    assert merged == merge(second.version, first.version) == merge(second.version, merged), "the sites diverge"
    restricted = first.version.without_revoked(second.version.make_outline()).hosts
    if first.seen < second.seen and not second.version.catalog.hosts:
        assert not restricted, "the witness has not passed a removal on"
    if second.seen <= first.seen:
        assert restricted == first.version.catalog.hosts, "an older outline has removed something"
    if first.seen > second.seen:
        assert merged == first.version, "an older version has changed a newer one"
    assert first.version.extends(second.version) == (first.seen > second.seen)


def test_merge_converges_and_revives_nothing_in_any_order_of_changes_deliveries_and_restores() -> None:
    print(count := search(CatalogVersion.merge, DEPTH), "states")
    assert count > 1000


def _merge_by_newest(one: CatalogVersion, other: CatalogVersion) -> CatalogVersion:
    return max(one, other, key=lambda version: max(version.history))


def _merge_without_history(one: CatalogVersion, other: CatalogVersion) -> CatalogVersion:
    merged = replace(one, history=frozenset()).merge(replace(other, history=frozenset()))
    return replace(merged, history=one.history | other.history)


@pytest.mark.parametrize("merge", [_merge_by_newest, _merge_without_history])
def test_search_catches_a_wrong_merge(merge: _Merge) -> None:
    with pytest.raises(AssertionError, match="is back"):
        search(merge, 3)


def test_backup_that_is_older_than_the_history_does_not_revive_a_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog_version, "MAX_HISTORY", 2)
    backup = version = CatalogVersion().commit(Catalog(hosts={NAME: Host(), "other": Host()}), "first")
    for number in range(5):
        version = version.commit(Catalog(hosts={"other": Host(frozenset({DB}))}), str(number))
    assert len(version.history) == 2 and backup.merge(version) == version == CatalogVersion.decode(version.encode())


def test_successor_extends_a_version_with_a_full_history(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog_version, "MAX_HISTORY", 2)
    version = CatalogVersion().commit(Catalog(), "first")
    for number in range(5):
        successor = version.commit(Catalog(hosts={f"host{number}": Host()}), str(number))
        assert successor.extends(version) and successor.merge(version) == successor
        assert not successor.extends(version.commit(Catalog(), "concurrent"))
        version = successor


def test_version_whose_stamps_do_not_match_its_catalog_is_rejected() -> None:
    version = CatalogVersion().commit(Catalog(hosts={NAME: Host()}), "first")
    with pytest.raises(ValueError, match="the stamps do not match"):
        CatalogVersion.decode(replace(version, catalog=Catalog()).encode())


def test_volume_that_becomes_local_keeps_its_hosts() -> None:
    entry = VolumeEntry(VolumeSettings(0, 512), Creation("1"))
    catalog = Catalog(hosts={NAME: Host(frozenset({DB}))}).with_volume("db", entry)
    unreplicated = catalog.with_volume("db", replace(entry, removal=Removal(kept_at=("1",))))
    assert unreplicated.without_volume("db") == Catalog(kept={"db": ("1",)}, hosts=catalog.hosts)
    removed_early = unreplicated.without_local_volume("1", "db").without_volume("db")
    assert removed_early == unreplicated.without_volume("db").without_local_volume("1", "db")
    assert removed_early == Catalog(hosts={NAME: Host()})


def test_secret_that_a_restored_site_sets_later_replaces_one_with_a_longer_history() -> None:
    def rotate(version: CatalogVersion, now: float) -> CatalogVersion:
        return version.commit(Catalog(hosts={NAME: Host(chap=Account(NAME, str(now)))}), str(now), now)

    backup = rotate(CatalogVersion(), 1.0)
    leaked = rotate(rotate(backup, 2.0), 3.0)
    restored = rotate(backup, 4.0)
    assert leaked.merge(restored).catalog == restored.catalog


def test_outline_keeps_the_removals_from_before_and_after_a_restore() -> None:
    def change(version: CatalogVersion, **hosts: Host | None) -> CatalogVersion:
        return version.commit(version.catalog.with_hosts(hosts), "+".join(hosts) + str(len(version.history)))

    backup = change(CatalogVersion(), old=Host(), stays=Host())
    peer = change(backup, new=Host(), newer=Host())
    outline = change(peer, new=None).make_outline().merge(change(backup, old=None).make_outline())
    assert peer.without_revoked(Outline.decode(outline.encode())).hosts.keys() == {"stays", "newer"}


def test_volume_that_both_sites_keep_during_a_partition_keeps_its_hosts_at_both() -> None:
    entry = VolumeEntry(VolumeSettings(0, 512), Creation("1"))
    start = CatalogVersion().commit(Catalog({"db": entry}, hosts={NAME: Host(frozenset({DB}))}), "first")
    first, second = (
        start.commit(start.catalog.with_volume("db", replace(entry, removal=Removal((site,), alone_at=site))), site)
        for site in "12"
    )
    catalog = first.merge(second).catalog.without_volume("db")
    assert [catalog.list_volume_hosts("db", [site]) for site in "12"] == [[NAME], [NAME]]


def test_later_growth_at_one_site_does_not_override_a_removal_at_the_other() -> None:
    entry = VolumeEntry(VolumeSettings(0, 512), Creation("1"))
    common = CatalogVersion().commit(Catalog().with_volume("db", entry), "first")
    removed = common.commit(common.catalog.with_volume("db", replace(entry, removal=Removal())), "removal", 1.0)
    merged = removed.merge(common.commit(common.catalog.with_size("db", 1024), "growth", 2.0)).catalog
    assert merged.volumes["db"].removal is not None and merged.without_volume("db") == Catalog()


def test_only_concurrent_values_that_the_merge_lacks_are_overridden() -> None:
    common = CatalogVersion().commit(Catalog(hosts={NAME: Host(), "gone": Host()}), "first")
    hosts = {NAME: Host(chap=Account("early", "secret"), near="1"), "gone": Host(frozenset({DB}))}
    early = common.commit(Catalog(hosts=hosts), "early", 1.0)
    late = common.commit(Catalog(hosts={NAME: Host(chap=Account("late", "secret"))}), "late", 2.0)
    expected = {NAME: "chap = Account(early)", "gone": "volume db"}
    assert early.describe_overridden(late) == late.describe_overridden(early) == expected
    merged = early.merge(late)
    assert merged == late.merge(early) == late.merge(merged)
    assert not common.describe_overridden(late) and not early.describe_overridden(merged)


def test_overridden_witness_is_described_by_its_urls_without_secrets() -> None:
    witness = WitnessSettings(("https://user:secret@192.0.2.9:2379",), password="secret")
    early = CatalogVersion().commit(Catalog(witness=witness), "early", 1.0)
    late = CatalogVersion().commit(Catalog(witness=WitnessSettings(())), "late", 2.0)
    assert early.describe_overridden(late) == {"witness": "witness = https://192.0.2.9:2379"}


@pytest.mark.parametrize("later_keep", [2, 5])
def test_concurrent_changes_of_a_schedule_delete_no_snapshot_that_one_site_keeps(later_keep: int) -> None:
    def change(version: CatalogVersion, every_seconds: int, keep: int, now: float) -> CatalogVersion:
        schedule = SnapshotSchedule("1", every_seconds, Retention(keep))
        return version.commit(version.catalog.with_schedule("db", schedule), str(now), now)

    base = change(CatalogVersion(), 60, 2, now=1)
    earlier = change(base, 60, 200, now=2)
    later = change(base, 3600, later_keep, now=3)
    for merged in earlier.merge(later), later.merge(earlier):
        assert merged.catalog.schedules == {"db": SnapshotSchedule("1", 3600, Retention(200))}


def test_concurrent_retentions_are_merged_rule_by_rule() -> None:
    def change(version: CatalogVersion, keep: Retention, nonce: str) -> CatalogVersion:
        return version.commit(version.catalog.with_schedule("db", SnapshotSchedule("1", 60, keep)), nonce)

    base = change(CatalogVersion(), Retention(2), "a")
    merged = change(base, Retention(24), "b").merge(change(base, Retention(days=7), "c"))
    assert merged.catalog.schedules["db"].keep == Retention(24, days=7)


def test_concurrent_growths_keep_the_larger_size_and_do_not_override_a_removal() -> None:
    entry = VolumeEntry(VolumeSettings(0, 512), Creation("1"))
    common = CatalogVersion().commit(Catalog({"db": entry}), "first")
    larger = common.commit(common.catalog.with_size("db", 2048), "larger", 1.0)
    removed = common.commit(common.catalog.with_volume("db", replace(entry, removal=Removal())), "removed", 0.5)
    smaller = common.commit(common.catalog.with_size("db", 1024), "smaller", 2.0)
    merged = larger.merge(smaller).merge(removed)
    assert merged.catalog.volumes == {"db": replace(entry, removal=Removal()).with_size(2048)}


def _with_token(version: CatalogVersion, secret: str | None, nonce: str) -> CatalogVersion:
    token = None if secret is None else ApiToken(ApiToken.hash_secret(secret))
    return version.commit(version.catalog.with_token("alice", token), nonce)


def test_merge_never_revives_a_revoked_or_replaced_token() -> None:
    base = _with_token(CatalogVersion(), "old", "a")
    other = base.commit(base.catalog.with_hosts({"iqn.a": Host()}), "b")
    for secret in (None, "new"):
        changed = _with_token(base, secret, "c")
        assert changed.merge(other).catalog.tokens == other.merge(changed).catalog.tokens == changed.catalog.tokens


def test_concurrent_replacements_of_a_token_keep_one() -> None:
    base = _with_token(CatalogVersion(), "old", "a")
    first = _with_token(base, "first", "b")
    second = _with_token(base, "second", "c")
    assert first.merge(second).digest == second.merge(first).digest
    assert first.merge(second).catalog.tokens == second.catalog.tokens
    assert first.merge(first.merge(second)).catalog.tokens == second.catalog.tokens


def test_replacement_that_arrives_through_the_witness_ends_only_the_old_token() -> None:
    base = _with_token(CatalogVersion(), "old", "a")
    replaced = _with_token(base, "new", "b")
    informed = base.commit(base.without_revoked(replaced.make_outline()), "c")
    assert informed.catalog.tokens["alice"].digest not in map(ApiToken.hash_secret, ("old", "new", ""))
    assert informed.without_revoked(replaced.make_outline()) == informed.catalog
    assert replaced.without_revoked(informed.make_outline()) == replaced.catalog
    assert informed.merge(replaced).catalog.tokens == replaced.catalog.tokens


def test_removal_of_a_token_wins_over_a_concurrent_replacement() -> None:
    base = _with_token(CatalogVersion(), "old", "a")
    removed = _with_token(base, None, "b")
    replaced = _with_token(base, "new", "c")
    assert removed.merge(replaced).catalog.tokens == replaced.merge(removed).catalog.tokens == {}
    assert replaced.without_revoked(removed.make_outline()).tokens == {}
