"""The advice for options and arguments that a command does not have. [IO]

It never advises omitting one, because the user may rely on it, as on ``--replicas 2``. It never prints an unknown
option's value, which may be a secret.
"""

import argparse
import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from target.cli.command import SURPLUS_WORD, Command
from target.cli.habits import TOPICS, Topic
from target.cli.spelling import find_corrections, squeeze
from target.cli.syntax import GivenOption, Syntax, describe, format_option, is_option, name_argument
from target.cli.table import load_commands

_MAX_NAMED_COMMANDS = 5
_MAX_SHORT_FLAG_LENGTH = 4
_SETTING = re.compile(r"([A-Za-z][\w:/.-]*)=(.*)")
_POOL_PATH = re.compile(r"(?:/dev/)?(?:\w[\w.-]*/)+(\w[\w.-]*)")
_LETTERS = re.compile(r"-([A-Za-z]{1,3})(?:[0-9].*)?")
"""Short options, which may be bundled or have a number attached, as in ``-nv`` and ``-m1``."""
_NOUNS_WITHOUT_SOURCES = ("volume", "snapshot", "pair")
"""Other commands accept GROUP@SOURCE, which is the name of a backup at the vault."""
_OFF = ("off", "no", "false", "0", "none")
_KIND_OPTIONS = ("--type", "--layer-list", "--mode")
"""Options whose value states the purpose, as in ``--type raid1``."""


class _Advice(NamedTuple):
    text: str
    is_certain: bool
    """False if the command's options should be listed too."""


def read_syntax(command: Command) -> Syntax:
    parser = argparse.ArgumentParser(add_help=False)
    command.declare(parser)
    return Syntax(command.name, parser, command.replaced_options)


def explain_arguments(
    syntax: Syntax, options: Sequence[GivenOption], foreign: Sequence[str], surplus: Sequence[str]
) -> str:
    """Return the error for the unknown ``options``, the ``foreign`` forms of names, and the ``surplus`` arguments.

    Returns "" if only the array can judge them.
    """
    unknown = list_unknown_options(options, [*foreign, *surplus])
    names = [word for word in foreign if not _SETTING.fullmatch(word)]
    problems = [explain_name(syntax, word) for word in names]
    if unknown:
        problems.append(explain_options(syntax, unknown))
    elif surplus:
        problems.append(_explain_surplus(syntax, surplus))
    return "; ".join(filter(None, problems))


def list_unknown_options(options: Iterable[GivenOption], words: Iterable[str]) -> list[GivenOption]:
    """Return the unknown ones of ``options``, and an option for each KEY=VALUE.

    Those are among ``words``, after ``-o``, or at the end of a list, as in ``--volume db readonly=1``.
    """
    unknown = []
    settings = list(words)
    for option in options:
        if option.flag in ("-o", "-O") and option.values and _SETTING.fullmatch(option.values[0]):
            settings += option.values[0].split(",")
        elif option.action is None:
            unknown.append(option)
        else:
            settings += option.values[1:]
    matches = filter(None, map(_SETTING.fullmatch, settings))
    return unknown + [GivenOption(f"{match[1]}=", None, (match[2],)) for match in matches]


def count_unmatched_options(syntax: Syntax, arguments: Sequence[str]) -> int:
    """Return the number of options among ``arguments`` for which the command has no equivalent."""
    return sum(not _advise(syntax, each).is_certain for each in list_unknown_options(*syntax.split(arguments)))


def is_about(topic: Topic, argument: str) -> bool:
    """Return True if ``argument`` is an option with the purpose ``topic``."""
    return is_option(argument) and topic in _find_topics(_normalize(argument.partition("=")[0]))


def explain_options(syntax: Syntax, unknown: Sequence[GivenOption]) -> str:
    """Return the advice for every one of the ``unknown`` options, so that the next attempt lacks none."""
    flags_by_advice: dict[_Advice, list[str]] = {}
    for option in unknown:
        flags_by_advice.setdefault(_advise(syntax, option), []).append(_hide_attached_value(syntax, option.flag))
    parts = [
        f"unknown option {', '.join(flags)}" + (f": {advice.text}" if advice.text else "")
        for advice, flags in flags_by_advice.items()
    ]
    if not all(advice.is_certain for advice in flags_by_advice):
        parts.append(_list_options(syntax))
    return "; ".join(parts)


def _hide_attached_value(syntax: Syntax, flag: str) -> str:
    """Return ``flag`` without a value that may be part of it, as in ``-pSECRET`` and ``--password:SECRET``."""
    if flag.startswith("--"):
        return re.sub(r"[^\w-].*", "...", flag, flags=re.DOTALL)
    is_name = flag in syntax.replaced_options or f"-{flag}" in syntax.options
    return f"{flag[:2]}..." if flag.startswith("-") and len(flag) > _MAX_SHORT_FLAG_LENGTH and not is_name else flag


def _advise(syntax: Syntax, option: GivenOption) -> _Advice:
    """Return the first advice that applies: by the option's name, by its purpose, by its spelling, or by its owners."""
    value = "".join(option.values)
    name = _normalize(option.flag.rpartition("/")[2])  # without a namespace, as in DrbdOptions/Net/protocol
    letters = _LETTERS.fullmatch(option.flag)
    topics = _find_topics(name) or (_find_topics(_normalize(value)) if option.flag in _KIND_OPTIONS else [])
    if replacement := syntax.replaced_options.get(option.flag if letters else f"--{name}"):
        return _Advice("; ".join([f"use {replacement}", *(topic.note for topic in topics if topic.note)]), True)
    if text := _advise_by_name(syntax, name, value):
        return _Advice(text, True)
    if letters:
        topics = topics if len(letters[1]) > 1 and topics else _find_letter_topics(syntax, letters[1], value)
        return _Advice(_advise_on_topics(syntax, topics), False)
    if topics:
        return _Advice(_advise_on_topics(syntax, topics), all(_select(syntax, topic) for topic in topics))
    if corrections := find_corrections(name, syntax.documented_options):
        return _Advice(f"did you mean {' or '.join(corrections)}?", True)
    if (short := syntax.options.get(option.flag[:2])) and short.nargs is None:
        return _Advice(f"put a space between {option.flag[:2]} and its value", False)
    return _Advice(_name_owners(syntax, [f"--{name}"]), False)


def _normalize(word: str) -> str:
    """Return the name of an option or a setting in lower case, with hyphens between its words."""
    return word.strip("-=").lower().replace("_", "-")


def _advise_by_name(syntax: Syntax, name: str, value: str) -> str:
    """Return the advice if the command has the argument ``name`` in another form, or else ""."""
    flags = {squeeze(flag): flag for flag in syntax.documented_options if len(flag) > 2}
    flag = flags.get(squeeze(name))
    opposite = flags.get(f"no{squeeze(name)}")
    if flag and syntax.options[flag].nargs == 0 and value.lower() in _OFF:
        return f"use {opposite}" if opposite else f"{flag} is off unless it is given"
    if flag:
        return _recommend(syntax, [flag])
    if opposite:
        return f"that is the default, unless {opposite} is given"
    return _recommend(syntax, [each for each in map(name_argument, syntax.positionals) if each == name.upper()])


def _find_topics(name: str) -> list[Topic]:
    return [topic for topic in TOPICS if re.search(topic.pattern, name)]


def _find_letter_topics(syntax: Syntax, letters: str, value: str) -> list[Topic]:
    """Return the topics that the short options ``letters`` can have in this command."""
    topics = [topic for letter in letters for topic in _find_topics(letter)]
    topics += [topic for topic in TOPICS if set(letters) & set(topic.letters) and _select(syntax, topic)]
    return [topic for topic in topics if value or "NAME" not in topic.arguments]


def _select(syntax: Syntax, topic: Topic) -> list[str]:
    """Return the arguments of ``topic`` that the command has."""
    own = {*syntax.documented_options, *map(name_argument, syntax.positionals)}
    return [each for each in topic.arguments.split() if each in own]


def _advise_on_topics(syntax: Syntax, topics: Iterable[Topic]) -> str:
    return "; ".join(filter(None, dict.fromkeys(_advise_on_topic(syntax, topic) for topic in topics)))


def _advise_on_topic(syntax: Syntax, topic: Topic) -> str:
    arguments = topic.arguments.split()
    replacements = [syntax.replaced_options[each] for each in arguments if each in syntax.replaced_options]
    if own := _select(syntax, topic):
        text = _recommend(syntax, own)
    elif replacements:
        text = f"use {replacements[0]}"
    else:
        text = topic.otherwise or _name_owners(syntax, arguments)
    return "; ".join(filter(None, (text, topic.note)))


def _recommend(syntax: Syntax, arguments: Sequence[str]) -> str:
    """Return the advice to use one of the command's own ``arguments``. It states their effect."""
    actions = {flag: syntax.options[flag] for flag in arguments if flag in syntax.options}
    options = [describe(action, format_option(flag, action)) for flag, action in actions.items()]
    parts = [f"{each} is an argument without an option" for each in arguments if each not in actions]
    if options:
        parts.append(f"use {' or '.join(options)}")
    return "; ".join(parts)


def _name_owners(syntax: Syntax, flags: Sequence[str]) -> str:
    """Name the commands that have the first of ``flags`` that exists, or return "". Those of the same noun lead."""
    noun = syntax.name.split()[0]
    others = [read_syntax(command) for command in load_commands()] if flags else []
    others.sort(key=lambda other: other.name.split()[0] != noun)
    for flag in flags:
        if owners := [other.name for other in others if flag in other.documented_options]:
            more = ", ..." if len(owners) > _MAX_NAMED_COMMANDS else ""
            return f"other commands have {flag}: pairvol {', '.join(owners[:_MAX_NAMED_COMMANDS])}{more}"
    return ""


def _list_options(syntax: Syntax) -> str:
    flags = dict.fromkeys(map(name_argument, syntax.documented_options.values()))
    return f"pairvol {syntax.name} has {', '.join(flag for flag in flags if flag != '--help')}"


def _explain_surplus(syntax: Syntax, surplus: Sequence[str]) -> str:
    """Return the error for too many positional arguments. Only the first is printed, because a secret may follow."""
    names = [_normalize(word) for word in surplus]
    topics = [topic for name in names for topic in _find_topics(name)]
    hints = [hint for name in names if (hint := _advise_by_name(syntax, name, ""))]
    hints = hints or [_advise_on_topics(syntax, topics)]
    if replacement := syntax.replaced_options.get(SURPLUS_WORD):
        general = f"use {replacement}"
    else:
        takes = " and ".join(map(name_argument, syntax.positionals))
        general = f"any value besides {takes} needs its option" if takes else "this command takes only options"
        general += f"; {_list_options(syntax)}"
    return f"unexpected argument {surplus[0]!r}: {'; '.join(filter(None, [*hints, general]))}"


def explain_name(syntax: Syntax, word: str) -> str:
    """Return the error for a name in the form POOL/VOLUME or VOLUME@SNAPSHOT, or "" for another form."""
    path, at, snapshot = word.partition("@")
    in_pool = _POOL_PATH.fullmatch(path)
    volume = in_pool[1] if in_pool else path
    if at and "SNAPSHOT" in map(name_argument, syntax.positionals):
        return f"write {word!r} as two arguments: {volume} {snapshot}"
    if at and syntax.name.split()[0] in _NOUNS_WITHOUT_SOURCES:
        commands = "pairvol snapshot create, export, restore and delete"
        return f"{word!r} names a snapshot, but this command takes a whole volume; {commands} take {volume} {snapshot}"
    if in_pool:
        return f"{word!r} is not a name, because there are no pools; give the name alone, such as {volume}"
    return ""
