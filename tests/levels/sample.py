"""The sample of the fast tests that ``scripts/test`` runs as the suite QUICK. CI runs the others in the suite SYSTEM.

A fast test is in the sample unless the mark ``sample`` leaves it out. The mark of a function overrides that of its
class, which overrides that of its module.
"""

from collections import defaultdict
from collections.abc import Iterable
from enum import StrEnum

import pytest


class Share(StrEnum):
    """The argument of the mark ``sample``: the parameter sets of each test function that are in the sample."""

    ALL = "all"
    ONE_CASE = "one case"
    """The middle one."""
    NONE = "none"


def select_sample(fast_tests: Iterable[pytest.Item]) -> set[pytest.Item]:
    """Return the sample of ``fast_tests``, which are in the order of collection. Raises UsageError for a bad mark."""
    sample: set[pytest.Item] = set()
    sweeps: dict[str, list[pytest.Item]] = defaultdict(list)
    for item in fast_tests:
        match _read_share(item):
            case Share.ALL:
                sample.add(item)
            case Share.ONE_CASE:
                sweeps[item.nodeid.partition("[")[0]].append(item)
    return sample | {cases[len(cases) // 2] for cases in sweeps.values()}


def _read_share(item: pytest.Item) -> Share:
    mark = item.get_closest_marker("sample")
    if mark is None:
        return Share.ALL
    if len(mark.args) != 1 or mark.args[0] not in Share:
        choices = ", ".join(f'"{share}"' for share in Share)
        raise pytest.UsageError(f"{item.nodeid}: the mark sample has the arguments {mark.args}; give one of {choices}")
    return Share(mark.args[0])
