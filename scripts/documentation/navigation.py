"""The navigation of the site, derived from the list in the manual's index."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Self

INDEX = "target/docs/index.md"
_FOLDERS = ("target", "initiator_shim", "storage_model", "scripts", "tests", ".github")
_GROUP = re.compile(r"^- \*\*(.+?):\*\*(.*(?:\n .*)*)", re.MULTILINE)
_PAGE_LINK = re.compile(r"\]\(([^):#]+\.md)\)")


def find_pages(root: Path) -> list[Path]:
    """Return the Markdown files of the checkout at ``root``."""
    return sorted([*root.glob("*.md"), *(page for folder in _FOLDERS for page in (root / folder).rglob("*.md"))])


@dataclass(frozen=True)
class Navigation:
    """The place of each page."""

    home: Path
    groups: dict[str, list[Path]]
    """The listed pages, by the caption of their list item."""
    parents: dict[Path, Path]
    """For each README that is not listed, the nearest listed README of an enclosing folder."""
    missing: list[Path]
    """The pages that have no place."""

    @classmethod
    def from_index(cls, root: Path, pages: Iterable[Path]) -> Self:
        """Read the index's items ``- **CAPTION:** LINKS``. A page that is listed twice keeps its first place."""
        home = root / "README.md"
        index = root / INDEX
        groups = {"Contents": [index]}
        listed = {index}
        for caption, text in _GROUP.findall(index.read_text()):
            for link in _PAGE_LINK.findall(text):
                page = (index.parent / link).resolve()
                if page.exists() and page not in listed:  # Sphinx reports a broken link
                    groups.setdefault(caption, []).append(page)
                    listed.add(page)
        unlisted = [page for page in pages if page != home and page not in listed]
        parents = {page: parent for page in unlisted if (parent := _find_parent(page, listed))}
        return cls(home, groups, parents, [page for page in unlisted if page not in parents])

    @property
    def pages(self) -> list[Path]:
        """All pages that have a place."""
        return [self.home, *(page for group in self.groups.values() for page in group), *self.parents]


def _find_parent(page: Path, listed: set[Path]) -> Path | None:
    if page.name != "README.md":
        return None
    candidates = (folder / "README.md" for folder in page.parents)
    return next((candidate for candidate in candidates if candidate in listed), None)
