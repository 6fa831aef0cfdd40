"""Mutant arrays: ``pairvol serve`` with a deliberate bug, to show that the chaos test detects it.

Methods are patched in this process only; the product contains no mutant code.

Usage: ``python -m tests.chaos.pairs.bad_array serve VARIANT ARRAY_ARGUMENT...``
"""

import itertools
import sys
from collections.abc import Callable
from typing import Any

from target.cli.main import main
from target.volumes.file_volume import FileVolume
from tests.simulation.active_active_mutants import Patch
from tests.simulation.mutants import MUTANTS as SIMULATED
from tests.simulation.quorum_mutants import QUORUM_MUTANTS

_EVERY = 50


def _one_in_fifty_lost(original: Callable[..., Any]) -> Callable[..., Any]:
    numbers = itertools.count(1)

    async def write(self: Any, *arguments: Any, **named: Any) -> Any:
        if next(numbers) % _EVERY:
            return await original(self, *arguments, **named)
        return None

    return write


_FROM_THE_SIMULATOR = ("suspended-writes-unmarked", "swap-discards", "resync-succeeds-in-pair", "good-before-vote")
VARIANTS: dict[str, tuple[Patch, ...]] = {
    "loses-writes": ((FileVolume, "write", _one_in_fifty_lost),),
    **{name: SIMULATED[name] for name in _FROM_THE_SIMULATOR},
}
"""Patches by mutant name. Each is (owner, attribute, function that turns the original into the faulty version)."""


if __name__ == "__main__":
    for owner, attribute, wrong in (VARIANTS | QUORUM_MUTANTS)[sys.argv[2]]:
        setattr(owner, attribute, wrong(getattr(owner, attribute)))
    sys.exit(main([sys.argv[1], *sys.argv[3:]]))
