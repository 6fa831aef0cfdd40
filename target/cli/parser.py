"""An argument parser with one-line errors. [IO]"""

import argparse
from collections.abc import Iterable
from typing import Any, NoReturn

from storage_model.errors import UserError, did_you_mean
from target.cli.command import SURPLUS_WORD

_MAX_LISTED_OPTIONS = 8


class OneLineParser(argparse.ArgumentParser):
    """An argument parser that raises a one-line UserError instead of printing the usage text."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **{"allow_abbrev": False, **options})

    def parse_known_args(self, args: Iterable[str] | None = None, namespace: Any = None) -> Any:
        """Parse all of ``args``. A subparser rejects an unknown argument itself, because it knows the valid options."""
        options, unknown = super().parse_known_args(args, namespace)
        if unknown:
            flag = unknown[0].partition("=")[0] if unknown[0].startswith("-") else SURPLUS_WORD
            replacement = (self.get_default("replaced_options") or {}).get(flag)
            guess = f": use {replacement}" if replacement else did_you_mean(flag, self._option_string_actions)
            self.error(f"unrecognized arguments: {' '.join(unknown)}{guess}")
        return options, []

    def error(self, message: str) -> NoReturn:
        raise UserError(f"{message} (usage: {self._format_synopsis()}; see {self.prog} --help)")

    def _format_synopsis(self) -> str:
        """Return the command with its positional and required arguments, and the names of its own options."""
        if self.usage:
            return self.usage
        formatter = argparse.HelpFormatter(self.prog, width=1000)
        formatter.add_usage(None, [each for each in self._actions if each.required or not each.option_strings], [], "")
        own = [
            each for each in self._optionals._group_actions[1:] if not each.required and each.help != argparse.SUPPRESS
        ]
        flags = [
            each.option_strings[-1] if len(each.option_strings[0]) == 2 else each.option_strings[0] for each in own
        ]
        listed = " ".join(flags[:_MAX_LISTED_OPTIONS]) + (" ..." if len(flags) > _MAX_LISTED_OPTIONS else "")
        return formatter.format_help().strip() + (f" [{listed}]" if flags else "")
