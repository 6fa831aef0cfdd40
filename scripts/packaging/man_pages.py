"""The manual pages: ``pairvol(1)``, and one page for each first word of a command, such as ``pairvol-volume(1)``."""

import argparse
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from argparse_manpage.manpage import Manpage

from target.cli.arguments import argument_parser, build_overview
from target.cli.manual import INSTALLED_MANUAL, find_manual
from target.cli.table import WORDS, load_commands, summarize_word
from target.command_framework.command import Command

_UNWRAPPED = partial(argparse.RawDescriptionHelpFormatter, width=10_000)
"""A formatter that leaves the wrapping to man."""


def render_pages(version: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the roff source of each page."""
    for word in WORDS:
        root = argument_parser([_move_epilog(command) for command in load_commands(word)])
        (parser,) = _list_subcommands(root)
        yield _render_page(parser, summarize_word(word), version, ["pairvol"])

    overview = build_overview()
    # The prefix is unknown while the wheel is built.
    overview.epilog = _keep_tables(str(overview.epilog).replace(str(find_manual()), f"PREFIX/{INSTALLED_MANUAL}"))
    yield _render_page(overview, str(overview.description), version, [f"pairvol-{word}" for word in WORDS])


def _render_page(parser: argparse.ArgumentParser, summary: str, version: str, related: list[str]) -> tuple[str, str]:
    for each in (parser, *_list_subcommands(parser)):
        each.formatter_class = _UNWRAPPED

    page = Manpage(parser, format="single-commands-section")
    page.prog = parser.prog.replace(" ", "-")
    page.description = summary
    page.source = f"pairvol {version}"
    page.manual = "General Commands Manual"
    page.date = ""  # keeps the wheel reproducible
    page.add_section("see also", "=", ", ".join(f"{name}(1)" for name in related).replace("-", r"\-"))

    # Without hyphenation and justification, so that no option is split.
    return page.prog, str(page).replace("\n.SH NAME", "\n.nh\n.ad l\n.SH NAME", 1)


def _list_subcommands(parser: argparse.ArgumentParser) -> list[argparse.ArgumentParser]:
    actions = [action for action in parser._actions if isinstance(action, argparse._SubParsersAction)]
    return list(actions[0].choices.values()) if actions else []


def _move_epilog(command: Command) -> Command:
    """Append the epilog to the description, because argparse-manpage omits the epilogs of subcommands."""
    text = "\n\n".join(filter(None, (command.description, command.epilog)))
    return replace(command, description=_keep_tables(text), epilog=None)


def _keep_tables(text: str) -> str:
    """Turn filling off for each paragraph that has an indented line."""
    paragraphs = text.strip().split("\n\n")
    return "\n\n".join(f".nf\n{paragraph}\n.fi" if "\n " in paragraph else paragraph for paragraph in paragraphs)
