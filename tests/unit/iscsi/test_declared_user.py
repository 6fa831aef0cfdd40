"""The user that a shim declares for a login at an array without access rules."""

import pytest

from initiator_shim.relay.text import LoginTracker, TextStream
from storage_model.errors import RemoteProtocolError
from storage_model.protocol.pair_cdb import SHARED_SHIM, USER_LOGIN_KEY
from storage_model.standards.iscsi_pdu import LoginRequestPdu
from storage_model.standards.iscsi_text import MAX_PAIRS, format_text, parse_text
from target.iscsi.access import AccessControl
from target.iscsi.events import Limits, TargetDescription
from target.iscsi.login import LoginNegotiation

pytestmark = pytest.mark.sample("one case")

TARGET = "iqn.2026-11.org.example:disks"
HOST = "iqn.2026-11.org.example:host"


def receive(connected, text):
    access = AccessControl(is_owner=lambda user: user in (0, 1000))
    access.open_luns = frozenset()
    login = LoginNegotiation(TargetDescription(TARGET), Limits(), access, "127.0.0.1", connected)
    return parse_text(login.receive(LoginRequestPdu(csg=1, data=text)).data)


def log_in(connected, declared):
    return receive(connected, format_text({"InitiatorName": HOST, "TargetName": TARGET, USER_LOGIN_KEY: declared}))


def test_owner_is_admitted_through_the_shim_of_another_owner():
    assert USER_LOGIN_KEY not in log_in(0, "1000")


@pytest.mark.parametrize(
    ("connected", "declared"), [(0, "1001"), (0, "unknown"), (0, ""), (0, "-0"), (1001, "0"), (None, "0")]
)
def test_login_is_refused_unless_both_users_are_owners(connected, declared):
    with pytest.raises(RemoteProtocolError, match="without an access rule"):
        log_in(connected, declared)


@pytest.mark.parametrize("gap", [0, MAX_PAIRS - 1, MAX_PAIRS, 500])
def test_malformed_text_that_a_shim_forwards_unchanged_is_refused(gap):
    text = format_text({"InitiatorName": HOST, "TargetName": TARGET}) + bytes(gap) + b"X-a=b\0junk\0"
    shim = TextStream(LoginTracker("127.0.0.1:3261", SHARED_SHIM, "1001").rewrite_from_host)
    with pytest.raises(RemoteProtocolError, match="not key=value"):
        receive(0, shim.rewrite_segment(text, False, 8192))
