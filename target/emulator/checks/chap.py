"""The checks of the initiator's CHAP keys (RFC 7143 §12.1.3). No report contains a challenge or a response."""

from collections.abc import Mapping

from storage_model.standards.iscsi_chap import (
    ChapAlgorithm,
    challenge_length,
    choose_algorithm,
    decode_binary,
    decode_identifier,
)
from storage_model.standards.iscsi_text import parse_number
from target.emulator.checks.results import Report
from target.emulator.checks.rules import Rule


class ChapChecks:
    """The CHAP exchange of one login."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._algorithm: ChapAlgorithm | None = None
        self._challenge: bytes | None = None

    def record_response(self, keys: Mapping[str, str]) -> None:
        if "CHAP_A" in keys:
            self._algorithm = choose_algorithm(keys["CHAP_A"])
        if "CHAP_C" in keys:
            self._challenge = decode_binary(keys["CHAP_C"])

    def check_request(self, keys: Mapping[str, str]) -> None:
        if "CHAP_A" in keys:
            self._check_algorithms(keys["CHAP_A"])
        for one, other in (("CHAP_N", "CHAP_R"), ("CHAP_I", "CHAP_C")):
            if (one in keys) != (other in keys):
                self._report(Rule.CHAP_KEYS, other if one in keys else one, "is missing")
        if "CHAP_I" in keys:
            self._check_identifier(keys["CHAP_I"])
        for key in ("CHAP_C", "CHAP_R"):
            if key in keys:
                self._check_binary(key, keys[key])

    def _check_algorithms(self, value: str) -> None:
        try:
            numbers = [parse_number(each) for each in value.split(",")]
        except ValueError:
            self._report(Rule.CHAP_ENCODING, "CHAP_A", "is not a list of numbers, such as 7,5")
            return
        if ChapAlgorithm.MD5 not in numbers:
            self._report(Rule.CHAP_KEYS, "CHAP_A", f"is {','.join(map(str, numbers[:16]))}, without 5 (MD5)")

    def _check_identifier(self, value: str) -> None:
        try:
            decode_identifier(value)
        except ValueError as error:
            self._report(Rule.CHAP_ENCODING, "CHAP_I", f"is {error}")

    def _check_binary(self, key: str, text: str) -> None:
        try:
            value = decode_binary(text)
        except ValueError as error:
            self._report(Rule.CHAP_ENCODING, key, f"is {error}")
            return
        if key == "CHAP_C" and value == self._challenge:
            self._report(Rule.CHAP_CHALLENGE, key, "equals the target's challenge")
        elif key == "CHAP_R" and self._algorithm is not None:
            expected = challenge_length(self._algorithm)  # the size of the digest
            if len(value) != expected:
                problem = f"has {len(value)} bytes, but {self._algorithm.name} has {expected}"
                self._report(Rule.CHAP_ENCODING, key, problem)
