"""The syntax of one command, and the division of a command line into its options and positional arguments. [IO]"""

import argparse
import re
from collections import deque
from collections.abc import Mapping, Sequence
from typing import NamedTuple


class GivenOption(NamedTuple):
    """One option of a command line. ``action`` is None if the command has no such option."""

    flag: str
    action: argparse.Action | None
    values: tuple[str, ...]


class Syntax:
    """The arguments that ``parser`` declares. ``name`` is the command, such as ``volume add``."""

    def __init__(self, name: str, parser: argparse.ArgumentParser, replaced_options: Mapping[str, str]) -> None:
        self.name = name
        self.replaced_options = replaced_options
        self._usage = parser.usage
        # argparse has no public way to list its declarations. Only this module reads its private names.
        self.actions = parser._actions
        self.exclusive_groups = [(each._group_actions, each.required) for each in parser._mutually_exclusive_groups]
        self.options = {flag: action for action in self.actions for flag in action.option_strings}
        self.positionals = [action for action in self.actions if not action.option_strings]

    @property
    def documented_options(self) -> dict[str, argparse.Action]:
        """The options that the help shows, by flag."""
        return {flag: action for flag, action in self.options.items() if action.help != argparse.SUPPRESS}

    def split(self, arguments: Sequence[str]) -> tuple[list[GivenOption], list[str]]:
        """Return the options and the positional arguments, which may be in any order. No option is abbreviated."""
        options: list[GivenOption] = []
        positionals: list[str] = []
        remaining = deque(arguments)
        while remaining:
            argument = remaining.popleft()
            if argument == "--":
                return options, [*positionals, *remaining]
            if is_option(argument):
                options.append(self._take_option(argument, remaining))
            else:
                positionals.append(argument)
        return options, positionals

    def _take_option(self, argument: str, remaining: deque[str]) -> GivenOption:
        """Return the option ``argument``, and remove its values from ``remaining``."""
        flag, equals, value = argument.partition("=")
        action = self.options.get(flag)
        short = self.options.get(argument[:2])
        if action is None and short is not None and short.nargs is None and not argument[2].isalpha():
            return GivenOption(argument[:2], short, (argument[2:],))  # -t30, but -all is not -a ll
        if equals:
            return GivenOption(flag, action, (value,))

        # An nargs of None means one value. An unknown option takes one too, which is then no positional argument.
        nargs = None if action is None else action.nargs
        values: list[str] = []
        while remaining and not is_option(remaining[0]) and (nargs == "+" or (nargs is None and not values)):
            values.append(remaining.popleft())
        return GivenOption(flag, action, tuple(values))

    def format_usage(self) -> str:
        """Return the suffix of an error: the command with its positional arguments and its required options."""
        words = ["pairvol", self.name]
        for action in self.positionals:
            name = name_argument(action) + (" ..." if action.nargs in ("+", "*") else "")
            words.append(f"[{name}]" if action.nargs in ("?", "*") else name)
        words += [_format_option(name_argument(each), each) for each in self.actions if is_required_option(each)]
        return f"(usage: {self._usage or ' '.join(words)}; see pairvol {self.name} --help)"


def is_option(argument: str) -> bool:
    """Return True unless ``argument`` is a value. ``-`` and negative numbers are values."""
    return argument.startswith("-") and argument != "-" and not argument[1].isdigit()


def is_required_option(action: argparse.Action) -> bool:
    return action.required and bool(action.option_strings)


def is_single_valued(action: argparse.Action) -> bool:
    return isinstance(action, argparse._StoreAction)


def name_argument(action: argparse.Action) -> str:
    """Return the first long flag of an option, or else its short flag, or the placeholder of a positional argument."""
    flags = sorted(action.option_strings, key=lambda flag: not flag.startswith("--"))
    return flags[0] if flags else _name_value(action)


def _name_value(action: argparse.Action) -> str:
    return str(action.metavar or "|".join(action.choices or ()) or action.dest.upper())


def _format_option(flag: str, action: argparse.Action) -> str:
    """Return ``flag`` with the placeholder of its value, if it takes one."""
    return flag if action.nargs == 0 else f"{flag} {_name_value(action)}"


def describe(action: argparse.Action, label: str = "") -> str:
    """Return ``label``, by default the argument's name, with the first clause of its help."""
    label = label or name_argument(action)
    if action.help in (None, argparse.SUPPRESS):
        return label
    summary = re.split(r"; | \(", str(action.help))[0]
    return f"{label} ({summary})"
