"""The health findings on hosts that have an active/active volume at only one site."""

from dataclasses import replace

import pytest

from storage_model.pair.states import PairState
from target.api.health_report import Kind
from target.api.site_facts import AccessFacts, LinkFacts, SiteFacts, VolumeFacts
from target.health.evaluate import evaluate_health
from tests.support.health import P_VOL

NODE = "iqn.2026-11.org.example:node"
DB = AccessFacts(NODE, (0,))
NOTHING = AccessFacts(NODE, ())
ALL = AccessFacts("iqn.2026-11.org.example:*")
OTHER = AccessFacts("iqn.2026-11.org.other:node", ())
BERLIN = SiteFacts("berlin", "1", (VolumeFacts("db", 0, 1 << 24, "db"),), LinkFacts("paris", "2", is_up=True))
PARIS = SiteFacts("paris", "2", BERLIN.volumes)
ACTIVE_ACTIVE = replace(P_VOL, state=PairState.PAIR, is_active_active=True)


def list_findings(berlin: SiteFacts, paris: SiteFacts, *, is_active_active: bool = True) -> list[str]:
    findings = evaluate_health(
        berlin, paris, {"db": replace(ACTIVE_ACTIVE, is_active_active=is_active_active)}, 0.0
    ).findings
    return [each.text for each in findings if each.kind in (Kind.HOST_NOT_ADMITTED, Kind.HOST_AT_ONE_SITE)]


@pytest.mark.parametrize(
    ("at_berlin", "at_paris", "expected"),
    [
        ((DB,), (DB,), []),
        ((DB,), (), []),
        ((DB,), None, []),
        ((DB,), (NOTHING,), [f"only berlin admits {NODE}"]),
        ((OTHER,), (DB,), [f"only paris admits {NODE}"]),
        ((DB, ALL), (ALL,), []),
        ((DB,), (ALL,), [f"only paris admits {ALL.initiator}"]),
        ((ALL, DB), (NOTHING, ALL), [f"only berlin admits {NODE}"]),
        ((ALL,), (NOTHING, ALL), [f"only berlin admits {NODE}"]),
        ((DB,), (replace(NOTHING, has_addresses=True), DB), []),
        ((replace(DB, is_admin=True),), (OTHER,), []),
    ],
)
def test_rules_that_admit_a_host_at_one_site_are_reported(at_berlin, at_paris, expected) -> None:
    berlin = replace(BERLIN, access=at_berlin)
    paris = replace(PARIS, access=at_paris)
    assert list_findings(berlin, paris) == expected
    assert list_findings(berlin, paris, is_active_active=False) == []


def test_host_with_paths_to_one_site_is_one_finding_that_a_masked_initiator_does_not_see() -> None:
    volumes = (replace(BERLIN.volumes[0], hosts=(NODE,), single_site_hosts=(NODE,)),)
    paris = replace(PARIS, volumes=volumes, access=(DB,))
    assert list_findings(BERLIN, paris) == [f"{NODE} has paths only to paris"]
    assert list_findings(replace(BERLIN, access=(OTHER,)), paris) == [f"only paris admits {NODE}"]
    assert list_findings(replace(BERLIN, access=(OTHER,)), paris.restrict_to(volumes)) == []
