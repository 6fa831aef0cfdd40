"""The tree that Sphinx reads: the pages at their own paths, the two references, and a page for each linked file.

No link is rewritten. The page of a file or folder ``PATH`` is ``PATH.md``, to which MyST resolves a link to ``PATH``.
"""

import json
import re
import shutil
from pathlib import Path

from scripts.documentation.http_reference import render_http_reference
from scripts.documentation.navigation import Navigation
from target.assembly.command_table import COMMANDS
from target.management.services.api.openapi import encode_openapi
from target.testing.harness.processes import ROOT

_RELATIVE_LINK = re.compile(r"\]\(([^):#\s]+)\)")
_IMAGE_SUFFIXES = (".png", ".svg")
_LANGUAGES = {".c": "c", ".json": "json", ".py": "python", ".sh": "sh", ".toml": "toml", ".yml": "yaml"}
_OUTSIDE_NAVIGATION = "---\norphan: true\nnosearch: true\n---\n"


def write_sources(tree: Path, navigation: Navigation) -> None:
    """Create the directory ``tree`` with all sources of the site."""
    for page in navigation.pages:
        _write(tree / page.relative_to(ROOT), page.read_text() + _render_navigation(navigation, page))
    _write(tree / "reference/python.rst", Path(__file__).with_name("python_reference.rst").read_text())
    _write(tree / "reference/openapi.json", encode_openapi(COMMANDS.values()).decode())
    _write(tree / "reference/http.md", render_http_reference(json.loads(encode_openapi(COMMANDS.values()))))
    for page in navigation.pages:
        for link in _RELATIVE_LINK.findall(page.read_text()):
            path = (page.parent / link).resolve()
            if path.is_relative_to(ROOT) and path.exists():  # Sphinx reports a broken link
                _add_linked(tree, path)


def _render_navigation(navigation: Navigation, page: Path) -> str:
    """Return the directives that put other pages below ``page``."""
    if page != navigation.home:
        children = [child for child, parent in navigation.parents.items() if parent == page]
        return _render_toctree(children) if children else ""
    groups = dict(navigation.groups)
    groups["Reference"] = [*groups.get("Reference", []), ROOT / "reference/python", ROOT / "reference/http"]
    return "".join(_render_toctree(pages, caption) for caption, pages in groups.items())


def _render_toctree(pages: list[Path], caption: str = "") -> str:
    options = [":hidden:", f":caption: {caption}"] if caption else [":hidden:"]
    return "\n".join(["\n```{toctree}", *options, "", *(f"/{page.relative_to(ROOT)}" for page in pages), "```\n"])


def _add_linked(tree: Path, path: Path) -> None:
    """Copy an image, or write the page of a file, or of a folder and its files."""
    name = path.relative_to(ROOT)
    if path.suffix == ".md":
        return
    if path.suffix in _IMAGE_SUFFIXES:
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, tree / name)
        return
    if path.is_dir():
        files = sorted(file for file in path.iterdir() if file.is_file())
        body = "".join(f"- [`{file.name}`](/{name / file.name})\n" for file in files)
        for file in files:
            _add_linked(tree, file)
    else:
        _write(tree / "downloads" / name, path.read_text())
        body = f"{{download}}`Download this file </downloads/{name}>`\n\n"
        body += f"```{{literalinclude}} /downloads/{name}\n:language: {_LANGUAGES.get(path.suffix, 'text')}\n```\n"
    _write(tree / f"{name}.md", f"{_OUTSIDE_NAVIGATION}# `{name}`\n\n{body}")


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
