"""The messages for files that are not TOML."""

import pytest

from storage_model.errors import UserError
from target.configuration.config import parse_config_text


def test_error_has_the_position_and_the_usual_fix() -> None:
    with pytest.raises(UserError, match=r"^f.toml: not TOML: .*line 2, column 10.*put text in quotes"):
        parse_config_text("[[volumes]]\nsize = 10G\n", "f.toml")


@pytest.mark.parametrize("line", ["chap_secret = hunter2", "hunter2", "hunter2==", "a = /hunter2", "a = ps1hunter2"])
def test_line_is_not_quoted_because_it_may_hold_a_secret(line: str) -> None:
    with pytest.raises(UserError, match="not TOML") as raised:
        parse_config_text(f"{line}\n", "f.toml")
    assert "hunter2" not in str(raised.value)
