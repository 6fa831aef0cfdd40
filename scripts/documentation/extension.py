"""A Sphinx extension that highlights the pages' terminal sessions, and omits internals from the Python reference."""

from typing import Any, ClassVar

from pygments.lexer import RegexLexer, bygroups
from pygments.token import Generic


class SessionLexer(RegexLexer):
    """Commands and their output. Pygments' own lexer takes a command after the prompt ``berlin$`` for output."""

    tokens: ClassVar = {
        "root": [
            (r"([\w-]*\$ +)((?:.*\\\n)*.*\n)", bygroups(Generic.Prompt, Generic.Strong)),
            (r".*\n", Generic.Output),
        ]
    }


def _omit_module_docstring(app: Any, kind: str, name: str, value: object, options: object, lines: list[str]) -> None:
    if kind == "module":
        lines.clear()


def _skip_class_alias(app: Any, kind: str, name: str, value: object, skip: bool, options: object) -> bool | None:
    """Skip the exception classes that pyscsi expects as attributes of each device and command."""
    return True if kind != "module" and isinstance(value, type) else None


def setup(app: Any) -> dict[str, bool]:
    """Register the lexer and the filters."""
    app.add_lexer("console", SessionLexer)
    app.connect("autodoc-process-docstring", _omit_module_docstring)
    app.connect("autodoc-skip-member", _skip_class_alias)
    return {"parallel_read_safe": True}
