"""Mutant arrays: ``pairvol serve`` with a deliberate bug, to show that the chaos test detects it.

Methods are patched in this process only; the product contains no mutant code.

Usage: ``python -m tests.chaos.pairs.bad_array serve VARIANT ARRAY_ARGUMENT...``
"""

import itertools
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from target.cli.main import main
from target.volumes.file_volume import FileVolume
from tests.simulation.mutants import apply_mutant
from tests.support.mutation import mutated

_EVERY = 50


def _one_in_fifty_lost(original: Callable[..., Any]) -> Callable[..., Any]:
    numbers = itertools.count(1)

    async def write(self: Any, *arguments: Any, **named: Any) -> Any:
        if next(numbers) % _EVERY:
            return await original(self, *arguments, **named)
        return None

    return write


_FROM_THE_SIMULATOR = ("suspended-writes-unmarked", "swap-discards", "resync-succeeds-in-pair", "good-before-vote")
VARIANTS = ("loses-writes", *_FROM_THE_SIMULATOR)
"""The mutants for active/passive pairs."""


def _apply_variant(name: str) -> AbstractContextManager[None]:
    if name == "loses-writes":
        return mutated(FileVolume, "write", _one_in_fifty_lost(FileVolume.write))
    return apply_mutant(name)


if __name__ == "__main__":
    with _apply_variant(sys.argv[2]):
        status = main([sys.argv[1], *sys.argv[3:]])
    sys.exit(status)
