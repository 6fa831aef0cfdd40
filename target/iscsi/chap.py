"""The target side of one-way and mutual CHAP (RFC 7143 §12.1.3, §9.2.1; RFC 1994).

Every authentication failure returns the same Login status, 0201h, so that an initiator cannot distinguish an unknown
user from a wrong secret.
"""

import hmac
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from storage_model.errors import RemoteProtocolError
from storage_model.options.secret import Secret
from storage_model.standards.iscsi_chap import (
    ChapAlgorithm,
    challenge_length,
    chap_response,
    choose_algorithm,
    decode_binary,
    decode_identifier,
    encode_binary,
)
from storage_model.standards.iscsi_codes import LoginStatus

type RandomBytes = Callable[[int], bytes]
MAX_RECENT_CHALLENGES = 4096
_MAX_CHALLENGE_ATTEMPTS = 4

_RESPONSE_KEYS = {"CHAP_N", "CHAP_R"}
_MUTUAL_KEYS = {"CHAP_I", "CHAP_C"}


@dataclass(frozen=True, slots=True)
class ChapAccount:
    """A CHAP user name and its secret."""

    user: str
    secret: Secret


class Challenges:
    """The source of unique random CHAP challenges for all connections of a target.

    ``random_bytes(n)`` returns n random bytes. A challenge is remembered while its login lasts, and after that while it
    is among the latest ``MAX_RECENT_CHALLENGES``.
    """

    def __init__(self, random_bytes: RandomBytes) -> None:
        self._random_bytes = random_bytes
        self._outstanding: set[bytes] = set()
        self._recent: dict[bytes, None] = {}

    def new_identifier(self) -> int:
        """Return a random CHAP_I value, 0 to 255."""
        return self._random_bytes(1)[0]

    def issue(self, length: int) -> bytes:
        """Return a new challenge of ``length`` bytes. Call :meth:`release` when its login ends.

        Raises RemoteProtocolError (TARGET_ERROR) if the random source repeats itself, because a predictable challenge
        allows replay attacks (CVE-2024-45751).
        """
        for _ in range(_MAX_CHALLENGE_ATTEMPTS):
            challenge = self._random_bytes(length)
            if len(challenge) == length and not self.was_issued(challenge):
                break
        else:
            raise RemoteProtocolError(
                "cannot generate an unused CHAP challenge: the random source repeats itself; the login is rejected",
                LoginStatus.TARGET_ERROR,
            )

        self._outstanding.add(challenge)
        self._recent[challenge] = None
        if len(self._recent) > MAX_RECENT_CHALLENGES:
            del self._recent[next(iter(self._recent))]
        return challenge

    def was_issued(self, challenge: bytes) -> bool:
        """Return whether this target issued ``challenge`` on any connection, to detect reflection (RFC 7143 §9.2.1)."""
        return challenge in self._outstanding or challenge in self._recent

    def release(self, challenge: bytes) -> None:
        self._outstanding.discard(challenge)


class TargetChap:
    """The CHAP exchange of one login: CHAP_A, then CHAP_N and CHAP_R, plus CHAP_I and CHAP_C for mutual CHAP.

    ``receive`` raises RemoteProtocolError (AUTHENTICATION_FAILURE). ``is_authenticated`` is set once the initiator's
    response has been verified. Without ``challenge_bytes``, the challenge is as long as the negotiated hash.
    """

    def __init__(
        self,
        account: ChapAccount,
        mutual: ChapAccount | None,
        challenges: Challenges,
        challenge_bytes: int | None = None,
    ) -> None:
        self.is_authenticated = False
        self._account = account
        self._mutual = mutual
        self._is_mutual_requested = False
        self._challenges = challenges
        self._challenge_bytes = challenge_bytes
        self._algorithm: ChapAlgorithm | None = None
        self._identifier = 0
        self._challenge = b""

    def receive(self, pairs: Mapping[str, str]) -> list[tuple[str, str]]:
        """Process the CHAP keys of one Login Request and return the keys for the response."""
        keys = set(pairs)
        if self._algorithm is None and keys == {"CHAP_A"}:
            return self._begin(pairs["CHAP_A"])

        if (
            self._algorithm is None
            or self.is_authenticated
            or keys not in (_RESPONSE_KEYS, _RESPONSE_KEYS | _MUTUAL_KEYS)
        ):
            raise _auth_failure("CHAP keys are missing, or out of sequence")

        self._verify(self._algorithm, pairs["CHAP_N"], _decode_value(pairs["CHAP_R"]))
        self.is_authenticated = True
        self._is_mutual_requested = "CHAP_C" in keys
        return self._answer_challenge(self._algorithm, pairs) if self._is_mutual_requested else []

    def can_repeat(self, account: ChapAccount | None, mutual: ChapAccount | None) -> bool:
        """Return True if the initiator could log in again at a target that has these accounts.

        A target without CHAP admits every initiator, except one that insists on authenticating it.
        """
        return account in (None, self._account) and (mutual == self._mutual or not self._is_mutual_requested)

    def close(self) -> None:
        """Release the challenge when the login ends, whether or not it succeeded."""
        self._challenges.release(self._challenge)

    def _begin(self, offered: str) -> list[tuple[str, str]]:
        algorithm = choose_algorithm(offered)
        if algorithm is None:
            raise _auth_failure("the initiator offers no supported CHAP algorithm")

        self._challenge = self._challenges.issue(self._challenge_bytes or challenge_length(algorithm))
        self._identifier = self._challenges.new_identifier()
        self._algorithm = algorithm
        return [
            ("CHAP_A", str(int(algorithm))),
            ("CHAP_I", str(self._identifier)),
            ("CHAP_C", encode_binary(self._challenge)),
        ]

    def _verify(self, algorithm: ChapAlgorithm, name: str, response: bytes) -> None:
        """Check the user name and response. Both are always compared, in constant time, to hide which one is wrong."""
        account = self._account
        expected = chap_response(algorithm, self._identifier, account.secret, self._challenge)
        right_name = hmac.compare_digest(name.encode(), account.user.encode())
        right_response = hmac.compare_digest(response, expected)
        if not (right_name & right_response):
            raise _auth_failure("the CHAP user name or response is wrong")

    def _answer_challenge(self, algorithm: ChapAlgorithm, pairs: Mapping[str, str]) -> list[tuple[str, str]]:
        if self._mutual is None:
            raise _auth_failure("the initiator requests mutual CHAP, but no mutual secret is configured")

        challenge = _decode_value(pairs["CHAP_C"])
        try:
            identifier = decode_identifier(pairs["CHAP_I"])
        except ValueError as error:
            raise _auth_failure(f"CHAP_I is {error}") from None
        if self._challenges.was_issued(challenge):
            raise _auth_failure("the initiator reflected a CHAP challenge that this target issued")

        response = chap_response(algorithm, identifier, self._mutual.secret, challenge)
        return [("CHAP_N", self._mutual.user), ("CHAP_R", encode_binary(response))]


def _decode_value(text: str) -> bytes:
    try:
        return decode_binary(text)
    except ValueError as error:
        raise _auth_failure(f"a CHAP value is {error}") from None


def _auth_failure(message: str) -> RemoteProtocolError:
    return RemoteProtocolError(message, LoginStatus.AUTHENTICATION_FAILURE)
