"""Loading of the MQTT password and certificates at startup, with a one-line error for each problem."""

import logging
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from storage_model.errors import UserError
from storage_model.options.broker import parse_broker
from storage_model.process.mqtt_connection import MqttConnection
from tests.support.link_certificates import Authority

log = logging.getLogger("test")
SECRET = "correct horse"


def write(path: Path, data: bytes, mode: int = 0o600) -> str:
    path.write_bytes(data)
    path.chmod(mode)
    return str(path)


def refusal(url: str, **values: str) -> str:
    with pytest.raises(UserError) as refused:
        MqttConnection(parse_broker(url, values), log)
    return str(refused.value)


def test_bad_password_source_is_rejected_and_remote_plaintext_warns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    readable = write(tmp_path / "readable", SECRET.encode(), 0o644)
    assert f"--broker-password-file: {readable} is accessible to other users" in refusal(
        "mqtt://u@h", password_file=readable
    )
    assert "No such file" in refusal("mqtt://u@h", password_file="nowhere")
    assert "1 to 255 bytes" in refusal("mqtt://u@h", password_file=write(tmp_path / "empty", b"\n"))
    assert "not UTF-8" in refusal("mqtt://u@h", password_file=write(tmp_path / "latin", b"gr\xfcn"))
    assert "variable NOWHERE is not set" in refusal("mqtt://u@h", password_env="NOWHERE")
    monkeypatch.setenv("BROKER", SECRET)
    MqttConnection(parse_broker("mqtt://u@h", {"password_env": "BROKER"}), log)
    MqttConnection(parse_broker("mqtt://u@127.0.0.1", {"password_env": "BROKER"}), log)
    assert [record.getMessage() for record in caplog.records] == [
        "MQTT broker h:1883: the password is sent unencrypted; use mqtts://"
    ]


def test_bad_certificate_or_key_file_is_rejected(tmp_path: Path) -> None:
    no_pem = write(tmp_path / "no.pem", b"x")
    assert (
        refusal("mqtts://h", ca_file="nowhere")
        == "--broker-ca-file: nowhere: No such file or directory; correct the path, or create what is missing"
    )
    assert refusal("mqtts://h", ca_file=no_pem).startswith(f"--broker-ca-file: {no_pem}: NO_CERT")
    files = Authority(tmp_path).issue("own", None)
    own = str(files.certificate)
    locked = files.private_key
    key = load_pem_private_key(locked.read_bytes(), None)
    locked.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"abcd")))
    message = refusal("mqtts://h", certificate_file=own, private_key_file=str(locked))
    assert message == f"--broker-private-key-file: {locked} has a passphrase; remove it with openssl pkey"
    message = refusal("mqtts://h", certificate_file=own, private_key_file=no_pem)
    assert message.startswith(f"--broker-certificate-file: {own}: ")
