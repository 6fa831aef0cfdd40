"""The health of snapshot schedules, backups and a vault."""

from dataclasses import replace

import pytest

from target.api.health_report import Health, Kind
from target.api.schedule_status import ScheduleKind, ScheduleStatus
from target.api.site_facts import DamagedBackup, FileSystemFacts, SiteFacts, VaultFacts
from target.health.evaluate import evaluate_health

BACKUP = ScheduleStatus(ScheduleKind.BACKUP, "shop", 300, since=0, vault="oslo", newest_at=1000)
SNAPSHOTS = replace(BACKUP, kind=ScheduleKind.SNAPSHOT)
VAULT = replace(BACKUP, kind=ScheduleKind.VAULT)
INACTIVE = replace(BACKUP, is_active=False)


def evaluate(here: ScheduleStatus, at_peer: ScheduleStatus | None = None, now: float = 1000) -> Health:
    peer = None if at_peer is None else SiteFacts("paris", "2", schedules=(at_peer,))
    return evaluate_health(SiteFacts("berlin", "1", schedules=(here,)), peer, {}, now)


@pytest.mark.parametrize(
    ("status", "deadline"),
    [
        (SNAPSHOTS, 1330),
        (BACKUP, 1630),
        (VAULT, 1630),
        (INACTIVE, 1630),
        (replace(BACKUP, total_bytes=1), 1630),
        (replace(BACKUP, since=5000), 5030),
        (replace(BACKUP, newest_at=None), 630),
    ],
)
def test_schedule_is_overdue_only_after_its_deadline(status: ScheduleStatus, deadline: float) -> None:
    assert not evaluate(status, now=deadline).findings
    assert [each.kind for each in evaluate(status, now=deadline + 1).findings] == [Kind.SCHEDULE_OVERDUE]


def test_long_first_transfer_is_healthy_and_the_inactive_site_shows_its_progress() -> None:
    sending = replace(BACKUP, newest_at=None, done_bytes=1 << 20, total_bytes=1 << 30)
    health = evaluate(replace(INACTIVE, newest_at=None), sending, now=1e6)
    assert not health.findings and not evaluate(replace(VAULT, newest_at=None), now=1e6).findings
    assert [(each.site, each.progress_text) for each in health.schedules] == [("paris", "sending, 1.0 MiB of 1.0 GiB")]


def test_transfer_shows_its_time_left() -> None:
    sending = replace(BACKUP, done_bytes=1 << 29, total_bytes=1 << 30, bytes_per_second=2 << 20)
    assert sending.describe_progress() == "sending, 512.0 MiB of 1.0 GiB, about 4 min"


def test_snapshots_that_a_disconnected_peer_may_be_taking_are_not_overdue() -> None:
    inactive = replace(SNAPSHOTS, is_active=False)
    assert not evaluate(replace(inactive, has_volumes=False), now=1e6).findings
    assert evaluate(inactive, inactive, now=1e6).findings


def test_failure_at_the_inactive_site_matters_only_if_it_could_take_over() -> None:
    failing = replace(INACTIVE, problem="no route")
    assert evaluate(failing, BACKUP).summary == "shop: berlin could not continue the backups after a failover"
    assert not evaluate(replace(failing, has_volumes=False), BACKUP).findings


def test_vault_advises_to_stop_expecting_an_overdue_backup() -> None:
    assert [each.command for each in evaluate(VAULT, now=1e6).findings[0].fixes] == [
        "pairvol backup remove shop --received"
    ]


def test_full_vault_threatens_transfers_and_not_its_points() -> None:
    disk = FileSystemFacts("/srv", 100 << 30, 1 << 30, has_state_directory=True)
    (finding,) = evaluate_health(SiteFacts("oslo", "3", file_systems=(disk,), vault=VaultFacts()), None, {}, 0).findings
    assert finding.detail == "the vault refuses transfers, until more than 4.0 GiB is free there"
    assert not finding.fixes


def test_vault_reports_an_unreadable_policy() -> None:
    facts = SiteFacts("oslo", "3", vault=VaultFacts(unreadable_policies=("shop",)))
    (finding,) = evaluate_health(facts, None, {}, 0).findings
    assert (finding.kind, finding.fixes[0].command) == (Kind.BACKUP_DAMAGED, "pairvol backup hold shop latest")


def test_vault_advises_the_repair_at_the_source_and_with_the_name_that_it_has_there() -> None:
    damage = DamagedBackup("shop@acme", ("2026-12-26T03:00:00",), "64.0 KiB are lost", "rome")
    (finding,) = evaluate_health(SiteFacts("oslo", "3", vault=VaultFacts((damage,))), None, {}, 0).findings
    repair = finding.fixes[0]
    assert repair.condition.endswith("run at rome (source acme)") and repair.command == "pairvol backup run shop"


def test_vault_advises_no_transfer_for_damage_that_the_newest_point_does_not_share() -> None:
    damage = DamagedBackup("shop", ("1",), "64.0 KiB are lost", "rome", is_repairable=False)
    (finding,) = evaluate_health(SiteFacts("oslo", "3", vault=VaultFacts((damage,))), None, {}, 0).findings
    assert [each.command for each in finding.fixes] == ["pairvol backup verify shop", "pairvol backup delete shop 1"]


def test_masked_initiator_sees_no_schedule() -> None:
    assert not SiteFacts("berlin", "1", schedules=(BACKUP,)).restrict_to([]).schedules
