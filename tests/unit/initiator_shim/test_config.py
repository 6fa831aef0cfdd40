"""Parsing of ``iscsi://HOST[:PORT][/TARGET[/LUN]]`` URLs for pairvol and Device."""

import pytest

from initiator_shim.config import UnitUrl, parse_unit_url
from storage_model.errors import UserError
from storage_model.options.address import Address


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("iscsi://192.0.2.1", UnitUrl(Address("192.0.2.1", 3260), None, None)),
        (
            "iscsi://[::1]:3270/iqn.2026-11.org.example:a",
            UnitUrl(Address("::1", 3270), "iqn.2026-11.org.example:a", None),
        ),
        ("iscsi://host:1/name/7", UnitUrl(Address("host", 1), "name", 7)),
    ],
)
def test_valid_url_is_parsed(text: str, expected: UnitUrl) -> None:
    assert parse_unit_url(text, "-a") == expected


@pytest.mark.parametrize(
    "text", ["http://host/", "iscsi://", "iscsi://host/name/x", "iscsi://host:99999", "iscsi://[::1"]
)
def test_invalid_url_is_rejected(text: str) -> None:
    with pytest.raises(UserError, match=r"^-a[ :]"):
        parse_unit_url(text, "-a")


@pytest.mark.parametrize("scheme", ["iscsi", "http"])
@pytest.mark.parametrize(
    "credentials",
    [
        *("user%correct-horse", "user:correct-horse", "user", "user%pa/correct-horse", "user%/correct-horse/"),
        *("user%correct-horse?", "user%#correct-horse", "user%correct-horse@", "user%[correct-horse"),
    ],
)
def test_url_with_credentials_is_rejected_without_echoing_them(scheme: str, credentials: str) -> None:
    with pytest.raises(UserError, match="--chap-secret-file") as refused:
        parse_unit_url(f"{scheme}://{credentials}@192.0.2.1:3260/name", "-a")
    assert "correct-horse" not in str(refused.value) and "192.0.2.1:3260" in str(refused.value)
