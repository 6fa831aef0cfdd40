"""A random order of tests, in which pytest still sets up each shared fixture only once."""

import random
from collections import defaultdict
from collections.abc import Sequence

import pytest


def shuffle(items: Sequence[pytest.Item], draw: random.Random, depth: int = 0) -> list[pytest.Item]:
    """Return ``items`` in a random order that keeps the tests of each folder, file and class together.

    All ``items`` have the same first ``depth`` ancestors in pytest's collection tree.
    """
    if len(items) <= 1:
        return list(items)

    by_ancestor: dict[object, list[pytest.Item]] = defaultdict(list)
    for item in items:
        by_ancestor[item.listchain()[depth]].append(item)

    groups = list(by_ancestor.values())
    draw.shuffle(groups)
    return [item for group in groups for item in shuffle(group, draw, depth + 1)]
