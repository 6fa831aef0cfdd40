"""The rules that span entries, for catalogs that two disconnected sites have each changed alone."""

from dataclasses import replace

import pytest

from storage_model.errors import UserError
from target.api.site_facts import InstallationRule
from target.catalog.catalog import (
    Account,
    ApiToken,
    BackupSchedule,
    Catalog,
    Creation,
    Host,
    SnapshotSchedule,
    VolumeEntry,
)
from target.catalog.groups import Member
from target.catalog.retention import Retention
from target.catalog.settings import Mode, VolumeSettings
from target.catalog.versions import CatalogVersion
from target.configuration.rules import (
    MAX_ACCESS_RULES,
    MAX_TOKENS,
    SiteInventory,
    check_change,
    find_conflicts,
    list_held,
)

DB = VolumeEntry(VolumeSettings(0, 512, mode=Mode.ACTIVE_ACTIVE, group="shop"), Creation("1"))
BASE = Catalog({"db": DB})
BERLIN = SiteInventory("berlin", "1", "paris", "2", (Member.of("db", DB.settings), Member("mail", 1)))
BACKUP = BackupSchedule("1", 60, "oslo", "secret")


def merge(base: Catalog, first: Catalog, second: Catalog) -> Catalog:
    """Return the merge of two concurrent successors of ``base``, with its overridden values. ``second`` is later."""
    common = CatalogVersion().commit(base, "base")
    one = common.commit(first, "first", 1.0)
    other = common.commit(second, "second", 2.0)
    assert one.describe_overridden(other) == other.describe_overridden(one)
    return replace(one.merge(other).catalog, overridden=one.describe_overridden(other))


def list_rules(catalog: Catalog, site: SiteInventory = BERLIN) -> list[InstallationRule]:
    return [each.rule for each in find_conflicts(catalog, site)]


def test_secret_that_is_one_way_at_one_site_and_mutual_at_the_other_is_a_conflict() -> None:
    first = BASE.with_hosts({"a": Host(chap=Account("a", "shared"))})
    second = BASE.with_hosts({"b": Host(chap=Account("b", "own"), mutual=Account("pairvol", "shared"))})
    (conflict,) = find_conflicts(merge(BASE, first, second), BERLIN)
    assert (conflict.rule, conflict.subject) == (InstallationRule.CHAP, "a")
    assert "shared" not in repr(conflict)


def test_last_access_rule_at_each_site_exceeds_the_limit() -> None:
    site = replace(BERLIN, written_rule_count=MAX_ACCESS_RULES - 1)
    first = BASE.with_hosts({"a": Host()})
    assert list_rules(first, site) == []
    assert list_rules(merge(BASE, first, BASE.with_hosts({"b": Host()})), site) == [InstallationRule.LIMIT]


def test_local_volume_with_the_name_of_a_new_group_holds_its_schedule_and_its_backup() -> None:
    conflicts = find_conflicts(BASE, BERLIN.with_member(Member("shop", 2)))
    assert [each.rule for each in conflicts] == [InstallationRule.NAME]
    assert list_held(conflicts) == {"schedule/shop", "backup/shop"}


def test_existing_conflict_refuses_no_other_change() -> None:
    site = BERLIN.with_member(Member("shop", 2))
    check_change(BASE, site, BASE, site.with_member(Member("new", 3)))
    with pytest.raises(UserError, match="LUN 2 at berlin belongs to both shop and new"):
        check_change(BASE, site, BASE, site.with_member(Member("new", 2)))


def test_ended_backup_is_not_revived_by_a_concurrent_change() -> None:
    base = BASE.with_backup("shop", BACKUP)
    merged = merge(base, BASE, base.with_backup("shop", replace(BACKUP, every_seconds=300)))
    (conflict,) = find_conflicts(merged, BERLIN)
    assert not merged.backups
    assert conflict.text == "a backup every 5min to oslo"
    assert conflict.choices[0][1] == "pairvol backup remove shop"


@pytest.mark.parametrize(("name", "held"), [("shop", set()), ("mail", {"backup/mail"})])
def test_overridden_backup_pauses_only_if_each_site_may_have_its_own_volume(name: str, held: set[str]) -> None:
    first = BASE.with_backup(name, replace(BACKUP, site="2", every_seconds=300))
    conflicts = find_conflicts(merge(BASE, first, BASE.with_backup(name, BACKUP)), BERLIN)
    assert [each.rule for each in conflicts] == [InstallationRule.OVERRIDDEN]
    assert list_held(conflicts) == held


@pytest.mark.parametrize(("name", "rules"), [("shop", []), ("mail", [InstallationRule.OVERRIDDEN])])
def test_same_schedule_at_both_sites_is_overridden_only_for_local_volumes(
    name: str, rules: list[InstallationRule]
) -> None:
    first, second = (BASE.with_schedule(name, SnapshotSchedule(site, 60, Retention(2))) for site in "21")
    assert list_rules(merge(BASE, first, second)) == rules


def test_only_the_site_of_a_schedule_reports_that_its_volume_is_gone() -> None:
    assert list_rules(BASE.with_schedule("gone", SnapshotSchedule("1", 60, Retention(2)))) == [
        InstallationRule.SCHEDULE_SUBJECT
    ]
    assert list_rules(BASE.with_schedule("gone", SnapshotSchedule("2", 60, Retention(2)))) == []


def test_limit_that_a_merge_has_exceeded_allows_removals_but_no_additions() -> None:
    token = ApiToken("digest")
    base = replace(BASE, tokens={str(number): token for number in range(MAX_TOKENS - 2)})
    first, second = (base.with_token(f"{site}1", token).with_token(f"{site}2", token) for site in "ab")
    merged = merge(base, first, second)
    assert (list_rules(first), list_rules(merged)) == ([], [InstallationRule.LIMIT])
    check_change(merged, BERLIN, merged.with_token("0", None), BERLIN)
    with pytest.raises(UserError, match="at most 256 tokens"):
        check_change(merged, BERLIN, merged.with_token("c", token), BERLIN)


def test_growth_of_one_volume_at_each_site_exceeds_the_size_of_the_group() -> None:
    base = BASE.with_volume("wal", replace(DB, settings=replace(DB.settings, lun=2)))
    first, second = (base.with_size(name, 7 << 40) for name in base.volumes)
    assert (list_rules(first), list_rules(merge(base, first, second))) == ([], [InstallationRule.LIMIT])
