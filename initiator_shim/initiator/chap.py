"""The initiator side of one-way and mutual CHAP (RFC 7143 §12.1.3, RFC 1994), sans-IO."""

import hmac
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from initiator_shim.initiator.session_errors import TargetNotTrusted
from storage_model.errors import RemoteProtocolError, UserError
from storage_model.options.secret import Secret
from storage_model.standards.iscsi_chap import (
    ChapAlgorithm,
    challenge_length,
    chap_response,
    decode_binary,
    decode_identifier,
    encode_binary,
)
from storage_model.standards.iscsi_codes import RejectReason

type RandomBytes = Callable[[int], bytes]
_OFFERED_ALGORITHMS = "8,6,5,7"
"""SHA3-256, SHA-1, MD5 and SHA-256. tgt 1.0.85 accepts 7 but computes SHA-1 for it, so 7 must come after MD5."""
_CHALLENGE_KEYS = {"CHAP_A", "CHAP_I", "CHAP_C"}
_RESPONSE_KEYS = {"CHAP_N", "CHAP_R"}


@dataclass(frozen=True, slots=True)
class ChapCredentials:
    """The initiator's CHAP name and secret. ``target_user`` and ``target_secret`` enable mutual CHAP."""

    user: str
    secret: Secret
    target_user: str | None = None
    target_secret: Secret | None = None

    def __post_init__(self) -> None:
        if (self.target_user is None) != (self.target_secret is None):
            raise UserError("mutual CHAP requires both the target's name and its secret")
        if self.target_secret == self.secret:  # RFC 7143 §9.2.1
            raise UserError("the target's secret must differ from the initiator's")


class InitiatorChap:
    """The CHAP exchange of one login. Call :meth:`offer`, then pass each response of the target to :meth:`receive`.

    ``random_bytes`` is a secure random source, needed for mutual CHAP. ``is_done`` is True once the initiator has
    responded and, with mutual CHAP, verified the target. Raises TargetNotTrusted or RemoteProtocolError.
    """

    def __init__(self, credentials: ChapCredentials, random_bytes: RandomBytes | None) -> None:
        self.is_done = False
        self.has_responded = False
        self._credentials = credentials
        self._random_bytes = random_bytes
        self._algorithm: ChapAlgorithm | None = None
        self._identifier = 0
        self._challenge = b""

    def offer(self) -> dict[str, str]:
        return {"CHAP_A": _OFFERED_ALGORITHMS}

    def receive(self, pairs: Mapping[str, str]) -> dict[str, str]:
        """Process the CHAP keys of one Login Response, and return the keys to send next (empty when done)."""
        if not self.has_responded and set(pairs) == _CHALLENGE_KEYS:
            return self._respond(pairs)
        if self.has_responded and not self.is_done and set(pairs) == _RESPONSE_KEYS:
            self._verify(pairs)
            return {}
        raise _protocol_error("the target's CHAP keys are missing or out of sequence")

    def _respond(self, pairs: Mapping[str, str]) -> dict[str, str]:
        """Return the response to the target's challenge and, for mutual CHAP, a challenge to the target."""
        own = self._credentials
        if pairs["CHAP_A"] not in _OFFERED_ALGORITHMS.split(","):
            raise _protocol_error("the target chose a CHAP algorithm that was not offered")

        algorithm = self._algorithm = ChapAlgorithm(int(pairs["CHAP_A"]))
        challenge = _parse_binary(pairs["CHAP_C"])
        response = chap_response(algorithm, _parse_identifier(pairs["CHAP_I"]), own.secret, challenge)
        answer = {"CHAP_N": own.user, "CHAP_R": encode_binary(response)}
        self.has_responded = True
        if own.target_secret is None:
            self.is_done = True
            return answer

        assert self._random_bytes is not None, "mutual CHAP requires a random source"
        self._identifier = self._random_bytes(1)[0]
        self._challenge = self._random_bytes(challenge_length(algorithm))
        assert self._challenge != challenge, "the random source repeats itself"
        return answer | {"CHAP_I": str(self._identifier), "CHAP_C": encode_binary(self._challenge)}

    def _verify(self, pairs: Mapping[str, str]) -> None:
        own = self._credentials
        assert self._algorithm is not None and own.target_secret is not None and own.target_user is not None
        expected = chap_response(self._algorithm, self._identifier, own.target_secret, self._challenge)
        right_name = hmac.compare_digest(pairs["CHAP_N"].encode(), own.target_user.encode())
        if not (right_name & hmac.compare_digest(_parse_binary(pairs["CHAP_R"]), expected)):
            raise TargetNotTrusted
        self.is_done = True


def _parse_identifier(text: str) -> int:
    try:
        return decode_identifier(text)
    except ValueError as error:
        raise _protocol_error(f"the target's CHAP_I is {error}") from None


def _parse_binary(text: str) -> bytes:
    try:
        return decode_binary(text)
    except ValueError as error:
        raise _protocol_error(f"a CHAP value from the target is {error}") from None


def _protocol_error(message: str) -> RemoteProtocolError:
    return RemoteProtocolError(message, RejectReason.PROTOCOL_ERROR)
