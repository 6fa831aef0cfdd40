"""Tests find a section of the manual by its heading alone."""

import pytest

from tests.support.pages import find_section


@pytest.fixture
def manual(tmp_path):
    (tmp_path / "first.md").write_text("# First\n\n## Limits\n")
    (tmp_path / "second.md").write_text(
        "# Second\n\n## Set up\n\n```\n# Limits\n```\n\n```sh\ntrue\n```\n\n### Limits\n\n```sh\nfalse\n```\n"
    )
    return tmp_path


def test_section_ends_at_the_next_heading_and_not_at_a_comment(manual):
    assert [block.text for block in find_section("Set up", manual).blocks] == ["# Limits\n", "true\n"]


def test_repeated_heading_is_rejected_with_its_pages(manual):
    with pytest.raises(LookupError, match=r"'Limits', which is in first\.md and second\.md;"):
        find_section("Limits", manual)


def test_missing_heading_is_rejected(manual):
    with pytest.raises(LookupError, match="'Set', but no page has it"):
        find_section("Set", manual)
