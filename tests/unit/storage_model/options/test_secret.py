"""Secrets: redaction, length limits, and permissions of secret files."""

import copy
import pickle

import pytest

from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.login import LoginParameters
from storage_model.errors import UserError
from storage_model.options.secret import Secret, check_secret_file, decode_secret_file, make_secret
from target.iscsi.access import AccessRule
from target.iscsi.chap import ChapAccount

VALUE = "correct horse battery"
SECRET = Secret(VALUE.encode())


@pytest.mark.parametrize(
    "holder",
    [
        SECRET,
        [SECRET],
        ChapAccount("joe", SECRET),
        AccessRule(chap=ChapAccount("joe", SECRET), mutual=ChapAccount("array", SECRET)),
        ChapCredentials("joe", SECRET, "array", Secret(VALUE[::-1].encode())),
        LoginParameters("iqn.2026-11.org.example:host", bytes(6), chap=ChapCredentials("joe", SECRET)),
    ],
)
def test_secret_is_redacted_in_repr_and_str(holder: object) -> None:
    for text in (repr(holder), str(holder), f"{holder}", f"{holder!a}"):
        assert "horse" not in text and VALUE[::-1] not in text
        assert VALUE.encode().hex() not in text


def test_secret_cannot_be_pickled_or_copied() -> None:
    for write in (pickle.dumps, copy.copy, copy.deepcopy):
        with pytest.raises(TypeError, match="cannot be pickled"):
            write(SECRET)


def test_equal_secrets_are_equal() -> None:
    assert make_secret(VALUE.encode(), "here") == SECRET != make_secret(b"another secret", "here")
    assert len({SECRET, Secret(VALUE.encode())}) == 1


@pytest.mark.parametrize("end", [b"", b"\n", b"\r\n"])
def test_trailing_newline_is_stripped(end: bytes) -> None:
    assert make_secret(b" twelve byte" + end, "here").value == b" twelve byte"


def test_only_one_trailing_newline_is_stripped() -> None:
    assert make_secret(b"twelve bytes\n\n", "here").value == b"twelve bytes\n"


@pytest.mark.parametrize("length", [0, 1, 11, 256, 257])
def test_secret_outside_12_to_255_bytes_is_rejected(length: int) -> None:
    """RFC 7143 §9.2.1 requires at least 96 bits."""
    with pytest.raises(UserError, match=rf"^a\.toml: key: .*12 to 255 bytes.*has {length}; openssl rand") as raised:
        make_secret(b"s" * length, "a.toml: key")
    assert "ssss" not in str(raised.value)


@pytest.mark.parametrize("length", [12, 16, 255])
def test_secret_of_12_to_255_bytes_is_accepted(length: int) -> None:
    assert len(make_secret(b"s" * length, "here").value) == length


@pytest.mark.parametrize("permissions", [0o604, 0o640, 0o620, 0o602, 0o610, 0o601, 0o777])
def test_file_accessible_to_other_users_is_rejected(permissions: int) -> None:
    with pytest.raises(UserError, match=r"^key: a file is accessible to other users; chmod 600 'a file'$"):
        check_secret_file(permissions=permissions, path="a file", where="key")


def test_private_file_is_accepted_only_if_it_is_regular() -> None:
    for permissions in (0o600, 0o400, 0o700):
        check_secret_file(permissions=permissions, path="file", where="key")


def test_secret_without_an_ascii_character_loses_its_utf_8_mark():
    assert decode_secret_file("\u043f\u0430\xa0\u0440".encode("utf-8-sig"), "here") == "\u043f\u0430\xa0\u0440".encode()
