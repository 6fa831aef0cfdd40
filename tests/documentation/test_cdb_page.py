"""The page on CDB tests agrees with the code and with the cookbook."""

import re

from pairvol.testing import Device
from tests.support.pages import ROOT, page

PAGE = page("target/docs/cdb-tests.md")


def test_page_lists_exactly_the_methods_of_a_device() -> None:
    rows = re.findall(r"^\| (`.*?) \|", PAGE.text.partition("## Send any command")[0], re.MULTILINE)
    listed = set(re.findall(r"`(\w+)\(", " ".join(rows)))
    described_elsewhere = {"send", "send_async", "submit", "execute", "open", "read_nexus"}
    methods = {name for name in dir(Device) if name.islower() and name[0] != "_" and callable(getattr(Device, name))}
    assert listed == methods - described_elsewhere


def test_fixture_on_the_page_is_the_one_that_runs_against_tgt() -> None:
    (shown,) = (block.text for block in PAGE.blocks if block.text.startswith("# conftest.py"))
    assert (ROOT / "tests/examples/conftest.py").read_text().endswith(shown.partition("\n")[2])
