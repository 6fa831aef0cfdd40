"""An argument parser with one-line errors. [IO]

argparse differs between Python versions: in the options that it accepts between arguments, in the abbreviations that it
expands, and in its messages. So this parser checks the form of the command line itself, and passes it to argparse in
one unambiguous order. argparse then converts the values, applies the defaults and prints the help.
"""

import argparse
import re
from collections.abc import Mapping, Sequence
from typing import Any, NoReturn

from storage_model.errors import UserError
from target.command_framework.command import SURPLUS_WORD
from target.command_framework.syntax import (
    GivenOption,
    Syntax,
    describe,
    is_required_option,
    is_single_valued,
    name_argument,
)

_MAX_SHORT_FLAG_LENGTH = 4


class OneLineParser(argparse.ArgumentParser):
    """The parser of the command ``name``. It raises a one-line UserError instead of printing the usage text."""

    def __init__(self, name: str, replaced_options: Mapping[str, str], **settings: Any) -> None:
        super().__init__(f"pairvol {name}", allow_abbrev=False, **settings)
        self._name = name
        self._replaced_options = replaced_options
        self.register("type", int, _parse_whole_number)
        self.register("type", float, _parse_number)

    def parse(self, arguments: Sequence[str]) -> argparse.Namespace:
        """Parse the command's arguments. Raises UserError or, after --help, SystemExit."""
        syntax = Syntax(self._name, self, self._replaced_options)
        options, positionals = syntax.split(arguments)
        if any(option.flag in ("-h", "--help") for option in options):
            return self.parse_args(["--help"])

        try:
            _check_flags(syntax, options)
            _check_surplus(syntax, positionals)
            _check_values(syntax, options, positionals)
            _check_repetitions(syntax, options)
            _check_completeness(syntax, options, positionals)
            return self.parse_args(_join(options, positionals))
        except UserError as error:
            raise UserError(f"{error} {syntax.format_usage()}", fix="") from None

    def error(self, message: str) -> NoReturn:
        """Raise the error of a value's conversion, which states the fix."""
        raise UserError(message, fix="")


def _parse_whole_number(text: str) -> int:
    try:
        return int(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"invalid value {text!r}; give a whole number") from None


def _parse_number(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"invalid value {text!r}; give a number without a unit") from None


def _assign(syntax: Syntax, positionals: Sequence[str]) -> list[tuple[argparse.Action, str]]:
    """Return each positional argument with its declaration. Surplus arguments are left out."""
    actions = list(syntax.positionals)
    if actions and actions[-1].nargs in ("+", "*"):
        actions += [actions[-1]] * len(positionals)
    return list(zip(actions, positionals, strict=False))


def _check_flags(syntax: Syntax, options: Sequence[GivenOption]) -> None:
    """Raise UserError for all unknown options at once.

    The advice is never to omit an option, because it may be the one that was meant to protect the data.
    """
    fixes = {option.flag: _correct_flag(syntax, option.flag) for option in options if option.action is None}
    if not fixes:
        return

    problems = []
    for flag, fix in fixes.items():
        problem = f"unknown option {_hide_attached_value(syntax, flag)}"
        problems.append(f"{problem}: {fix}" if fix else problem)
    raise UserError("; ".join(problems), fix="" if all(fixes.values()) else _list_options(syntax))


def _correct_flag(syntax: Syntax, flag: str) -> str:
    """Return the advice for the unknown option ``flag``, or "" if there is none."""
    from target.command_framework.spelling import find_corrections  # imported lazily: a valid command does not need it

    if replacement := syntax.replaced_options.get(flag):
        return f"use {replacement}"
    if corrections := find_corrections(flag, syntax.documented_options):
        return f"did you mean {' or '.join(corrections)}?"
    short = syntax.options.get(flag[:2])
    if short is not None and short.nargs is None:
        return f"put a space between {flag[:2]} and its value"
    return ""


def _hide_attached_value(syntax: Syntax, flag: str) -> str:
    """Return ``flag`` without a value that may be part of it, as in ``-pSECRET`` and ``--password:SECRET``."""
    if flag.startswith("--"):
        return re.sub(r"[^\w-].*", "...", flag, flags=re.DOTALL)
    is_name = flag in syntax.replaced_options or f"-{flag}" in syntax.options
    return flag if is_name or len(flag) <= _MAX_SHORT_FLAG_LENGTH else f"{flag[:2]}..."


def _list_options(syntax: Syntax) -> str:
    flags = dict.fromkeys(map(name_argument, syntax.documented_options.values()))
    return f"pairvol {syntax.name} has {', '.join(flag for flag in flags if flag != '--help')}"


def _check_surplus(syntax: Syntax, positionals: Sequence[str]) -> None:
    """Raise UserError for too many positional arguments."""
    surplus = positionals[len(_assign(syntax, positionals)) :]
    if not surplus:
        return

    if replacement := syntax.replaced_options.get(SURPLUS_WORD):
        fix = f"use {replacement}"
    elif syntax.positionals:
        names = " and ".join(map(name_argument, syntax.positionals))
        fix = f"any value besides {names} needs its option; {_list_options(syntax)}"
    else:
        fix = f"this command takes only options; {_list_options(syntax)}"

    # A secret may follow the first word, as in "password SECRET" and "password=SECRET".
    word, equals, _ = surplus[0].partition("=")
    raise UserError(f"unexpected argument {word + equals!r}: {fix}", fix="")


def _check_values(syntax: Syntax, options: Sequence[GivenOption], positionals: Sequence[str]) -> None:
    """Raise UserError for a value that is missing, unexpected, negative, or not among the choices."""
    for flag, action, values in options:
        assert action is not None
        if action.nargs == 0 and values:
            raise UserError(f"{flag} takes no value", fix="give it alone, and only if you want its effect")
        if action.nargs != 0 and values in ((), ("--",)):
            raise UserError(f"{flag} has no value", fix=f"give a value after {describe(action, flag)}")
        for value in values:
            _check_choice(action, value)

    for action, word in _assign(syntax, positionals):
        if word == "--":
            raise UserError("-- is given twice", fix=f"give {describe(action)} in place of the second")
        if action.metavar == "SIZE" and word.startswith("-"):
            raise UserError(f"SIZE {word} is negative, and a volume cannot shrink", fix="give the total size")
        _check_choice(action, word)


def _check_repetitions(syntax: Syntax, options: Sequence[GivenOption]) -> None:
    """Raise UserError if an option would replace an earlier value in silence.

    That is intended for ``-a``, which an alias or the container sets, and for the shim, whose unit appends $OPTIONS.
    """
    first_options: dict[argparse.Action, GivenOption] = {}
    for option in options:
        flag, action, values = option
        assert action is not None
        first = first_options.setdefault(action, option)
        if syntax.name == "shim" or "-a" in action.option_strings:
            continue

        if isinstance(action, argparse.BooleanOptionalAction) and flag != first.flag:
            raise UserError(f"{first.flag} cannot be combined with {flag}", fix="give only one of them")
        if is_single_valued(action) and values != first.values:
            is_list = action.metavar == "RETENTION"
            fix = "give all rules in one list, such as 7d,4w" if is_list else "it takes one value, so choose one"
            raise UserError(f"{flag} is given twice", fix=fix)


def _check_choice(action: argparse.Action, value: str) -> None:
    if action.choices is not None and value not in action.choices:
        fix = f"choose one of these: {', '.join(action.choices)}"
        raise UserError(f"{name_argument(action)}: invalid choice: {value!r}", fix=fix)


def _check_completeness(syntax: Syntax, options: Sequence[GivenOption], positionals: Sequence[str]) -> None:
    """Raise UserError if a required argument is missing, or if two options exclude each other."""
    given = [option.action for option in options]
    for actions, is_required in syntax.exclusive_groups:
        chosen = [action for action in actions if action in given]
        if len(chosen) > 1:
            problem = f"{describe(chosen[0])} cannot be combined with {describe(chosen[1])}"
            raise UserError(problem, fix="give only one of them")
        if is_required and not chosen:
            raise UserError("no setting is given", fix=f"add one of these: {', '.join(map(name_argument, actions))}")

    required = [action for action in syntax.positionals if action.nargs in (None, "+")]
    missing_positionals = required[len(positionals) :]
    missing_options = [action for action in syntax.actions if is_required_option(action) and action not in given]
    missing = missing_positionals + missing_options
    if not missing:
        return

    problem = f"missing {' and '.join(map(name_argument, missing))}"
    list_flag = next((option.flag for option in options if len(option.values) > 1), None)
    if missing_positionals and list_flag:
        fix = f"put {describe(missing_positionals[0])} before {list_flag}, which takes all arguments that follow it"
    elif missing_positionals and positionals:  # the user may have left out an earlier one
        fix = f"give {' and '.join(map(describe, required))}, in this order"
    else:
        fix = f"add {' and '.join(map(describe, missing))}"
    raise UserError(problem, fix=fix)


def _join(options: Sequence[GivenOption], positionals: Sequence[str]) -> list[str]:
    """Return a command line that all versions of argparse read alike."""
    words = []
    for flag, _, values in options:
        words += [f"{flag}={values[0]}"] if len(values) == 1 else [flag, *values]
    return [*words, "--", *positionals] if positionals else words
