"""Each row of the failure table, and each procedure, variant and stack of the cluster pages, has a cluster test.

A test names them with the mark ``covers``. A claim is the start of a row's first cell, or a whole heading.
"""

import importlib
import re

import pytest

from tests.support.pages import ROOT, page

WITHOUT_CLAIMS = {"Variants", "Limits", "Failure scenarios", "Failover times"}
"""Headings that only contain others, a table, or the defects of other programs."""
PAGES = [page(f"target/docs/{name}.md") for name in ("pacemaker", "pacemaker-operations", "clusters")]


def list_headings():
    headings = {heading for each in PAGES for heading in re.findall(r"^##+ (.*)", each.text, re.MULTILINE)}
    return headings - WITHOUT_CLAIMS


def list_failures():
    table = PAGES[0].text.partition("| failure | result |")[2]
    return re.findall(r"^\| (.+?) \|", table, re.MULTILINE)


@pytest.fixture(scope="module")
def claims():
    found = set()
    for file in (ROOT / "tests/system/clusters").glob("test_*.py"):
        module = importlib.import_module(f"tests.system.clusters.{file.stem}")
        tests = [value for name, value in vars(module).items() if name.startswith("test_")]
        marks = [mark for owner in (module, *tests) for mark in getattr(owner, "pytestmark", ())]
        found.update(claim for mark in marks if mark.name == "covers" for claim in mark.args)
    return found


def test_each_heading_has_a_test(claims):
    assert list_headings() - claims == set()


def test_each_row_of_the_failure_table_has_a_test(claims):
    assert len(list_failures()) > 10
    assert [row for row in list_failures() if not row.startswith(tuple(claims))] == []


def test_each_claim_is_in_the_manual(claims):
    assert [
        claim for claim in claims - list_headings() if not any(row.startswith(claim) for row in list_failures())
    ] == []
