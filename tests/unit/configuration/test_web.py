"""The ``[http]`` section and the options that override it."""

from pathlib import Path

import pytest

from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.options.secret import SecretSource
from target.cli.array import load_configuration, main
from target.configuration.config import parse_config
from target.configuration.reload import volume_changes
from target.configuration.web import WebConfig

ARRAY = '[array]\n[[volumes]]\nname = "data"\nsize = "1MiB"\n'
SECTION = ARRAY + '[http]\nlisten = "0.0.0.0:8080"\ntoken_file = "token"\nother = "http://b:8080"\n'


def test_section_is_parsed_with_the_token_file_relative_to_the_configuration() -> None:
    expected = WebConfig(Address("0.0.0.0", 8080), SecretSource("etc/token"), "http://b:8080")
    assert parse_config(SECTION, "etc/a.toml").web == expected
    assert parse_config(ARRAY, "a.toml").web is None


def test_each_option_overrides_only_its_own_key(tmp_path: Path) -> None:
    (path := tmp_path / "a.toml").write_text(SECTION)
    address, token, other = Address("0.0.0.0", 8080), SecretSource(str(tmp_path / "token")), "http://b:8080"
    for option, value, expected in (
        ("--http", "127.0.0.1:1", WebConfig(Address("127.0.0.1", 1), token, other)),
        ("--http-token-file", "mine", WebConfig(address, SecretSource("mine"), other)),
        ("--http-other", "https://c", WebConfig(address, token, "https://c")),
    ):
        assert load_configuration(["--config", str(path), option, value])[0].web == expected


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        ('listen = "nowhere"', r"^a\.toml: http\.listen.*nowhere"),
        ('token_file = "token"', r"^a\.toml: http\.token_file requires .*http\.listen$"),
        ('listen = "127.0.0.1:1"\nother = "b:8080"', r"^a\.toml: http\.other: 'b:8080' is not a URL"),
        ('listen = "127.0.0.1:1"\nhosts = ["b:8080"]', r"^a\.toml: http\.hosts: 'b:8080' is not a DNS name"),
        ('listen = "127.0.0.1:1"\nhosts = [1]', r"^a\.toml: http\.hosts: 1 is not a DNS name"),
        ('listn = "127.0.0.1:1"', r"^a\.toml: http\.listn is not a known key.*listen"),
    ],
)
def test_bad_key_is_named_in_the_error(keys: str, error: str) -> None:
    with pytest.raises(UserError, match=error):
        parse_config(f"{ARRAY}[http]\n{keys}", "a.toml")


@pytest.mark.parametrize("new", [ARRAY, SECTION.replace("0.0.0.0", "127.0.0.1"), SECTION.replace("//b", "//c")])
def test_reload_that_changes_the_section_is_refused(new: str) -> None:
    with pytest.raises(UserError, match=r"^a\.toml: \[http\] cannot change"):
        volume_changes(parse_config(SECTION, "a.toml"), parse_config(new, "a.toml"))


def test_reload_may_change_the_host_names() -> None:
    new = parse_config(f'{SECTION}hosts = ["san.example.org"]', "a.toml")
    volume_changes(parse_config(SECTION, "a.toml"), new)
    assert new.web is not None and new.web.accepts_host("san.example.org")


@pytest.mark.parametrize(
    ("text", "error"),
    [(SECTION, "token: No such file"), (SECTION.replace('token_file = "token"', ""), "other hosts can reach it")],
)
def test_check_finds_a_missing_password(text: str, error: str, tmp_path: Path, capfd: pytest.CaptureFixture) -> None:
    (path := tmp_path / "a.toml").write_text(text)
    assert main(["--config", str(path), "--check"]) == 2
    assert error in capfd.readouterr().err
