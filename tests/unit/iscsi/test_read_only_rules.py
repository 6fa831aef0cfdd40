"""Whether the access rules make an initiator read-only, wherever it logs in from."""

from ipaddress import ip_network

import pytest

from target.iscsi.access import AccessControl, AccessRule
from target.scsi.unit.lun_mask import LunMask

pytestmark = pytest.mark.sample("one case")

HOST = "iqn.2026-11.org.example:host"
READ_ONLY = LunMask(read_only=True)
ONE_NETWORK = (ip_network("192.0.2.0/24"),)


@pytest.mark.parametrize(
    ("rules", "is_read_only"),
    [
        ([], False),
        ([AccessRule("iqn.2026-11.org.example:other", mask=READ_ONLY)], False),
        ([AccessRule(HOST, mask=READ_ONLY), AccessRule()], True),
        ([AccessRule(), AccessRule(HOST, mask=READ_ONLY)], False),
        ([AccessRule(HOST, ONE_NETWORK, READ_ONLY)], True),
        ([AccessRule(HOST, ONE_NETWORK, READ_ONLY), AccessRule()], False),
    ],
)
def test_host_is_read_only_if_every_rule_that_can_admit_it_is(rules, is_read_only):
    assert AccessControl(rules).is_read_only(HOST) is is_read_only
