"""The encoding of join tokens."""

from dataclasses import replace

import pytest

from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.options.token import JoinToken

TOKEN = JoinToken("berlin", Address("192.0.2.1", 3262), bytes(range(16)), "999999999999", 1 << 31, False, b"s" * 12)


@pytest.mark.parametrize("host", ["192.0.2.1", "2001:db8::1", "a.example.org"])
def test_token_is_one_short_word_that_survives_case_and_line_breaks(host: str) -> None:
    token = replace(TOKEN, address=Address(host, 3262), is_replacement=":" in host)
    text = token.encode()
    assert text.isalnum() and len(text) <= 115
    assert JoinToken.decode(f" {text[:40].upper()}\n{text[40:]}") == token


def test_every_typo_and_truncation_is_detected() -> None:
    text = TOKEN.encode()
    typos = [text[:at] + new + text[at + 1 :] for at in range(len(text)) for new in ("", "a", "7", "0", "é")]
    for wrong in {*typos, *(text[:length] for length in range(len(text)))} - {text}:
        with pytest.raises(UserError, match="mistyped or incomplete"):
            JoinToken.decode(wrong)
