"""``$CREDENTIALS_DIRECTORY`` in the file keys of a configuration."""

from pathlib import Path

import pytest

from storage_model.errors import UserError
from tests.support.configuration import load_configuration

CONFIG = """
[array]
serial = "30095"
[[volumes]]
name = "data"
size = "1MiB"
[remote_copy]
listen = "127.0.0.1:0"
peer = "127.0.0.1:9"
peer_serial = "30096"
certificate_file = "link.crt"
private_key_file = "${CREDENTIALS_DIRECTORY}/link"
ca_file = "ca.crt"
[[access]]
chap_user = "$CREDENTIALS_DIRECTORY/user"
chap_secret_file = "$CREDENTIALS_DIRECTORY/chap"
"""


@pytest.fixture
def arguments(tmp_path: Path) -> list[str]:
    (path := tmp_path / "array.toml").write_text(CONFIG)
    return ["--config", str(path)]


def test_variable_is_expanded_in_file_keys_only(arguments: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    directory = r"/run/credentials/array@site\x2da.service"  # systemd escapes instance names with backslashes
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", directory)
    config, _ = load_configuration(arguments)
    assert config.remote_copy and config.remote_copy.tls
    assert config.remote_copy.tls.private_key_file == f"{directory}/link"
    chap = config.access[0].chap
    assert chap and (chap.user, chap.secret.file) == ("$CREDENTIALS_DIRECTORY/user", f"{directory}/chap")


def test_unset_variable_is_an_error_with_key_and_fix(arguments: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CREDENTIALS_DIRECTORY", raising=False)
    with pytest.raises(
        UserError, match=r"array\.toml: remote_copy\.private_key_file = .* is not set; add LoadCredential="
    ):
        load_configuration(arguments)
