"""The quoting of printed commands, checked against a real shell."""

import os
import subprocess

import pytest

from storage_model.options.address import Address
from storage_model.shell import format_command, join_lines


@pytest.mark.parametrize(
    "value",
    [
        "",
        "a b",
        "a;true",
        "$(true)",
        "`true`",
        "it's",
        '"',
        "\\",
        "*",
        "~",
        "#",
        "{}",
        "é",
        "a\ntrue",
        "-\t1%s'\"$x\\",
        "\x1b[2J",
        "\x9b",
        "\u202e",
        "\udcff",
    ],
)
def test_value_is_printable_and_reaches_the_program_as_one_word(value: str) -> None:
    command = format_command("printf '<%s>' {:option} end", value)
    assert command.isprintable()
    output = subprocess.run(["sh", "-c", command], capture_output=True, check=True, timeout=30).stdout
    assert output == os.fsencode(f"<{value}><end>")


def test_ordinary_values_get_no_quotes() -> None:
    command = format_command("iscsiadm -T {} -p {}", "iqn.2026-11.org.example:a", Address("192.0.2.1", 3260))
    assert command == "iscsiadm -T iqn.2026-11.org.example:a -p 192.0.2.1:3260"


def test_each_item_of_a_list_is_one_word() -> None:
    assert format_command("rm {}", ["a", "b c"]) == "rm a 'b c'"


def test_operand_cannot_become_an_option() -> None:
    assert format_command("rm {}", "-rf") == "rm ./-rf"


def test_value_cannot_end_a_comment() -> None:
    assert join_lines(["# at paris\nreboot\r\x1b", "true"]) == "# at paris\\nreboot\\r\\x1b\ntrue"
