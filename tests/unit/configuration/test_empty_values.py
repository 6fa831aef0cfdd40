"""An empty value is validated like any other, because it often comes from an unset shell variable."""

import pytest

from storage_model.errors import UserError
from target.cli.commands.serve import load_configuration
from target.configuration.monitoring import EventsConfig
from target.configuration.schema import Origin, read_table

BROKER = "mqtts://user@broker"


@pytest.mark.parametrize(
    ("values", "problem"),
    [
        ({"broker": BROKER, "password_env": ""}, "password_env must be the name of an environment variable"),
        ({"broker": BROKER, "password": ""}, r"events\.password\b"),
        ({"broker": BROKER, "password_file": "p", "password_env": ""}, "not both"),
        ({"broker": "", "password_file": "p"}, r"^f\.toml: events\.broker"),
        ({"password_env": ""}, "password_env requires events.broker"),
    ],
)
def test_empty_key_of_events_is_rejected(values: dict[str, str], problem: str) -> None:
    with pytest.raises(UserError, match=problem):
        read_table(EventsConfig, values, Origin("f.toml", "events"))


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        (f"--broker={BROKER} --broker-password-env=", "must be the name of an environment variable"),
        ("--broker=mqtt://broker --broker-password-file=", "--broker-password-file requires a user name"),
        ("--broker=mqtt://broker --broker-ca-file=", "--broker-ca-file requires TLS"),
        ("--broker-ca-file=", "--broker-ca-file requires --broker"),
        ("--http-token-file=", "--http-token-file requires --http"),
    ],
)
def test_empty_option_is_rejected(options: str, problem: str) -> None:
    with pytest.raises(UserError, match=problem):
        load_configuration(["--volume=1MiB", *options.split()])
