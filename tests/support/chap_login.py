"""The initiator side of a CHAP login, implemented independently from RFC 7143 §12.1.3 and RFC 1994."""

import hashlib
from collections.abc import Iterator, Mapping
from itertools import count

from storage_model.options.secret import Secret
from storage_model.standards.iscsi_pdu import LoginRequestPdu, LoginResponsePdu, LoginStatus, Stage
from storage_model.standards.iscsi_text import parse_text
from target.iscsi.access import AccessControl, AccessRule
from target.iscsi.chap import ChapAccount, RandomBytes
from target.iscsi.events import ConnectionEnded, LoginCompleted
from tests.support.iscsi_driver import NAMES, Driver

SECURITY = Stage.SECURITY_NEGOTIATION
OPERATIONAL = Stage.LOGIN_OPERATIONAL_NEGOTIATION
USER = "joe"
SECRET = b"correct horse battery"
TARGET_USER = "array"
TARGET_SECRET = b"staple and so on"
ONE_WAY = AccessRule(chap=ChapAccount(USER, Secret(SECRET)))
MUTUAL = AccessRule(chap=ChapAccount(USER, Secret(SECRET)), mutual=ChapAccount(TARGET_USER, Secret(TARGET_SECRET)))
HASHES = {"5": "md5", "6": "sha1", "7": "sha256", "8": "sha3_256"}
OWN_CHALLENGE = bytes(range(16))


def counting_bytes() -> RandomBytes:
    """Return a deterministic random source that yields consecutive numbers."""
    numbers: Iterator[int] = count(1)
    return lambda length: (next(numbers) % (1 << 8 * length)).to_bytes(length, "big")


def control(rule: AccessRule = ONE_WAY, random_bytes: RandomBytes | None = None) -> AccessControl:
    return AccessControl([rule], random_bytes or counting_bytes())


def response(algorithm: str, identifier: int, secret: bytes, challenge: bytes) -> str:
    digest = hashlib.new(HASHES[algorithm], bytes([identifier]) + secret + challenge).hexdigest()
    return "0x" + digest


def response_to(keys: Mapping[str, str], secret: bytes = SECRET) -> str:
    """Compute CHAP_R from the target's CHAP_A, CHAP_I and CHAP_C."""
    return response(keys["CHAP_A"], int(keys["CHAP_I"]), secret, bytes.fromhex(keys["CHAP_C"][2:]))


class ChapLogin:
    """One CHAP login. Each step returns the target's keys; ``status`` holds the latest login status."""

    def __init__(self, access: AccessControl | None = None, driver: Driver | None = None) -> None:
        self.driver = driver or Driver(access=access or control())
        self.status = LoginStatus.SUCCESS
        self.response = LoginResponsePdu()

    def send(self, request: LoginRequestPdu) -> dict[str, str]:
        pdus = self.driver.send(request)
        if not pdus and self.is_complete:
            self.driver.connection.accept_login(1)
            pdus = self.driver.received()
        (self.response,) = pdus  # type: ignore[assignment]
        assert isinstance(self.response, LoginResponsePdu)
        self.status = LoginStatus(self.response.status)
        return parse_text(self.response.data)

    def send_keys(self, pairs: Mapping[str, str], *, transit: bool = False, stage: Stage = SECURITY) -> dict[str, str]:
        following = OPERATIONAL if stage is SECURITY else Stage.FULL_FEATURE_PHASE
        request = self.driver.login_request(pairs, csg=stage, nsg=following if transit else 0, transit=transit)
        return self.send(request)

    def begin(self, method: str = "CHAP", algorithms: str = "5", **names: str) -> dict[str, str]:
        """Send the names and AuthMethod, then CHAP_A; return the target's challenge keys."""
        assert self.send_keys({**NAMES, **names, "AuthMethod": method})["AuthMethod"] == "CHAP"
        return self.send_keys({"CHAP_A": algorithms})

    def authenticate(self, keys: Mapping[str, str], secret: bytes = SECRET, **more: str) -> dict[str, str]:
        """Send CHAP_N, CHAP_R and the keys in ``more``, and request the transit to the next stage."""
        return self.send_keys({"CHAP_N": USER, "CHAP_R": response_to(keys, secret), **more}, transit=True)

    def finish(self) -> None:
        """Complete the operational stage and enter the full feature phase."""
        self.send_keys({}, transit=True, stage=OPERATIONAL)

    @property
    def is_complete(self) -> bool:
        return any(isinstance(event, LoginCompleted) for event in self.driver.events)

    @property
    def is_closed(self) -> bool:
        return any(isinstance(event, ConnectionEnded) for event in self.driver.events)
