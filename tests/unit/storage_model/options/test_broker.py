"""Parsing of MQTT broker options. Passwords are not accepted in URLs and never appear in error messages."""

import pytest

from storage_model.errors import UserError
from storage_model.options.broker import Broker, broker_flag, broker_from_arguments, parse_broker

SECRET = "hunter2"


@pytest.mark.parametrize(
    ("url", "broker"),
    [
        ("mqtt://broker", Broker("broker", 1883)),
        ("mqtt://127.0.0.1:1884/", Broker("127.0.0.1", 1884)),
        ("mqtts://broker", Broker("broker", 8883, tls=True)),
        ("mqtts://array@broker:8884", Broker("broker", 8884, tls=True, user="array")),
        ("mqtt://site%40home@[::1]:1", Broker("::1", 1, user="site@home")),
    ],
)
def test_valid_url_is_parsed(url: str, broker: Broker) -> None:
    assert parse_broker(url, {}) == broker


@pytest.mark.parametrize(
    "url",
    [
        *"broker:1883 http://h mqtt:// mqtt://h:0 mqtt://h:65536 mqtt://h:x mqtt://a..b mqtt://h/topic".split(),
        *("mqtt://h?x", "mqtt://h#x", "mqtt://[::1", "mqtt://@", "", "mqtt://a b", "mqtt://" + "x" * 64),
    ],
)
def test_invalid_url_is_rejected(url: str) -> None:
    with pytest.raises(UserError, match=r"^--broker: .* is not a broker URL \(mqtt://host:port"):
        parse_broker(url, {})


@pytest.mark.parametrize(
    "url",
    [
        f"mqtt://array:{SECRET}@host",
        f"mqtts://array:{SECRET}@host:port",
        f"mqtts://array:{SECRET}#1@host",
        f"mqtts://array:{SECRET}/1@host",
        f"http://array:{SECRET}@host",
        f"array:{SECRET}@host",
    ],
)
def test_a_password_in_an_address_is_refused_and_not_shown(url: str) -> None:
    with pytest.raises(UserError) as refused:
        parse_broker(url, {})
    assert SECRET not in str(refused.value) and str(refused.value).startswith("--broker: ")


@pytest.mark.parametrize(
    ("url", "values", "message"),
    [
        ("mqtt://h", {"password_file": "f"}, "--broker-password-file requires a user name"),
        ("mqtt://u@h", {"password_file": "f", "password_env": "E"}, "not both"),
        ("mqtt://u@h", {"password_env": f"{SECRET}!"}, "--broker-password-env must be the name"),
        ("mqtt://u@h", {"password": SECRET}, "--broker-password: inline passwords are rejected"),
        ("mqtt://h", {"ca_file": "f"}, "--broker-ca-file requires TLS"),
        ("mqtts://h", {"certificate_file": "f"}, "must be set together"),
    ],
)
def test_inconsistent_options_are_rejected(url: str, values: dict[str, str], message: str) -> None:
    with pytest.raises(UserError, match=message) as refused:
        parse_broker(url, values)
    assert SECRET not in str(refused.value)


def test_broker_options_require_a_broker_url() -> None:
    unset: dict[str, str | None] = dict.fromkeys(
        """broker broker_password_file broker_password_env broker_ca_file broker_certificate_file
        broker_private_key_file broker_password""".split()
    )
    assert broker_from_arguments(unset) is None
    with pytest.raises(UserError, match=r"^--broker-ca-file requires --broker; add --broker "):
        broker_from_arguments({**unset, "broker_ca_file": "f"})
    assert broker_flag("private_key_file") == "--broker-private-key-file"
