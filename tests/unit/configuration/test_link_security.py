"""The credentials of the link and the witness: each error is one line that names the setting."""

from pathlib import Path

import pytest

from storage_model.errors import UserError
from target.configuration.credentials import load_link_tls
from target.configuration.remote_copy import RemoteCopyConfig
from target.configuration.schema import Origin, read_table
from tests.support.configuration import parse_config
from tests.support.link_certificates import Authority

BASE = {"listen": "127.0.0.1:3262", "peer": "127.0.0.1:3272", "peer_serial": "30096"}
TLS_FILES = {"certificate_file": "a.pem", "private_key_file": "a.key", "ca_file": "/etc/ca.pem"}


def parse(**more: object) -> RemoteCopyConfig:
    return read_table(RemoteCopyConfig, {**BASE, **more}, Origin("dir/f.toml", "remote_copy"))


def test_files_are_relative_to_the_configuration() -> None:
    config = parse(**TLS_FILES)
    assert config.tls is not None
    assert (config.tls.certificate_file, config.tls.private_key_file) == ("dir/a.pem", "dir/a.key")
    assert config.tls.ca_file == "/etc/ca.pem"


def test_link_has_no_tls_by_default() -> None:
    assert load_link_tls(parse(), "30095") is None


@pytest.mark.parametrize(
    ("more", "line"),
    [
        (
            {"certificate_file": "a.pem", "private_key_file": "a.key"},
            "remote_copy.ca_file is missing: TLS needs certificate_file, private_key_file, ca_file; "
            "set all of them, or none",
        ),
        (
            {"ca_file": "ca.pem"},
            "remote_copy.certificate_file is missing: TLS needs certificate_file, private_key_file, ca_file; "
            "set all of them, or none",
        ),
    ],
)
def test_invalid_settings_give_the_exact_error(more: dict[str, object], line: str) -> None:
    with pytest.raises(UserError) as error:
        parse(**more)
    assert str(error.value) == f"dir/f.toml: {line}"


def secured(directory: Path, **more: object) -> RemoteCopyConfig:
    return read_table(RemoteCopyConfig, {**BASE, **more}, Origin(str(directory / "f.toml"), "remote_copy"))


def test_files_that_others_can_read_are_refused(tmp_path: Path) -> None:
    certificate, private_key, ca = Authority(tmp_path).issue("a", "30095").paths()
    files = {"certificate_file": certificate, "private_key_file": private_key, "ca_file": ca}
    assert load_link_tls(secured(tmp_path, **files), "30095") is not None
    Path(private_key).chmod(0o644)
    with pytest.raises(UserError, match=r"remote_copy.private_key_file: .* is accessible to other users"):
        load_link_tls(secured(tmp_path, **files), "30095")


@pytest.mark.parametrize(("serial", "owner"), [("30096", "the peer"), ("300951", "another subject")])
def test_certificate_of_another_array_is_refused(tmp_path: Path, serial: str, owner: str) -> None:
    files = dict(zip(TLS_FILES, Authority(tmp_path).issue("a", serial).paths(), strict=True))
    with pytest.raises(UserError, match=f"is the certificate of {owner}; .* URI:urn:pairvol:array:30095$"):
        load_link_tls(secured(tmp_path, **files), "30095")


def test_missing_or_invalid_tls_file_gives_a_one_line_error(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    certificate, private_key, ca = authority.issue("a", "30095").paths()
    files = {"certificate_file": certificate, "private_key_file": private_key, "ca_file": ca}
    nonsense = tmp_path / "nonsense"
    locked = tmp_path / "locked"
    for file in (nonsense, locked):
        file.touch(mode=0o600)
    nonsense.write_text("nonsense")
    locked.write_text("-----BEGIN ENCRYPTED PRIVATE KEY-----\n")
    wrong: list[tuple[str, str, str]] = [
        *((key, str(tmp_path / "missing"), "No such file or directory") for key in files),
        *((key, str(nonsense), "certificate_file, private_key_file, ca_file: ") for key in files),
        ("private_key_file", authority.issue("b", "30096").paths()[1], "KEY_VALUES_MISMATCH"),
        ("private_key_file", str(locked), "has a passphrase"),
    ]
    for key, value, expected in wrong:
        with pytest.raises(UserError) as error:
            load_link_tls(secured(tmp_path, **{**files, key: value}), "30095")
        assert expected in str(error.value) and "\n" not in str(error.value), (key, error.value)


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        ('password_file = "f"\npassword_env = "V"', "password_file or password_env may be set, but not both"),
        ('password_env = "my secret!"', "password_env must be the name of an environment variable"),
    ],
)
def test_invalid_source_of_the_witness_password_is_rejected_without_showing_it(keys: str, problem: str) -> None:
    link = "".join(f'{key} = "{value}"\n' for key, value in BASE.items())
    witness = f'endpoints = ["https://192.0.2.9"]\nuser = "pairvol"\n{keys}'
    with pytest.raises(UserError) as error:
        parse_config(
            f'[array]\nserial = "30095"\nstate_dir = "state"\n[remote_copy]\n{link}[witness]\n{witness}', "f.toml"
        )
    assert str(error.value) == f"f.toml: witness.{problem}"
