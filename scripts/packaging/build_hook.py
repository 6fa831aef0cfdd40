"""The Hatch build hook that records the commit, and adds manual pages, completions and documentation to the wheel."""

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import shtab
from hatchling.builders.hooks.plugin.interface import BuildHookInterface

_RELATIVE_LINK = re.compile(r"\]\((?!\w+:)([^)#]+)")


class BuildHook(BuildHookInterface):
    """A hook that installs the files under ``share``, where man and the shells look for commands in ``bin``."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._made = TemporaryDirectory()
        if version == "editable":  # the generated files would go stale as the checkout changes
            return
        root = Path(self.root).resolve()
        sys.path.insert(0, str(root))
        build_data["force_include"] |= self._record_commit(root)
        if self.target_name != "wheel":
            return
        shared = build_data["shared_data"]
        for destination, text in self._generate():
            file = Path(self._made.name, Path(destination).name)
            file.write_text(text, encoding="utf-8")
            shared[str(file)] = f"share/{destination}"
        for file in _linked(root / "README.md", set()):
            shared[str(file)] = f"share/doc/pairvol/{file.relative_to(root)}"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._made.cleanup()

    def _record_commit(self, root: Path) -> dict[str, str]:
        """Write ``commit.txt`` as ``git archive`` would. Return its path, and that of the file that it replaces."""
        from storage_model.process.version import COMMIT, COMMIT_FILE

        file = Path(self._made.name, COMMIT_FILE.name)
        file.write_text(f"{COMMIT}\n", encoding="ascii")
        return {str(file): str(COMMIT_FILE.relative_to(root))}

    def _generate(self) -> Iterator[tuple[str, str]]:
        """Yield the path and the text of each manual page and completion."""
        from scripts.packaging.man_pages import render_pages
        from target.cli.arguments import argument_parser

        parser = argument_parser()
        yield "bash-completion/completions/pairvol", shtab.complete(parser, "bash")
        yield "zsh/site-functions/_pairvol", shtab.complete(parser, "zsh")
        for name, text in render_pages(self.metadata.version):
            yield f"man/man1/{name}.1", text


def _linked(path: Path, seen: set[Path]) -> Iterator[Path]:
    """Yield ``path`` and every file that is reachable through relative Markdown links.

    Directories yield their files.
    """
    if path in seen or not path.exists():  # a broken link must not prevent the installation
        return
    seen.add(path)
    if path.is_dir():
        onward = [file for file in sorted(path.iterdir()) if file.is_file()]
    else:
        yield path
        links = _RELATIVE_LINK.findall(path.read_text(encoding="utf-8")) if path.suffix == ".md" else []
        onward = [(path.parent / link).resolve() for link in links]
    for each in onward:
        yield from _linked(each, seen)
