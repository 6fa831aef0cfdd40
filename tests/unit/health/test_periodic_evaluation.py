"""A periodic reader gets the findings that only the passage of time causes."""

from dataclasses import replace

import pytest

from storage_model.pair.protection import Protection
from storage_model.pair.states import PairState
from storage_model.protocol.pair_status import HostService, PairStatus, StatusFlag
from target.api.schedule_status import ScheduleKind, ScheduleStatus
from target.api.site_facts import CertificateFacts, LinkFacts, Service, SiteFacts, VolumeFacts
from target.health.evaluate import PeriodicEvaluation, evaluate_health
from tests.support.health import P_VOL

YEAR_SECONDS = 365 * 86400
SITE = SiteFacts("berlin", P_VOL.serial)
PARTITIONED = replace(
    SITE,
    volumes=(VolumeFacts("db", 0, P_VOL.size_bytes, "db", Service.HELD, service_since=0),),
    link=LinkFacts("paris", P_VOL.peer_serial, is_up=False),
)
HELD = replace(
    P_VOL,
    state=PairState.PAIR,
    flags=StatusFlag.CONFIGURED,
    protection=Protection.DISCONNECTED,
    host_service=HostService.HELD,
)


@pytest.mark.parametrize(
    ("site", "pairs"),
    [
        (replace(SITE, link_certificates=(CertificateFacts("link certificate", YEAR_SECONDS),)), {}),
        (replace(SITE, schedules=(ScheduleStatus(ScheduleKind.SNAPSHOT, "db", 3600, since=0),)), {}),
        (PARTITIONED, {"db": HELD}),
    ],
    ids=["expired certificate", "overdue schedule", "stuck tiebreak"],
)
def test_level_changes_with_time_although_the_facts_do_not(site: SiteFacts, pairs: dict[str, PairStatus]) -> None:
    evaluation = PeriodicEvaluation()
    before = evaluation.update(site, None, pairs, 1)
    after = evaluation.update(site, None, pairs, YEAR_SECONDS)
    assert after.level is not before.level
    assert after == evaluate_health(site, None, pairs, YEAR_SECONDS)
