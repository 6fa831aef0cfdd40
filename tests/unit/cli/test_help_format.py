"""The layout of the usage line."""

import argparse
from unittest.mock import patch

from target.cli.help_format import HelpFormatter

WIDTH = 40
CHOICE = "[--thin | --full]"


def format_usage(line: str) -> str:
    with patch.object(argparse.HelpFormatter, "_format_usage", return_value=line):
        return HelpFormatter("pairvol", width=WIDTH)._format_usage()


def test_choice_is_wrapped_only_if_it_exceeds_the_width() -> None:
    assert format_usage(CHOICE) == CHOICE
    assert format_usage("x" * WIDTH + CHOICE).count("\n") == 1


def test_colours_of_newer_pythons_take_no_columns() -> None:
    coloured = "[\x1b[1;36m--thin\x1b[0m | \x1b[1;36m--full\x1b[0m | \x1b[1;36m--none\x1b[0m]"
    assert len(coloured) > WIDTH
    assert format_usage(coloured) == coloured
