"""The value of ``--owner`` at an array with hand-written access rules, or with none."""

from dataclasses import replace

import pytest

from storage_model.errors import UserError
from storage_model.nexus import ANY_ISID, ITNexus
from storage_model.protocol.pair_status import StatusFlag
from target.api.commands.pair import PairUsage, ReplicaUsage
from target.api.site_facts import QuorumHost
from target.management.pair_control.new_owner import resolve_owner
from tests.support.health import P_VOL

DISCONNECTED = replace(P_VOL, flags=StatusFlag.QUORUM | StatusFlag.CONFIGURED)


def resolve(text: str, *admitted: str) -> str:
    usage = PairUsage({P_VOL.pair_name: ReplicaUsage(quorum_hosts=tuple(map(QuorumHost, admitted)))}, {})
    return resolve_owner(ITNexus(text, ANY_ISID), [DISCONNECTED], usage).initiator_name


def test_pattern_admits_a_full_name_that_has_not_logged_in() -> None:
    assert resolve("iqn.a:node1", "iqn.a:*") == "iqn.a:node1"


@pytest.mark.parametrize(
    ("text", "admitted", "message"),
    [
        ("node1", ["*"], "give the full name"),
        ("iqn.b:node1", ["iqn.a:*"], "no host of that name"),
        ("node1", ["iqn.a:node1", "iqn.b:node1"], "ambiguous"),
    ],
)
def test_name_that_selects_no_single_host_is_refused(text: str, admitted: list[str], message: str) -> None:
    with pytest.raises(UserError, match=message):
        resolve(text, *admitted)
