"""The manual pages: ``pairvol(1)``, and one page for each first word of a command, such as ``pairvol-volume(1)``.

argparse-manpage is not used, because it reflows the columns in an epilog.
"""

import argparse
from collections.abc import Iterator

from target.cli.arguments import argument_parser
from target.cli.command import Command
from target.cli.table import TASKS, load_commands, summarize_word


def render_pages(version: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the roff source of each page."""
    index = [".SH COMMANDS"]
    for task, words in TASKS.items():
        index.append(f'.SS "{task.capitalize()}"')
        for word in words:
            summary = summarize_word(word)
            index += [".TP", f".BR pairvol\\-{word} (1)", _escape(summary)]
            body = [line for command in load_commands(word) for line in _render_command(command)]
            yield _render_page(f"pairvol-{word}", summary, version, [*body, ".SH SEE ALSO", ".BR pairvol (1)"])

    parser = argument_parser([])
    body = [".SH SYNOPSIS", "pairvol COMMAND [ARGUMENT...]", *index, ".SH NOTES", *_render_text(str(parser.epilog))]
    yield _render_page("pairvol", str(parser.description), version, body)


def _render_page(name: str, summary: str, version: str, body: list[str]) -> tuple[str, str]:
    head = [f'.TH {name.upper()} 1 "" "pairvol {version}"', ".nh", ".ad l", ".SH NAME", _escape(f"{name} - {summary}")]
    return name, "".join(f"{line}\n" for line in (*head, *body))


def _render_command(command: Command) -> Iterator[str]:
    parser = argparse.ArgumentParser(f"pairvol {command.name}", add_help=False)
    command.declare(parser)
    formatter = parser._get_formatter()
    yield f'.SH "{parser.prog.upper()}"'
    yield _escape(" ".join(parser.format_usage().split()[1:]))
    yield from _render_text(command.description or f"{command.help[0].upper()}{command.help[1:]}.")
    for action in parser._actions:
        if action.help != argparse.SUPPRESS:
            invocation = _escape(formatter._format_action_invocation(action))
            yield from (".TP", f"\\fB{invocation}\\fR", _escape(formatter._expand_help(action) if action.help else ""))
    yield from _render_text(command.epilog or "")


def _render_text(text: str) -> Iterator[str]:
    """Yield the paragraphs of a help text. One with an indented line keeps its layout, and the others are filled."""
    for paragraph in filter(None, text.strip().split("\n\n")):
        lines = [_escape(line) for line in paragraph.splitlines()]
        yield from (".PP", ".nf", *lines, ".fi") if "\n " in paragraph else (".PP", *lines)


def _escape(line: str) -> str:
    return "\\&" + line.replace("\\", "\\e").replace("-", "\\-").replace("'", "\\(aq")
