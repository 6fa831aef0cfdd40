"""The substitution of site names in messages."""

import pytest

from storage_model.site_names import SiteNames


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("link to array 30096 is down: the peer closed it", "link to paris is down: paris closed it"),
        ("peer array 30096 lacks the peer's data of array 30095", "paris lacks paris's data of berlin"),
        ("array 300961 and array 40000 are unknown", "array 300961 and array 40000 are unknown"),
        ("the peer refuses the link: the peer's key is wrong", "paris refuses the link: berlin's key is wrong"),
    ],
)
def test_references_to_named_arrays_are_replaced_and_others_are_kept(text: str, named: str) -> None:
    assert SiteNames("30095", "berlin", "30096", "paris").apply(text) == named
    assert SiteNames("30095", "", "30096", "").apply(text) == text
