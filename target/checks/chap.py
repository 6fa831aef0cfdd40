"""The checks of the initiator's CHAP keys (RFC 7143 §12.1.3). No report contains a challenge or a response."""

import re
from collections.abc import Mapping

from storage_model.standards.iscsi_chap import (
    MAX_BINARY_BYTES,
    ChapAlgorithm,
    challenge_length,
    choose_algorithm,
    decode_identifier,
)
from storage_model.standards.iscsi_text import parse_number
from target.checks.results import Report
from target.checks.rules import Rule


class ChapChecks:
    """The CHAP exchange of one login."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._algorithm: ChapAlgorithm | None = None
        self._challenge: str | None = None

    def record_response(self, keys: Mapping[str, str]) -> None:
        if "CHAP_A" in keys:
            self._algorithm = choose_algorithm(keys["CHAP_A"])
        if "CHAP_C" in keys:
            self._challenge = keys["CHAP_C"].lower()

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
        if keys.get("CHAP_C", "").lower() == self._challenge:
            self._report(Rule.CHAP_CHALLENGE, "CHAP_C", "equals the target's challenge")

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

    def _check_binary(self, key: str, value: str) -> None:
        if re.fullmatch("[0-9]{1,20}", value):  # up to 64 bits may be decimal (§6.1)
            return
        length = _measure_binary(value)
        if length is None:
            self._report(Rule.CHAP_ENCODING, key, "is neither 0x with hexadecimal digits nor 0b with base64")
        elif length > MAX_BINARY_BYTES:
            self._report(Rule.CHAP_ENCODING, key, f"has {length} bytes, but the limit is {MAX_BINARY_BYTES}")
        elif key == "CHAP_R" and self._algorithm is not None:
            expected = challenge_length(self._algorithm)  # the size of the digest
            if length != expected:
                self._report(Rule.CHAP_ENCODING, key, f"has {length} bytes, but {self._algorithm.name} has {expected}")


def _measure_binary(value: str) -> int | None:
    """Return the bytes that a hexadecimal or base64 constant encodes, or None if ``value`` is neither.

    This accepts all that §6.1 permits, including an odd number of hexadecimal digits.
    """
    if found := re.fullmatch("0[xX]([0-9a-fA-F]+)", value):
        return (len(found[1]) + 1) // 2
    if found := re.fullmatch("0[bB]([A-Za-z0-9+/]+)={0,2}", value):
        return len(found[1]) * 3 // 4
    return None
