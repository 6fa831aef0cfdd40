"""Advice and plans never mix the data of two sites in one group without a warning."""

from dataclasses import replace

import pytest

from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from target.api.advice import Fix
from target.api.site_facts import LinkFacts, Service, SiteFacts, VolumeFacts
from target.health.evaluate import evaluate_health
from target.management.pair_control.group_advice import find_resync_tear, find_takeover_tear
from tests.support.health import P_VOL

CONNECTED = StatusFlag.CONFIGURED | StatusFlag.LINK_UP
SUSPENDED = replace(P_VOL, state=PairState.PSUE, group_name="shop", site="berlin", peer_site="paris")


def member(name: str, flags: StatusFlag = CONNECTED, role: PairRole = PairRole.P_VOL) -> PairStatus:
    return replace(SUSPENDED, pair_name=name, volume_name=name, flags=flags, role=role)


def advise(*members: PairStatus, verb: str = "resync") -> list[Fix]:
    """Return the distinct fixes with ``verb`` that health has at berlin."""
    volumes = tuple(
        VolumeFacts(each.pair_name, lun, 512, each.pair_name, Service.STANDBY) for lun, each in enumerate(members)
    )
    link = LinkFacts("paris", P_VOL.peer_serial, is_up=StatusFlag.LINK_UP in members[0].flags)
    pairs = {each.pair_name: each for each in members}
    health = evaluate_health(SiteFacts("berlin", P_VOL.serial, volumes, link), None, pairs, 0.0)
    return list(dict.fromkeys(fix for each in health.findings for fix in each.fixes if verb in fix.command))


@pytest.mark.parametrize("damage", [StatusFlag.DISK_FAILED, StatusFlag.QUARANTINED, StatusFlag.P_VOL_INCONSISTENT])
def test_damage_of_one_member_restricts_the_source_of_the_whole_group(damage: StatusFlag) -> None:
    fixes = advise(member("db", CONNECTED | damage), member("log", CONNECTED | StatusFlag.PEER_STALE))
    assert [fix.command for fix in fixes] == ["pairvol pair resync shop --from paris"]


def test_split_brain_in_a_divided_group_resyncs_every_member_and_the_disputed_one_last() -> None:
    fixes = advise(member("db", CONNECTED | StatusFlag.SPLIT_BRAIN, PairRole.S_VOL), member("log"))
    assert {fix.command for fix in fixes} == {
        f"pairvol pair resync log --from {site} && pairvol pair resync db --from {site}" for site in ("berlin", "paris")
    }


def test_members_with_independent_primaries_keep_their_own_writes() -> None:
    db = member("db", CONNECTED | StatusFlag.PEER_STALE)
    log = member("log", CONNECTED | StatusFlag.STALE, PairRole.S_VOL)
    assert [fix.command for fix in advise(db, log)] == [
        "pairvol pair resync db --from berlin",
        "pairvol pair resync log --from paris",
    ]


def test_advice_warns_if_no_site_has_valid_data_for_all_members() -> None:
    db = member("db", CONNECTED | StatusFlag.DISK_FAILED)
    log = member("log", CONNECTED | StatusFlag.PEER_DISK_FAILED | StatusFlag.PEER_STALE)
    fix, _ = advise(db, log)
    assert fix.command == "pairvol pair resync db --from paris"
    assert fix.condition.endswith("is no longer consistent, with the data of paris in db and that of berlin in log")


def test_one_stale_member_decides_the_takeover_of_its_group() -> None:
    db = member("db", StatusFlag.CONFIGURED | StatusFlag.STALE, PairRole.S_VOL)
    log = member("log", StatusFlag.CONFIGURED, PairRole.S_VOL)
    assert [fix.command for fix in advise(db, log, verb="takeover")] == ["pairvol pair takeover shop --incomplete"]


def test_resync_of_a_part_tears_the_group_only_if_it_reverts_that_part() -> None:
    group = [member("db", CONNECTED | StatusFlag.PEER_STALE), member("log")]
    assert find_resync_tear(group[:1], group, "paris") is not None
    assert find_resync_tear(group[:1], group, "berlin") is None
    assert find_resync_tear(group, group, "paris") is None


def test_takeover_of_a_part_tears_the_group() -> None:
    group = [member(name, StatusFlag.CONFIGURED, PairRole.S_VOL) for name in ("db", "log")]
    assert find_takeover_tear(group[:1], group) is not None
    assert find_takeover_tear(group, group) is None
