"""The navigation and the HTTP reference of the documentation site. ``scripts/docs`` checks the rest as it builds."""

import json
import re
from pathlib import Path

from scripts.documentation.http_reference import render_http_reference
from scripts.documentation.navigation import INDEX, Navigation, find_pages
from target.assembly.command_table import COMMANDS
from target.management.services.api.openapi import encode_openapi
from target.testing.harness.processes import ROOT

INDEX_TEXT = """\
# Manual

This link is [not navigation](unlisted.md).

- **Start:** [first](first.md),
  [second](second.md)
- **Developers:** [code](../../code/README.md), [first again](first.md)
"""


def test_every_page_is_in_the_navigation() -> None:
    navigation = Navigation.from_index(ROOT, find_pages(ROOT))
    assert navigation.missing == [], f"add links to {INDEX}"
    assert ROOT / "target/array/README.md" in navigation.pages


def test_page_is_missing_unless_it_is_listed_or_a_readme_below_a_listed_one(tmp_path: Path) -> None:
    found = {name: tmp_path / f"target/docs/{name}.md" for name in ("index", "first", "second", "unlisted")}
    others = "README code/README code/a/b/README code/notes other/README"
    found |= {name: tmp_path / f"{name}.md" for name in others.split()}
    for each in found.values():
        each.parent.mkdir(parents=True, exist_ok=True)
        each.write_text(INDEX_TEXT)

    navigation = Navigation.from_index(tmp_path, found.values())

    assert navigation.groups == {
        "Contents": [found["index"]],
        "Start": [found["first"], found["second"]],
        "Developers": [found["code/README"]],
    }
    assert navigation.parents == {found["code/a/b/README"]: found["code/README"]}
    assert navigation.missing == [found["unlisted"], found["code/notes"], found["other/README"]]


def test_http_reference_has_every_request_and_every_type_that_it_links() -> None:
    document = json.loads(encode_openapi(COMMANDS.values()))
    text = render_http_reference(document)
    assert re.findall(r"^### POST (.+)$", text, re.MULTILINE) == list(document["paths"])
    assert set(re.findall(r"\]\(#(.+?)\)", text)) == set(re.findall(r"^\((.+)\)=$", text, re.MULTILINE))
    assert '| `mode` | [Mode](#type-Mode) | `"local"` |' in text
    assert "| `name` | string | required |" in text
