"""An argument parser with one-line errors. [IO]"""

import argparse
import re
from collections.abc import Iterable
from typing import Any, NoReturn

from storage_model.errors import UserError, did_you_mean
from target.cli.command import SURPLUS_WORD

_MAX_LISTED_OPTIONS = 8
_CONFIRMATIONS = ("-f", "-y", "--yes", "--confirm")
_FORMAT_OPTIONS = ("-o", "--output", "--format", "--yaml", "--csv")
_SECRET_OPTION = re.compile(r"--[\w-]*(password|passwd|secret)(?==|$)")
_FIXES = {
    ": not allowed with argument": "give only one of them",
    ": invalid int value": "give a whole number",
    ": invalid float value": "give a number without a unit",
    ": ignored explicit argument": "give the option without a value",
    "one of the arguments": "add one of them",
}
"""The fix for each of argparse's messages that contains the key."""


def _summarize(action: argparse.Action) -> str:
    """Return the first clause of an argument's help."""
    return re.split(r"; | \(", action.help or "")[0]


class OneLineParser(argparse.ArgumentParser):
    """An argument parser that raises a one-line UserError instead of printing the usage text."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **{"allow_abbrev": False, **options})

    def parse_known_args(self, args: Iterable[str] | None = None, namespace: Any = None) -> Any:
        """Parse all of ``args``. A subparser rejects an unknown argument itself, because it knows the valid options."""
        options, unknown = super().parse_known_args(args, namespace)
        if secret := next(filter(None, map(_SECRET_OPTION.match, unknown)), None):  # its value must not be printed
            files = " or ".join(flag for flag in self._option_string_actions if flag.endswith("-secret-file"))
            advice = f"put the secret into a file, and use {files}" if files else "omit that, with its value"
            self.error(f"unrecognized arguments: {secret[0]}: {advice}")
        if unknown:
            self.error(f"unrecognized arguments: {' '.join(unknown)}{self._advise_on_unknown(unknown[0])}")
        return options, []

    def _advise_on_unknown(self, word: str) -> str:
        """Return the suffix that says what to write instead of ``word``."""
        flags = self._option_string_actions
        flag = word.partition("=")[0] if word.startswith("-") else SURPLUS_WORD
        if re.match(r"-[0-9]", word):
            return ": give a positive value"
        if f"--{word.lstrip('-')}" in flags:
            return f": use --{word.lstrip('-')}"
        if replacement := (self.get_default("replaced_options") or {}).get(flag):
            return f": use {replacement}"
        if flag in _CONFIRMATIONS and "--force" in flags:
            return ": use --force"
        if flag in _FORMAT_OPTIONS and "--json" in flags:
            return ": use --json"
        if flag == SURPLUS_WORD:
            return ": omit that, or put its option before it"
        if (name := flag.lstrip("-").upper()) in (each.metavar for each in self._get_positional_actions()):
            return f": give {name} without {flag}"
        if flag == "--site" and "--array" in flags:
            return ": run the command at that site, or select its array with -a"
        return did_you_mean(flag, flags) or ": omit that, because this command has no such option"

    def _advise(self, message: str) -> str:
        """Return the fix for one of argparse's own messages, from the help of the arguments that it names."""
        by_name = {"/".join(each.option_strings) or each.metavar or each.dest: each for each in self._actions}

        def describe(names: Iterable[str]) -> str:
            actions = ((name, by_name[name]) for name in names if name in by_name)
            return " and ".join(f"{name} ({_summarize(each)})" if each.help else name for name, each in actions)

        if missing := re.fullmatch(r"the following arguments are required: (.*)", message):
            names = missing[1].split(", ")
            positionals = [str(name) for name, each in by_name.items() if each.required and not each.option_strings]
            if set(names) < set(positionals):  # the user may have omitted an earlier one
                return f"give {describe(positionals)}, in this order"
            return f"add {describe(names)}"
        if valueless := re.fullmatch(r"argument (\S+): expected .*arguments?", message):
            return f"give a value after {describe([valueless[1]])}"
        return next((fix for text, fix in _FIXES.items() if text in message), "")

    def error(self, message: str) -> NoReturn:
        text = "; ".join(filter(None, (message, self._advise(message))))
        raise UserError(f"{text} (usage: {self._format_synopsis()}; see {self.prog} --help)", fix="")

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
