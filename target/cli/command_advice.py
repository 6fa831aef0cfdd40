"""The advice for an unknown command, from the noun and the verb that its words mean. [IO]"""

import re
from collections.abc import Collection, Sequence
from itertools import pairwise
from typing import NamedTuple

from storage_model.errors import UserError
from target.cli.command import Command
from target.cli.habits import CONCEPTS, DESTINATION, NOUN_SYNONYMS, REPLACEMENTS, USUAL_COMMANDS, VERB_SYNONYMS
from target.cli.option_advice import (
    count_unmatched_options,
    explain_name,
    explain_options,
    is_about,
    list_unknown_options,
    read_syntax,
)
from target.cli.spelling import find_corrections
from target.cli.syntax import Syntax, describe, is_option, name_argument
from target.cli.table import NOUNS, WORDS, load_commands

_MAX_DESCRIBED_COMMANDS = 3
_TGTADM_SELECTORS = ("--lld", "--op", "--mode")
_DESTRUCTIVE_VERBS = (" remove", " delete", " restore")
_OTHER_COPY = {"snapshot": "backup", "backup": "snapshot"}
"""Snapshots and recovery points have similar verbs, but a command for one kind does nothing to the other."""


class _Meaning(NamedTuple):
    """The noun and the verb of a command line. Either can be ""."""

    noun: str
    verb: str
    typed_noun: str = ""
    """The user's word for the noun, which can be more specific, as ``lun`` is."""
    words: Sequence[str] = ()
    """The arguments from which the noun and the verb were read."""


def explain_command(words: Sequence[str], arguments: Sequence[str]) -> UserError:
    """Return the error for the command line ``arguments``, whose first ``words`` name no complete command."""
    commands = load_commands()
    problem = f"unknown command {' '.join(words).partition('=')[0]!r}" if words else "no command is given"
    verbs = {name.split()[-1] for name in (*(each.name for each in commands), *VERB_SYNONYMS, *REPLACEMENTS)}
    if words and words[-1] not in verbs and not _find_noun(words[-1]):
        noun = " ".join(words[:-1])
        if corrections := find_corrections(words[-1], _list_words(noun)):
            return UserError(f"{problem}: did you mean {' or '.join(corrections)}? ({_format_words(noun)})", fix="")
    meaning = _interpret(arguments, verbs)
    fix = CONCEPTS.get(meaning.noun) or _format_suggestions(_suggest(meaning, commands), commands)
    if not fix and not words:
        return UserError(problem, fix="to start an array, use pairvol serve (see pairvol --help)")
    named = _list_named_commands(fix, commands)
    parts = [fix]
    usage = ""
    if named:
        syntax = min(named, key=lambda each: count_unmatched_options(each, arguments))
        names = _list_names(syntax, meaning, arguments)
        if syntax.name.endswith(_DESTRUCTIVE_VERBS) and len(names) > len(syntax.positionals):
            takes = " and ".join(map(name_argument, syntax.positionals))
            doubt = f"pairvol {syntax.name} may destroy more than you mean, because it takes only {takes}"
            return UserError(problem, fix=f"{doubt}; {_format_words(syntax.name.split()[0])}")
        details = _carry_arguments(syntax, [each for each in arguments if each not in words[:1] or "/" not in each])
        parts.append(f"for {syntax.name}: {details}" if details and len(named) > 1 else details)
        is_guess = len(named) > 1 and not meaning.noun
        if is_guess and names and syntax.positionals and not explain_name(syntax, names[0]):
            parts.append(f"{syntax.name} applies only if {names[0]!r} is {describe(syntax.positionals[0])}")
        if meaning.noun not in CONCEPTS and any(action.required for action in syntax.actions):
            usage = f" {syntax.format_usage()}"
    if not fix or (meaning.noun in NOUNS and not meaning.verb):
        parts.append(_format_words(meaning.noun))
    return UserError(problem, fix="; ".join(filter(None, parts)) + usage)


def _list_names(syntax: Syntax, meaning: _Meaning, arguments: Sequence[str]) -> list[str]:
    """Return the positional arguments that are neither the noun, nor the verb, nor a setting."""
    _, positionals = syntax.split(arguments)
    return [each for each in positionals if each not in meaning.words and "=" not in each]


def _list_words(noun: str) -> Sequence[str]:
    """Return the verbs of ``noun`` or, for "", the first words of all commands."""
    return [each.name.split()[1] for each in load_commands(noun)] if noun else WORDS


def _format_words(noun: str) -> str:
    return f"{f'pairvol {noun}'.strip()} has {', '.join(_list_words(noun))}"


def _interpret(arguments: Sequence[str], verbs: Collection[str]) -> _Meaning:
    """Find the noun and the verb in either order, also within ``lvcreate``, ``set-property`` or a path of targetcli."""
    noun = ""
    verb = ""
    typed_noun = ""
    words: list[str] = []
    has_passed_name = False
    has_unknown_subject = False
    for previous, argument in pairwise(["", *arguments]):
        if is_option(argument) or previous == "--lld":
            continue
        parts = [argument] if argument in verbs else _split_compound(argument.lower())
        is_known = parts[0] in verbs or bool(_find_noun(parts[0]))
        has_unknown_subject |= not (noun or verb or is_known or is_option(previous))
        if (noun or verb) and (has_passed_name or not is_known):
            has_passed_name = True
            parts = [argument] if argument in verbs and not verb else []  # as in: volume db delete
        if parts:
            words.append(argument)
        for part in parts:
            is_verb = part in verbs and not verb and (bool(noun) or part not in NOUNS)
            if is_verb:
                verb = part
            elif _find_noun(part) and not (noun and verb):
                noun = _find_noun(part)
                typed_noun = "" if part in NOUNS else part
        if noun and verb:
            break
    if "restore" in VERB_SYNONYMS.get(verb, ()) and any(is_about(DESTINATION, each) for each in arguments):
        return _Meaning(noun, "clone", words=words)  # never advise overwriting the original
    names = [each for each in arguments if not is_option(each) and "=" not in each]
    if noun in ("", "volume", "snapshot") and any("@" in each for each in names) and verb not in REPLACEMENTS:
        return _Meaning("snapshot", verb, words=words)
    if not noun and verb and any(each.startswith("iqn.") for each in names):
        return _Meaning("host", verb, words=words)
    if not noun and has_unknown_subject and verb not in REPLACEMENTS:
        return _Meaning("", "")  # the verb alone would select a command for some other kind of object
    return _Meaning(noun, verb or ("list" if typed_noun.endswith("s") else ""), typed_noun, words)


def _split_compound(word: str) -> list[str]:
    if lvm := re.fullmatch(r"(lv|vg|pv)(\w{2,})", word):
        return [lvm[1], lvm[2]]
    return re.split(r"[-_/]", word.strip("/"))


def _find_noun(word: str) -> str:
    """Return the noun that ``word`` or its singular means, or ""."""
    for each in (word, word.removesuffix("s")):
        if each in NOUNS or each in CONCEPTS:
            return each
        if each in NOUN_SYNONYMS:
            return NOUN_SYNONYMS[each]
    return ""


def _suggest(meaning: _Meaning, commands: Sequence[Command]) -> list[str]:
    """Return the commands for ``meaning``, without the leading ``pairvol``."""
    noun, verb, typed_noun, _ = meaning
    names = [command.name for command in commands]
    verbs = (verb, *VERB_SYNONYMS.get(verb, ()))
    typed = [f"{word} {each}" for word in (typed_noun, typed_noun.removesuffix("s")) for each in verbs]
    if specific := [REPLACEMENTS[name] for name in typed if name in REPLACEMENTS and name.split()[0] not in NOUNS]:
        return specific[:1]
    candidates = [f"{noun} {each}" for each in verbs]
    if own := [name for name in names if name in candidates]:
        return own
    if replacements := [REPLACEMENTS[name] for name in (*candidates, verb) if name in REPLACEMENTS]:
        return replacements[:1]
    if not verb:
        return USUAL_COMMANDS.get(noun, [])
    if "remove" in verbs:
        verbs = () if noun else ("remove", "delete")  # never advise removing another kind of object
    related = [name for name in names if name.split()[0] != _OTHER_COPY.get(noun)]
    if elsewhere := [name for name in related if name.split()[-1] in verbs]:
        return elsewhere
    return [] if noun else _suggest(_Meaning("volume", verb), commands)


def _format_suggestions(suggestions: Sequence[str], commands: Sequence[Command]) -> str:
    """Return the advice to use one of ``suggestions``. A few are described, because a synonym may do more or less."""
    helps = {each.name: f" ({each.help})" for each in commands if len(suggestions) <= _MAX_DESCRIBED_COMMANDS}
    choices = " or ".join(f"pairvol {each}{helps.get(each, '')}" for each in suggestions)
    return f"use {choices}" if choices else ""


def _list_named_commands(fix: str, commands: Sequence[Command]) -> list[Syntax]:
    """Return the commands that ``fix`` names, in its order."""
    named = [each for each in commands if f"pairvol {each.name}" in fix]
    return [read_syntax(each) for each in sorted(named, key=lambda each: fix.index(f"pairvol {each.name}"))]


def _carry_arguments(syntax: Syntax, arguments: Sequence[str]) -> str:
    """Return the advice on the given options and names for the advised command, so that the next attempt loses none."""
    options, positionals = syntax.split(arguments)
    if "set-property" in positionals[:-2]:  # ends with KEY VALUE
        positionals[-2:] = ["=".join(positionals[-2:])]
    options = [each for each in options if each.flag not in _TGTADM_SELECTORS]
    parts = [explain_name(syntax, each) for each in positionals if "=" not in each and not each.startswith("/")]
    if known := [each.flag for each in options if each.action is not None]:
        parts.append(f"put {' and '.join(known)} after the command")
    if unknown := list_unknown_options(options, positionals):
        parts.append(explain_options(syntax, unknown))
    return "; ".join(filter(None, parts))
