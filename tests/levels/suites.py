"""The suites. A stage of a level, or a campaign of ``scripts/verify``, runs each suite.

A fast test is in QUICK if ``sample.py`` selects it, and otherwise in SYSTEM. A system test is in the suites that its
marks ``suite`` name, or else in SYSTEM. CI therefore runs a new test by default.
"""

import re
from enum import StrEnum, auto

import pytest


class Suite(StrEnum):
    """A value of pytest's option ``--suite``."""

    # scripts/test
    QUICK = auto()

    # .ci/run
    SYSTEM = auto()
    FAILOVER = auto()

    # scripts/check-release
    CLUSTERS = auto()
    ALUA = auto()
    HOSTS = auto()
    CAMPAIGNS = auto()
    UPGRADE = auto()
    PACKAGE = auto()

    # scripts/verify
    CEPH = auto()
    COMMANDS = auto()
    LINUX = auto()
    SYSTEMD = auto()
    TOOLS = auto()


_NOT_SAMPLED = re.compile(r'^pytestmark = .*mark\.sample\("none"\)', re.MULTILINE)
_ONLY_SYSTEM_TESTS = re.compile(r"^pytestmark = .*mark\.(slow|system)\b", re.MULTILINE)


def read_suite_marks(item: pytest.Item) -> set[Suite]:
    """Return the suites that the marks of a test, its class and its module name. Raises UsageError for a bad name."""
    allowed = [suite for suite in Suite if suite is not Suite.QUICK]
    names = [name for mark in item.iter_markers("suite") for name in mark.args]
    for name in names:
        if name not in allowed:
            raise pytest.UsageError(f"{item.nodeid}: unknown suite {name!r}; use one of {', '.join(allowed)}")
    return set(map(Suite, names))


def can_have_tests(suite: Suite, source: str) -> bool:
    """Return whether the test file with the text ``source`` must be imported to collect ``suite``."""
    match suite:
        case Suite.SYSTEM:
            return True
        case Suite.QUICK:
            is_left_out = _NOT_SAMPLED.search(source) and source.count("mark.sample(") == 1
            return not (is_left_out or _ONLY_SYSTEM_TESTS.search(source))
        case _:
            return bool(re.search(rf'mark\.suite\([^)]*"{suite}"', source))
