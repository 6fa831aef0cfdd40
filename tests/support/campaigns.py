"""The sizes of random tests. Without ``--system``, only a part of each runs."""

from collections.abc import Sequence

import hypothesis
import pytest

SAMPLE_PERCENT = 25
"""The part of each property test's examples that runs without ``--system``."""


def examples(count: int) -> hypothesis.settings:
    """Return the settings of a property test that runs ``count`` examples with ``--system``, instead of 100."""
    return hypothesis.settings(max_examples=count * hypothesis.settings().max_examples // 100)


def sampled(seeds: Sequence[int], count: int) -> list[object]:
    """Return ``seeds`` as test parameters, of which all but the first ``count`` are marked slow."""
    return [*seeds[:count], *(pytest.param(seed, marks=pytest.mark.slow) for seed in seeds[count:])]
