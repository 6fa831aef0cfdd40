"""One LUN at both sites is a conflict only if it names two disks of one target."""

import pytest

from target.api.site_facts import LinkFacts, SiteFacts, VolumeFacts
from target.health.findings.sites import check_conflicts


@pytest.mark.parametrize(
    ("at_paris", "is_target_shared", "count"),
    [
        pytest.param(VolumeFacts("news", 9, 512, wwid="b"), True, 1, id="two disks"),
        pytest.param(VolumeFacts("news", 9, 512, wwid="b"), False, 0, id="two target names"),
        pytest.param(VolumeFacts("news", 8, 512, wwid="b"), True, 0, id="two LUNs"),
        pytest.param(VolumeFacts("mail", 9, 512), True, 0, id="hidden volume"),
        pytest.param(VolumeFacts("mail", 9, 512, "mail", wwid="b"), True, 0, id="pair is being created"),
    ],
)
def test_only_two_disks_of_one_target_conflict(at_paris: VolumeFacts, is_target_shared: bool, count: int) -> None:
    link = LinkFacts("", "", is_up=True, is_target_shared=is_target_shared)
    berlin = SiteFacts("berlin", "1", (VolumeFacts("mail", 9, 512, wwid="a"),), link)
    paris = SiteFacts("paris", "2", (at_paris,), link)
    assert len(list(check_conflicts([berlin, paris]))) == len(list(check_conflicts([paris, berlin]))) == count
