"""The user documentation describes one product, in one vocabulary."""

import re

import pytest

from tests.support.pages import Page, pages

USER_PAGES = [each for each in pages() if each.name == "README.md" or each.name.startswith("target/docs/")]
_CCI_PAGES = ("glossary", "patent", "pytest", "quorum-disk")
_CCI_TERMS = re.compile(r"\b(CCI|[PS]-VOLs?|SMPL|PSU[SE]|SSUS|[Ss]tretched|(?<![Uu]nit )[Ss]erial numbers?)\b")
_IDENTIFIER = re.compile(r"`[\w./-]+`")
"""The name of a configuration key, a label or a file, which a reference page must spell as it is."""


@pytest.mark.parametrize(
    "each", [each for each in USER_PAGES if each.path.stem not in _CCI_PAGES], ids=lambda each: each.name
)
def test_terms_of_cci_stay_on_their_pages(each: Page) -> None:
    text = _IDENTIFIER.sub(lambda name: name[0] if name[0].isupper() else "", each.text)
    assert _CCI_TERMS.findall(" ".join(text.split())) == [], "use the terms of target/docs/glossary.md"
