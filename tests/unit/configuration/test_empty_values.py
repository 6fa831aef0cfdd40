"""An empty value is validated like any other, because it often comes from an unset shell variable."""

import pytest

from storage_model.errors import UserError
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
