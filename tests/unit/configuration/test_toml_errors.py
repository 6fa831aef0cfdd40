"""The messages for files that are not TOML."""

import pytest

from storage_model.errors import UserError
from target.configuration.config import parse_toml


def test_unquoted_value_is_shown_with_quotes() -> None:
    with pytest.raises(UserError, match=r"""'size = 10G'; put the value in quotes: size = "10G"$"""):
        parse_toml("[[volumes]]\nsize = 10G\n", "f.toml")


@pytest.mark.parametrize("line", ["chap_secret = hunter2", "secert = hunter2hunter2", "hunter2", "hunter2=="])
def test_line_that_may_hold_a_secret_is_not_quoted(line: str) -> None:
    with pytest.raises(UserError, match="not TOML") as raised:
        parse_toml(f"{line}\n", "f.toml")
    assert "hunter2" not in str(raised.value)
