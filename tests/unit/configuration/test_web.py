"""The ``[http]`` section and the options that override it."""

from pathlib import Path

import pytest

from storage_model.errors import UserError
from storage_model.options.address import Address
from target.cli.main import main
from target.configuration.monitoring import WebConfig
from target.configuration.reload import volume_changes
from tests.support.configuration import load_configuration, parse_config

ARRAY = '[array]\n[[volumes]]\nname = "data"\nsize = "1MiB"\n'
SECTION = ARRAY + '[http]\nlisten = "0.0.0.0:8080"\ntoken_file = "token"\nother = "http://b:8080"\n'


def test_section_is_parsed_with_the_token_file_relative_to_the_configuration() -> None:
    expected = WebConfig(listen=Address("0.0.0.0", 8080), token_file="etc/token", peer_url="http://b:8080")
    assert parse_config(SECTION, "etc/a.toml").web == expected
    assert parse_config(ARRAY, "a.toml").web is None


def test_option_overrides_only_its_own_key_and_the_others_keep_their_origin(tmp_path: Path) -> None:
    (path := tmp_path / "a.toml").write_text(SECTION)
    web = load_configuration(["--config", str(path), "--http", "127.0.0.1:1"])[0].http
    expected = WebConfig(listen=Address("127.0.0.1", 1), token_file=str(tmp_path / "token"), peer_url="http://b:8080")
    assert web == expected
    assert web.token is not None and web.token.key_label == f"{path}: http.token_file"


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        ('listen = "nowhere"', r"^a\.toml: http\.listen.*nowhere"),
        ('token_file = "token"', r"^a\.toml: http\.token_file requires .*http\.listen; add that, "),
        ('listen = "127.0.0.1:1"\nother = "b:8080"', r"^a\.toml: http\.other: 'b:8080' is not a URL"),
        ('listen = "127.0.0.1:1"\nhosts = ["b:8080"]', r"^a\.toml: http\.hosts: 'b:8080' is not a DNS name"),
        ('listen = "127.0.0.1:1"\nhosts = [1]', r"^a\.toml: http\.hosts: 1 is not a DNS name"),
        ('listn = "127.0.0.1:1"', r"^a\.toml: http\.listn is not a known key.*listen"),
    ],
)
def test_bad_key_is_named_in_the_error(keys: str, error: str) -> None:
    with pytest.raises(UserError, match=error):
        parse_config(f"{ARRAY}[http]\n{keys}", "a.toml")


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
    assert main(["config", "check", "--config", str(path)]) == 2
    assert error in capfd.readouterr().err
