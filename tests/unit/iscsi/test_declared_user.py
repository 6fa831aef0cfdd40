"""The user that a shim declares for a login at an array without access rules."""

import pytest

from storage_model.errors import RemoteProtocolError
from storage_model.protocol.pair_cdb import USER_LOGIN_KEY
from storage_model.standards.iscsi_pdu import LoginRequestPdu
from storage_model.standards.iscsi_text import format_text, parse_text
from target.iscsi.access import AccessControl
from target.iscsi.events import Limits, TargetDescription
from target.iscsi.login import LoginNegotiation

TARGET = "iqn.2026-11.org.example:disks"


def log_in(connected, declared):
    access = AccessControl(is_owner=lambda user: user in (0, 1000))
    access.open_luns = frozenset()
    keys = {"InitiatorName": "iqn.2026-11.org.example:host", "TargetName": TARGET, USER_LOGIN_KEY: declared}
    login = LoginNegotiation(TargetDescription(TARGET), Limits(), access, "127.0.0.1", connected)
    return parse_text(login.receive(LoginRequestPdu(csg=1, data=format_text(keys))).data)


def test_owner_is_admitted_through_the_shim_of_another_owner():
    assert USER_LOGIN_KEY not in log_in(0, "1000")


@pytest.mark.parametrize(
    ("connected", "declared"), [(0, "1001"), (0, "unknown"), (0, ""), (0, "-0"), (1001, "0"), (None, "0")]
)
def test_login_is_refused_unless_both_users_are_owners(connected, declared):
    with pytest.raises(RemoteProtocolError, match="without an access rule"):
        log_in(connected, declared)
