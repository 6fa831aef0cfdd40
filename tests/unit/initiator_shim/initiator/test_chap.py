"""CHAP in the shim's initiator, tested against handwritten responses and against the target's login code."""

from collections.abc import Callable

import pytest

from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.login import InitiatorLogin, LoginParameters, NegotiatedParameters
from initiator_shim.initiator.session_errors import LoginRefused, TargetNotTrusted
from storage_model.errors import RemoteProtocolError, UserError
from storage_model.options.secret import Secret
from storage_model.standards.iscsi_codes import Stage
from storage_model.standards.iscsi_pdu import LoginRequestPdu, LoginResponsePdu
from storage_model.standards.iscsi_text import format_text, parse_text
from target.iscsi.access import AccessControl
from tests.support.chap_login import MUTUAL, ONE_WAY, SECRET, TARGET_SECRET, TARGET_USER, USER, control, response
from tests.support.iscsi_driver import INITIATOR, IQN, ISID, Driver

CREDENTIALS = ChapCredentials(USER, Secret(SECRET))
BOTH = ChapCredentials(USER, Secret(SECRET), TARGET_USER, Secret(TARGET_SECRET))
CHALLENGE = {"CHAP_A": "7", "CHAP_I": "200", "CHAP_C": "0x" + bytes(range(32)).hex()}
OPERATIONAL = Stage.LOGIN_OPERATIONAL_NEGOTIATION


def login(chap: ChapCredentials | None) -> InitiatorLogin:
    parameters = LoginParameters(INITIATOR, ISID, IQN, chap=chap)
    return InitiatorLogin(parameters, cmd_sn=100, random_bytes=lambda length: b"\x11" * length)


class Exchange:
    """An initiator login whose target responses are supplied by the test."""

    def __init__(self, chap: ChapCredentials | None = CREDENTIALS) -> None:
        self.login = login(chap)
        self.request: LoginRequestPdu | None = self.login.first_request()

    @property
    def sent_keys(self) -> dict[str, str]:
        assert self.request is not None
        return parse_text(self.request.data)

    def respond(self, pairs: dict[str, str], *, transit: bool = False) -> dict[str, str]:
        pdu = LoginResponsePdu(transit=transit, nsg=OPERATIONAL if transit else 0, data=format_text(pairs))
        self.request = self.login.receive(pdu)
        return self.sent_keys


@pytest.mark.parametrize(
    ("chap", "method"), [(None, "None"), (CREDENTIALS, "CHAP,None"), (BOTH, "CHAP")], ids=["none", "one way", "mutual"]
)
def test_offered_auth_methods_follow_the_credentials(chap: ChapCredentials | None, method: str) -> None:
    """With mutual CHAP, the initiator must not offer AuthMethod=None."""
    assert Exchange(chap).sent_keys["AuthMethod"] == method


def test_one_way_chap_login_succeeds() -> None:
    exchange = Exchange()
    assert exchange.respond({"AuthMethod": "CHAP"}) == {"CHAP_A": "8,6,5,7"}
    assert exchange.request is not None and not exchange.request.transit
    expected = response("7", 200, SECRET, bytes(range(32)))
    assert exchange.respond(CHALLENGE) == {"CHAP_N": USER, "CHAP_R": expected}
    assert exchange.request.transit and exchange.request.csg == Stage.SECURITY_NEGOTIATION
    assert "HeaderDigest" in exchange.respond({}, transit=True)


def test_mutual_chap_login_succeeds() -> None:
    exchange = Exchange(BOTH)
    exchange.respond({"AuthMethod": "CHAP"})
    sent_keys = exchange.respond(CHALLENGE)
    assert (sent_keys["CHAP_I"], sent_keys["CHAP_C"]) == ("17", "0x" + "11" * 32)
    target_keys = {"CHAP_N": TARGET_USER, "CHAP_R": response("7", 17, TARGET_SECRET, b"\x11" * 32)}
    assert "HeaderDigest" in exchange.respond(target_keys, transit=True)


def test_chap_is_skipped_if_the_target_chooses_none() -> None:
    assert "CHAP_A" not in Exchange().respond({"AuthMethod": "None"}, transit=True)


@pytest.mark.parametrize(
    "target_keys",
    [
        {"CHAP_N": TARGET_USER, "CHAP_R": "0x" + "00" * 32},
        {"CHAP_N": "another", "CHAP_R": response("7", 17, TARGET_SECRET, b"\x11" * 32)},
        {"CHAP_N": TARGET_USER, "CHAP_R": response("7", 17, SECRET, b"\x11" * 32)},
        {"CHAP_N": TARGET_USER, "CHAP_R": response("7", 18, TARGET_SECRET, b"\x11" * 32)},
        {},
    ],
)
def test_wrong_or_missing_mutual_response_is_rejected(target_keys: dict[str, str]) -> None:
    exchange = Exchange(BOTH)
    exchange.respond({"AuthMethod": "CHAP"})
    exchange.respond(CHALLENGE)
    with pytest.raises(TargetNotTrusted):
        exchange.respond(target_keys, transit=True)


def test_target_that_skips_chap_after_choosing_it_is_rejected() -> None:
    exchange = Exchange()
    with pytest.raises(TargetNotTrusted):
        exchange.respond({"AuthMethod": "CHAP"}, transit=True)


def test_mutual_chap_fails_if_the_target_chooses_no_method() -> None:
    with pytest.raises(TargetNotTrusted):
        Exchange(BOTH).respond({}, transit=True)


@pytest.mark.parametrize(
    "change",
    [
        {"CHAP_A": "9"},
        {"CHAP_A": ""},
        {"CHAP_A": "7,5"},
        {"CHAP_I": "256"},
        {"CHAP_I": "-1"},
        {"CHAP_C": "0x"},
        {"CHAP_C": "0xabcg"},
        {"CHAP_C": "0x" + "00" * 1025},
        {"CHAP_N": "too early"},
    ],
)
def test_malformed_challenge_is_a_protocol_error(change: dict[str, str]) -> None:
    exchange = Exchange()
    exchange.respond({"AuthMethod": "CHAP"})
    with pytest.raises(RemoteProtocolError, match="CHAP"):
        exchange.respond({**CHALLENGE, **change})


def test_unexpected_chap_keys_are_a_protocol_error() -> None:
    with pytest.raises(RemoteProtocolError, match="CHAP was not negotiated"):
        Exchange(None).respond(CHALLENGE)
    exchange = Exchange()
    exchange.respond({"AuthMethod": "CHAP"})
    exchange.respond(CHALLENGE)
    with pytest.raises(RemoteProtocolError, match="out of sequence"):
        exchange.respond(CHALLENGE)


def test_auth_method_that_was_not_offered_is_a_protocol_error() -> None:
    with pytest.raises(RemoteProtocolError, match="chose AuthMethod"):
        Exchange(BOTH).respond({"AuthMethod": "None"}, transit=True)


def test_shared_secret_or_missing_target_secret_is_rejected() -> None:
    with pytest.raises(UserError, match="must differ from the initiator's"):
        ChapCredentials(USER, Secret(SECRET), TARGET_USER, Secret(SECRET))
    with pytest.raises(UserError, match="name and its secret"):
        ChapCredentials(USER, Secret(SECRET), TARGET_USER)


# ---- against pairvol's target


def log_in(chap: ChapCredentials | None, access: AccessControl) -> NegotiatedParameters:
    initiator = login(chap)
    driver = Driver(access=access)
    request: LoginRequestPdu | None = initiator.first_request()
    while request is not None:
        pdus = driver.send(request)
        if not pdus:
            driver.connection.accept_login(3)
            pdus = driver.received()
        (pdu,) = pdus
        assert isinstance(pdu, LoginResponsePdu)
        request = initiator.receive(pdu)
    return initiator.result


@pytest.mark.parametrize(
    ("chap", "rule"), [(CREDENTIALS, ONE_WAY), (CREDENTIALS, MUTUAL), (BOTH, MUTUAL)], ids=["1:1", "1:mutual", "mutual"]
)
def test_login_to_our_target_succeeds_with_matching_credentials(chap: ChapCredentials, rule: object) -> None:
    assert log_in(chap, control(rule)).tsih == 3  # type: ignore[arg-type]


def test_login_with_credentials_succeeds_if_the_target_requires_none() -> None:
    assert log_in(CREDENTIALS, AccessControl()).tsih == 3


@pytest.mark.parametrize(
    ("chap", "access"),
    [
        (None, control),
        (ChapCredentials(USER, Secret(b"some other secret")), control),
        (ChapCredentials("jim", Secret(SECRET)), control),
        (BOTH, control),  # the rule has no mutual secret
        (BOTH, AccessControl),  # the initiator requires mutual CHAP, but the target has no CHAP
    ],
)
def test_login_to_our_target_fails_with_mismatched_credentials(
    chap: ChapCredentials | None, access: Callable[[], AccessControl]
) -> None:
    with pytest.raises(LoginRefused, match="authentication failure"):
        log_in(chap, access())
